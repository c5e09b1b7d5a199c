local expired = redis.call('ZRANGEBYSCORE', expiries, '-inf', ARGV[1], 'LIMIT', 0, ARGV[2])
if #expired > 0 then begin_writing() end
for _, name in ipairs(expired) do delete(name) end
return {#expired, redis.call('HLEN', values), get_number('bytes')}
