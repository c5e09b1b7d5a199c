-- A paused process still believes that it owns the partition, and a failover can lose writes that the owner has seen.
local fence = redis.call('HMGET', state, 'owner', 'sequence')
if fence[1] ~= ARGV[1] or fence[2] ~= ARGV[2] then
  return redis.error_reply('FENCED the queue has a new owner, or an earlier write was lost')
end
local summaries, idle, expiries = prefix .. 'queues', prefix .. 'idle', prefix .. 'expiries'
local keys, key_expiries = prefix .. 'keys', prefix .. 'key-expiries'
local function numbers_key(list, name) return prefix .. list .. ':' .. name end
local function messages_key(list, name) return prefix .. list .. '-messages:' .. name end
local damaged = prefix .. 'damaged'
local function mark_damaged(name)
  begin_writing()
  redis.call('SADD', damaged, name)
end
-- Return the length of a list. If its two keys disagree, as after an eviction, have the queue repaired.
local function check_list(list, name)
  local count, fields = redis.call('ZCARD', numbers_key(list, name)), redis.call('HLEN', messages_key(list, name))
  if fields ~= 2 * count then mark_damaged(name) end
  return math.max(count, math.ceil(fields / 2))
end
