local name, run, topic_prefix, probe_name, probe = ARGV[1], lineage(ARGV[2]), ARGV[3], ARGV[4], ARGV[5]
local is_cluster, topic = ARGV[2] == '', topic_prefix .. probe_name
-- A subscriber on a replica would receive the probe, but no entries, because the primary does not count it.
if has_subscribers(topic, is_cluster) then redis.call(is_cluster and 'SPUBLISH' or 'PUBLISH', topic, probe) end
local state = load(name)
if not state then return {'', 0, 0, 0} end
local latest = redis.call('XREVRANGE', state.stream, '+', '-', 'COUNT', 1)[1]
local at = latest and number(latest[2][4]) or state.u
return {state.e .. '.' .. run, state.l, at, number(redis.call('HGET', name, 'w'))}
