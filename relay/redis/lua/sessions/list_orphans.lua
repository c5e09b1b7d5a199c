local numbers = redis.call('SRANDMEMBER', held_key(ARGV[2]), ARGV[3])
if #numbers == 0 then redis.call('HDEL', holders, ARGV[2]) end
-- One script will read all messages of these sessions, so list fewer if they have many.
local messages_left = 2000
for index, number in ipairs(numbers) do
  messages_left = messages_left - redis.call('ZCARD', messages_key(number))
  if messages_left <= 0 then return {unpack(numbers, 1, index)} end
end
return numbers
