local now, expired_before, evict_from = ARGV[3], ARGV[4], tonumber(ARGV[5])
local due = redis.call('ZCOUNT', expiries, '-inf', expired_before) + redis.call('ZCOUNT', key_expiries, '-inf', now)
if redis.call('HLEN', summaries) >= evict_from then due = due + redis.call('ZCOUNT', idle, '-inf', now) end
return due
