local name, now, idle, run = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), lineage(ARGV[4])
local low, high, since, limit, bytes_left = ARGV[5], ARGV[6], tonumber(ARGV[7]), tonumber(ARGV[8]), tonumber(ARGV[9])
local backwards = ARGV[10] == '1'
local slot = ARGV[11]
local state = find(name, now, idle, slot)
-- The epoch of an empty channel is derived from this count, so it must also change when Redis may have lost writes.
local base_run, base = string.match(redis.call('HGET', deletions, 'base') or '', '(%S+) (%d+)')
if base_run ~= run then
  local time = redis.call('TIME')
  base = text(time[1] * 1000000 + time[2])
  redis.pcall('HSET', deletions, 'base', run .. ' ' .. base)
end
local forgotten = number(base) + number(redis.call('HGET', deletions, slot))
if not state then return {'', 1, 0, {}, {}, forgotten} end
local rows = {}
while #rows < limit and bytes_left > 0 do
  local entries
  if backwards then entries = redis.call('XREVRANGE', name .. '\0s', high, low, 'COUNT', 16)
  else entries = redis.call('XRANGE', name .. '\0s', low, high, 'COUNT', 16) end
  if #entries == 0 then break end
  for _, entry in ipairs(entries) do
    local values = entry[2]
    local at, expires = number(values[4]), number(values[6])
    if #rows >= limit or bytes_left <= 0 then break end
    if at >= since and not (expires > 0 and expires <= now) then
      rows[#rows + 1] = {number(string.match(entry[1], '^%d+')), at, expires, values[2]}
      bytes_left = bytes_left - #values[2]
    end
  end
  local last = '(' .. entries[#entries][1]
  if backwards then high = last else low = last end
end
local retained = redis.call('HMGET', name, 'ro', 'rt', 'rx', 'rf')
if retained[1] then retained = {number(retained[1]), number(retained[2]), number(retained[3]), retained[4]}
else retained = {} end
return {state.e .. '.' .. run, state.l - state.count + 1, state.l, rows, retained, forgotten}
