local format, holder, node, lease, step_max = tonumber(ARGV[1]), ARGV[2], ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])
local generation, expects_entry = tonumber(ARGV[6]), ARGV[7] == '1'
local abandoned_time = tonumber(ARGV[8])
local processes, deadlines, generations = prefix .. 'processes', prefix .. 'deadlines', prefix .. 'generations'
local stored = redis.call('HMGET', state, 'format', 'clock', 'time', 'created')
local stored_format = tonumber(stored[1] or format)
local stored_clock, stored_time = tonumber(stored[2] or 0), tonumber(stored[3] or 0)
if stored_format > format then return {stored_format} end
-- An earlier format is raised only if its processes are gone: the caller has seen no heartbeat after `abandoned_time`.
if stored_format < format and stored_time ~= abandoned_time then
  local last_deadline = redis.call('ZRANGE', deadlines, -1, -1, 'WITHSCORES')[2]
  if last_deadline then return {stored_format, stored_time, last_deadline - stored_clock} end
end
local is_full = begin_writing()
if stored_format < format then redis.call('DEL', processes, deadlines, generations) end

local now = math.floor(microseconds() / 1000)
-- The step is limited, or the first heartbeat after an outage would expire all other entries.
local clock = stored_clock + math.max(0, math.min(now - stored_time, step_max))
local created = tonumber(stored[4] or now)
redis.call('HSET', state, 'format', format, 'clock', text(clock), 'time', text(now), 'created', text(created))

local stored_node = redis.call('HGET', processes, holder)
local stored_generation = tonumber(redis.call('HGET', generations, holder)) or 0
if expects_entry and not stored_node then
  -- The entry has expired or was lost, which ends its generation.
  generation, node = generation + 1, '0'
elseif generation < stored_generation then
  -- A heartbeat that was delayed must not get its generation's work back.
  generation, node = stored_generation, stored_node or '0'
end
if generation ~= stored_generation then redis.call('HSET', generations, holder, generation) end

local has_changed = stored_node ~= node
if has_changed then redis.call('HSET', processes, holder, node) end
redis.call('ZADD', deadlines, text(clock + lease), holder)
for _, expired in ipairs(redis.call('ZRANGEBYSCORE', deadlines, '-inf', text(clock))) do
  redis.call('ZREM', deadlines, expired)
  redis.call('HDEL', processes, expired)
  redis.call('HDEL', generations, expired)
  has_changed = true
end
if has_changed then announce_change() end
return {format, created, redis.call('HGETALL', processes), generation, is_full and 1 or 0}
