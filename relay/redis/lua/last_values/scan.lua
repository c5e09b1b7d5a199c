-- Return the matching names and values, and the last name examined unless the range is exhausted.
local low, high, pattern, channel_start = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local scanned_max, matches_max, bytes_left = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7])
local rows, count = {}, 0
-- If all names match, the first few fill the page.
for _, wanted in ipairs({matches_max, scanned_max - matches_max}) do
  local names = redis.call('ZRANGEBYLEX', index, low, high, 'LIMIT', 0, wanted)
  for _, name in ipairs(names) do
    count = count + 1
    local value = string.find(name, pattern, channel_start) and redis.call('HGET', values, name)
    if value then
      rows[#rows + 1] = {name, value}
      bytes_left = bytes_left - #value
    end
    if count == scanned_max or #rows == matches_max or bytes_left <= 0 then return {rows, name} end
  end
  if #names < wanted then break end
  low = '(' .. names[wanted]
end
return {rows, false}
