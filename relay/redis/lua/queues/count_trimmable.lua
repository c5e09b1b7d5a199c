-- Return the number of entries that may be deleted, a damaged queue, and the milliseconds until the next entry is due.
local now, expired_before, evict_from, idle_before = ARGV[3], ARGV[4], tonumber(ARGV[5]), ARGV[6]
local WAIT_MS_MAX = 86400000
local due, wait_ms = 0, WAIT_MS_MAX
local function examine(index, threshold)
  local earliest = redis.call('ZRANGE', index, 0, 0, 'WITHSCORES')[2]
  if not earliest then return end
  wait_ms = math.min(wait_ms, math.max(0, earliest - threshold))
  if earliest - threshold <= 0 then due = due + redis.call('ZCOUNT', index, '-inf', threshold) end
end
examine(expiries, expired_before)
examine(key_expiries, now)
examine(idle, redis.call('HLEN', summaries) >= evict_from and now or idle_before)
return {due, redis.call('SRANDMEMBER', damaged), wait_ms}
