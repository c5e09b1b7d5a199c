local name, list, after, limit, bytes_left = ARGV[3], ARGV[4], ARGV[5], ARGV[6], tonumber(ARGV[7])
check_list(list, name)
local numbers = redis.call('ZRANGEBYSCORE', numbers_key(list, name), '(' .. after, '+inf', 'LIMIT', 0, limit)
local rows = {}
for index, number in ipairs(numbers) do
  local message = redis.call('HMGET', messages_key(list, name), number, number .. 's')
  rows[index] = {tonumber(number), message[1], message[2]}
  bytes_left = bytes_left - #(message[1] or '')
  if bytes_left <= 0 then return {rows, 1} end
end
return {rows, #rows == tonumber(limit) and 1 or 0}
