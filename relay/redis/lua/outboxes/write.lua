local is_full, rejected = begin_writing(), 0
local name, expires = ARGV[1], ARGV[2]
for position = 3, #ARGV - 1, 2 do
  local number, event = ARGV[position], ARGV[position + 1]
  if is_full and event ~= '' then rejected = rejected + 1
  else
    redis.call('ZREMRANGEBYSCORE', events_key(name), number, number)
    if event ~= '' then redis.call('ZADD', events_key(name), number, event) end
  end
end
if redis.call('ZCARD', events_key(name)) == 0 then redis.call('ZREM', index, name)
else redis.call('ZADD', index, 'GT', expires, name) end
return rejected
