local PURGED_MAX, purged = 4096, key_prefix .. 'purged'
local name, slot = ARGV[1], ARGV[2]
-- This does not load the channel, so that a damaged one can be purged too.
local times = redis.pcall('HMGET', name, 'tm', 'tt')
local latest = math.max(number(times[1]), number(times[2]))
-- Deleting first lets the script write even if Redis is full.
delete_channel(name, slot)
if latest > 0 then
  redis.call('ZADD', purged, text(latest), name)
  redis.call('ZREMRANGEBYRANK', purged, 0, -PURGED_MAX - 1)
end
