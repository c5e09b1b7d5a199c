local now, expired_before, evict_from, idle_before = ARGV[3], ARGV[4], tonumber(ARGV[5]), ARGV[6]
local limit = ARGV[7]
local function pop_due(index, time)
  local members = redis.call('ZRANGEBYSCORE', index, '-inf', time, 'LIMIT', 0, limit)
  if #members > 0 then redis.call('ZREMRANGEBYRANK', index, 0, #members - 1) end
  return members
end

for _, member in ipairs(pop_due(expiries, expired_before)) do
  local number, name = string.match(member, '^(%d+) (.*)$')
  local status = find_status('waiting', name, number)
  if status then remove_message('waiting', name, number, status) end
end
save_queues()
for _, field in ipairs(pop_due(key_expiries, now)) do redis.call('HDEL', keys, field) end

-- Stored by relay 0.4: a queue has no time of its last use, so its idle time starts now.
for _, name in ipairs(pop_due(idle, 0)) do redis.call('ZADD', idle, now, name) end
if redis.call('ZCOUNT', idle, 0, 0) > 0 then return end
if redis.call('HLEN', summaries) >= evict_from then idle_before = now end
for _, name in ipairs(pop_due(idle, idle_before)) do
  local queue = find_queue(name)
  redis.call('HSET', state, 'floor', text(math.max(get_number('floor'), queue and queue.last or microseconds())))
  redis.call('HDEL', summaries, name)
end
