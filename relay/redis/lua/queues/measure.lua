local cursor, fields = unpack(redis.call('HSCAN', prefix .. 'queues', ARGV[1], 'COUNT', 500))
local sizes = {}
for index = 1, #fields, 2 do
  local queue = cmsgpack.unpack(fields[index + 1])
  local size = queue.waiting + queue.dead
  if size > 0 then sizes[#sizes + 1] = {fields[index], size} end
end
return {cursor, sizes}
