local now, expired_before, evict_from, limit = ARGV[3], ARGV[4], tonumber(ARGV[5]), ARGV[6]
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

if redis.call('HLEN', summaries) >= evict_from then
  for _, name in ipairs(pop_due(idle, now)) do
    redis.call('HSET', state, 'floor', text(math.max(get_number('floor'), find_queue(name).last)))
    redis.call('HDEL', summaries, name)
  end
end
