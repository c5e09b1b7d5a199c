-- Count the names of some realms. ARGV: the bound at which to start, and the most realms to count.
-- A name starts with its realm and a NUL byte.
local low = ARGV[1]
local counts = {}
for _ = 1, tonumber(ARGV[2]) do
  local first = redis.call('ZRANGEBYLEX', index, low, '+', 'LIMIT', 0, 1)[1]
  if not first then
    break
  end
  local realm = string.match(first, '^[^%z]*')
  counts[#counts + 1] = {realm, redis.call('ZLEXCOUNT', index, '[' .. first, '(' .. realm .. '\1')}
  low = '[' .. realm .. '\1'
end
return counts
