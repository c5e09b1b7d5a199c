local state, run = load(ARGV[1]), lineage(ARGV[2])
local offset, last_offset, bytes_left = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
if not state or offset < state.l - state.count or last_offset > state.l then return {} end
local wanted = {}
for index = 7, #ARGV - 1 do wanted[ARGV[index]] = true end
local function is_wanted(suffix) return wanted[suffix] end

local rows, at = {}, 0
while offset < last_offset and bytes_left > 0 do
  local entries = redis.call('XRANGE', state.stream, text(offset + 1), text(last_offset), 'COUNT', 16)
  if #entries == 0 then return {} end
  for _, entry in ipairs(entries) do
    local frame = entry[2][2]
    offset, at = number(string.match(entry[1], '^%d+')), number(entry[2][4])
    if #match_filters(frame, is_wanted) > 0 then rows[#rows + 1] = {offset, at, 0, frame} end
    bytes_left = bytes_left - #frame
    if bytes_left <= 0 then break end
  end
end
return {state.e .. '.' .. run, offset, at, rows}
