local found = {}
for at, key in ipairs(KEYS) do found[at] = redis.pcall('HGETALL', key) end
return found
