local name, now, idle, run = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), lineage(ARGV[4])
local after, before, since = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7])
local limit, bytes_left = tonumber(ARGV[8]), tonumber(ARGV[9])
local backwards = ARGV[10] == '1'
local slot, new_base = ARGV[11], ARGV[12]
local state = find(name, now, idle, slot)
-- The epoch of an empty channel is derived from this count, so it must also change when Redis may have lost writes.
local base_run, base = string.match(redis.call('HGET', deletions, 'base') or '', '(%S+) (%d+)')
if base_run ~= run then
  base = new_base
  redis.pcall('HSET', deletions, 'base', run .. ' ' .. base)
end
local forgotten = number(base) + number(redis.call('HGET', deletions, slot))
if not state then return {'', 1, 0, {}, {}, forgotten, 0, 0} end

-- Binary-search for the first offset, from `low` on, that was stored at `time` or later.
local function first_since(low, time)
  local high = state.l + 1
  while low < high do
    local middle = math.floor((low + high) / 2)
    local entry = redis.call('XRANGE', state.stream, text(middle), '+', 'COUNT', 1)[1]
    if entry and number(entry[2][4]) < time then low = middle + 1 else high = middle end
  end
  return low
end
local first = state.l - state.count + 1
if state.trim_at <= now then
  -- Hide what is left for the sweeper.
  if state.cm > 0 then first = math.max(first, state.l - state.cm + 1) end
  if state.am > 0 then first = first_since(first, now - state.am) end
  local hidden = redis.call('XREVRANGE', state.stream, text(first - 1), '-', 'COUNT', 1)[1]
  if hidden then record_trimmed(state, hidden[2], now) end
end
local low, high = math.max(first, after + 1), before > 0 and math.min(before - 1, state.l) or state.l
-- Times come from many nodes, and are out of order by up to `td`.
if since > 0 then low = first_since(low, since - state.td) end

local rows, budget, offset = {}, 512, 0
local function wants_more() return #rows < limit and bytes_left > 0 and low <= high end
while wants_more() and budget > 0 do
  local count, entries = page_size(state, 16)
  if backwards then entries = redis.call('XREVRANGE', state.stream, text(high), text(low), 'COUNT', count)
  else entries = redis.call('XRANGE', state.stream, text(low), text(high), 'COUNT', count) end
  if #entries == 0 then low = high + 1 end
  for _, entry in ipairs(entries) do
    if not wants_more() then break end
    local values = entry[2]
    local at, expires = number(values[4]), number(values[6])
    offset = number(string.match(entry[1], '^%d+'))
    if at >= since and not (expires > 0 and expires <= now) then
      rows[#rows + 1] = {offset, at, expires, values[2]}
      bytes_left = bytes_left - #values[2]
    end
    budget = budget - cost_of(values[2])
    if backwards then high = offset - 1 else low = offset + 1 end
  end
end
local retained = redis.call('HMGET', name, 'ro', 'rt', 'rx', 'rf')
if retained[1] then retained = {number(retained[1]), number(retained[2]), number(retained[3]), retained[4]}
else retained = {} end
return {state.e .. '.' .. run, first, state.l, rows, retained, forgotten, wants_more() and offset or 0, state.tt}
