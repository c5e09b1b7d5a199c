local format, holder, node, lease, step_max = tonumber(ARGV[1]), ARGV[2], ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])
local processes, deadlines = prefix .. 'processes', prefix .. 'deadlines'
if get_number('format') > format then return {get_number('format'), 0, {}} end
begin_writing()

local now = math.floor(microseconds() / 1000)
-- The step is limited, or the first heartbeat after an outage would expire all other entries.
local clock = get_number('clock') + math.max(0, math.min(now - get_number('time'), step_max))
redis.call('HSET', state, 'format', format, 'clock', text(clock), 'time', text(now))
redis.call('HSETNX', state, 'created', text(now))

local has_changed = redis.call('HGET', processes, holder) ~= node
redis.call('HSET', processes, holder, node)
redis.call('ZADD', deadlines, text(clock + lease), holder)
for _, expired in ipairs(redis.call('ZRANGEBYSCORE', deadlines, '-inf', text(clock))) do
  redis.call('ZREM', deadlines, expired)
  redis.call('HDEL', processes, expired)
  has_changed = true
end
if has_changed then announce_change() end
return {format, get_number('created'), redis.call('HGETALL', processes)}
