local now, expired_before, evict_from, idle_before = ARGV[3], ARGV[4], tonumber(ARGV[5]), ARGV[6]
local due = redis.call('ZCOUNT', expiries, '-inf', expired_before) + redis.call('ZCOUNT', key_expiries, '-inf', now)
if redis.call('HLEN', summaries) >= evict_from then idle_before = now end
return {due + redis.call('ZCOUNT', idle, '-inf', idle_before), redis.call('SRANDMEMBER', damaged)}
