-- Return the numbers of deleted and remaining values, their size, and the time of the next expiry or 0.
local expired = redis.call('ZRANGEBYSCORE', expiries, '-inf', ARGV[1], 'LIMIT', 0, ARGV[2])
if #expired > 0 then begin_writing() end
for _, name in ipairs(expired) do delete(name) end
local count = redis.call('HLEN', values)
if count == 0 then return {#expired, 0, 0, 0} end
return {#expired, count, get_number('bytes'), tonumber(redis.call('ZRANGE', expiries, 0, 0, 'WITHSCORES')[2] or 0)}
