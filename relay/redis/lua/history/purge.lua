local name, slot = ARGV[1], ARGV[2]
-- This does not load the channel, so that a damaged one can be purged too.
local times = redis.pcall('HMGET', name, 'tm', 'tt')
delete_channel(name, slot, math.max(number(times[1]), number(times[2])))
