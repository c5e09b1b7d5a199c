-- ARGV[2] is the writer's time. ARGV[3] has a byte of flags for each name to write. Later names are only read.
-- Most calls have only one name, so the other fields are read and written together with the first.
local reply = redis.call('HMGET', names, marker, 'time', ARGV[4])
if not reply[1] then write('SADD', processes, process) end
local time = math.max(tonumber(ARGV[2]), tonumber(reply[2] or 0) + 1)
reply[2] = time
put(ARGV[4], reply[3] or '', ARGV[3]:byte(1), 'time', string.format('%.0f', time))
for index = 2, #ARGV - 3 do
  local name, flags = ARGV[index + 3], ARGV[3]:byte(index)
  reply[index + 2] = redis.call('HGET', names, name)
  if flags then put(name, reply[index + 2] or '', flags) end
end
return reply
