redis.call('HDEL', names, marker)
local removed = {}
for index, name in ipairs(redis.call('SRANDMEMBER', held, ARGV[2])) do
  local flags = put(name, redis.call('HGET', names, name) or '', 0)
  removed[index] = {name, flags}
end
if #removed == 0 then redis.call('SREM', processes, process) end
return removed
