local cursor, fields = unpack(redis.call('HSCAN', summaries, ARGV[3], 'COUNT', 200))
local rows = {}
for index = 1, #fields, 2 do
  local name, queue = fields[index], decode_record(fields[index + 1], SUMMARY_NUMBERS)
  if not queue then mark_damaged(name)
  elseif queue.waiting + queue.dead + queue.paused > 0 then
    local waiting = check_list('waiting', name)
    local dead = check_list('dead', name)
    local first = tonumber(redis.call('ZRANGE', numbers_key('waiting', name), 0, 0)[1] or 0)
    rows[#rows + 1] = {name, waiting, dead, queue.waiting + queue.dead, first, queue.last, queue.paused}
  end
end
return {cursor, rows}
