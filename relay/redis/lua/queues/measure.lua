local cursor, fields = unpack(redis.call('HSCAN', prefix .. 'queues', ARGV[1], 'COUNT', 500))
local sizes = {}
for index = 1, #fields, 2 do
  local queue = decode_record(fields[index + 1], SUMMARY_NUMBERS)
  local size = queue and queue.waiting + queue.dead or 0
  if size > 0 then sizes[#sizes + 1] = {fields[index], size} end
end
return {cursor, sizes}
