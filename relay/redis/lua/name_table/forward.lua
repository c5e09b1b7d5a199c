-- Look names up, and publish one frame to each peer that any record is for.
-- ARGV has the caller's marker, the frames' header, the flag that a receiver must have, and the number of peers. Then
-- come each peer's ID, bit and inbox, and each row's name or '', the bits of the peers that get it anyway, and records.
-- Return whether the marker exists, the bits of the peers without a subscriber, and the bits of each row's receivers.
local names, wanted, rows_start = KEYS[1], tonumber(ARGV[3]), 5 + 3 * ARGV[4]
local has_marker = type(redis.pcall('HGET', names, ARGV[1])) == 'string'
local bits, all = {}, 0
for at = 5, rows_start - 1, 3 do
  bits[ARGV[at]] = tonumber(ARGV[at + 1])
  all = all + ARGV[at + 1]
end

local reply = {has_marker and 1 or 0, 0}
for at = rows_start, #ARGV, 3 do
  local mask = tonumber(ARGV[at + 1])
  if ARGV[at] ~= '' then
    -- A table without the marker has lost data, so it cannot rule any peer out.
    local entries = has_marker and redis.call('HGET', names, ARGV[at]) or ''
    if not has_marker then mask = all end
    for entry = 1, #entries, 9 do
      if bit.band(entries:byte(entry + 8), wanted) > 0 then
        mask = bit.bor(mask, bits[entries:sub(entry, entry + 7)] or 0)
      end
    end
  end
  reply[#reply + 1] = mask
end

for at = 5, rows_start - 1, 3 do
  local frame, peer = {ARGV[2]}, bits[ARGV[at]]
  for row = 3, #reply do
    if bit.band(reply[row], peer) > 0 then frame[#frame + 1] = ARGV[rows_start + 3 * row - 7] end
  end
  if #frame > 1 and redis.call('PUBLISH', ARGV[at + 2], table.concat(frame)) == 0 then reply[2] = reply[2] + peer end
end
return reply
