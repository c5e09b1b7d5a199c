-- Scan part of a list's numbers (ZSCAN) or messages (HSCAN). Index the complete messages, and delete the others.
local name, list, command = ARGV[3], ARGV[4], ARGV[5]
local numbers, messages = numbers_key(list, name), messages_key(list, name)
local cursor, items = unpack(redis.call(command, command == 'ZSCAN' and numbers or messages, ARGV[6], 'COUNT', 100))
local lost = 0
for index = 1, #items, 2 do
  local number = string.match(items[index], '^(%d+)s?$') or items[index]
  if redis.call('HEXISTS', messages, number) + redis.call('HEXISTS', messages, number .. 's') == 2 then
    redis.call('ZADD', numbers, number, number)
  elseif redis.call('ZREM', numbers, number) + redis.call('HDEL', messages, number, number .. 's') > 0 then
    lost = lost + 1
  end
end
-- Saving marks the queue again until both of its lists are sound.
redis.call('SREM', damaged, name)
find_queue(name)
save_queues()
return {cursor, lost}
