local STORED, DUPLICATE, CONFLICT, QUEUE_FULL, TOO_MANY_QUEUES, REDIS_FULL, REALM_FULL, NO_ROOM = 0, 1, 2, 3, 4, 5, 6, 7
local SKIPPED = 8
local is_full = begin_writing()
redis.call('HINCRBY', state, 'sequence', 1)

-- In a queue's summary, `waiting` and `dead` are the sizes of its lists in bytes. `keys_until` is when its last
-- idempotency key expires, or when it last got a message if that is later.
local queues = {}
-- Return a new summary if other keys show that Redis has lost the queue's. The time is above all used numbers.
local function replace_lost_summary(name, is_unreadable)
  if is_unreadable or check_list('waiting', name) + check_list('dead', name) > 0 then mark_damaged(name)
  elseif not redis.call('ZSCORE', idle, name) then return nil end
  return {last = microseconds(), waiting = 0, dead = 0, paused = 0, keys_until = 0}
end
local function find_queue(name)
  if not queues[name] then
    local packed = redis.call('HGET', summaries, name)
    queues[name] = packed and decode_record(packed, SUMMARY_NUMBERS) or replace_lost_summary(name, packed ~= false)
  end
  return queues[name]
end
local function create_queue(name, queues_max)
  if redis.call('HLEN', summaries) >= queues_max then return nil end
  queues[name] = {last = get_number('floor'), waiting = 0, dead = 0, paused = 0, keys_until = 0}
  redis.call('HSET', summaries, name, cmsgpack.pack(queues[name]))
  return queues[name]
end
local function save_queues()
  for name, queue in pairs(queues) do
    -- After a loss, a size is wrong until its list is empty. It must still show whether that is the case.
    for _, list in ipairs({'waiting', 'dead'}) do
      queue[list] = check_list(list, name) > 0 and math.max(queue[list], 1) or 0
    end
    redis.call('HSET', summaries, name, cmsgpack.pack(queue))
    if queue.waiting + queue.dead + queue.paused == 0 then redis.call('ZADD', idle, text(queue.keys_until), name)
    else redis.call('ZREM', idle, name) end
  end
end

-- A message has a body, which never changes, and a status with these fields.
local SIZE, DUE, EXPIRES, DELIVERIES, REASON = 1, 2, 3, 4, 5
local STATUS_NUMBERS = {SIZE, EXPIRES}
local function find_status(list, name, number)
  local packed = find_queue(name) and redis.call('HGET', messages_key(list, name), number .. 's')
  return packed and decode_record(packed, STATUS_NUMBERS)
end
local function add_message(list, name, number, status, body)
  redis.call('ZADD', numbers_key(list, name), number, number)
  redis.call('HSET', messages_key(list, name), number, body, number .. 's', cmsgpack.pack(status))
  queues[name][list] = queues[name][list] + status[SIZE]
end
local function remove_message(list, name, number, status)
  redis.call('ZREM', numbers_key(list, name), number)
  redis.call('HDEL', messages_key(list, name), number, number .. 's')
  if status[EXPIRES] > 0 then redis.call('ZREM', expiries, number .. ' ' .. name) end
  queues[name][list] = queues[name][list] - status[SIZE]
end

-- A schedule's last run is a key that never expires, with the run's due time as its digest.
local FOREVER = 2 ^ 52
local KEY_NUMBERS = {1, 3}
local function key_field(name, key) return #name .. ' ' .. name .. key end
-- Return the number and digest under an idempotency key, or nil if it is unknown or has expired.
local function find_key(name, key, now)
  local packed = redis.call('HGET', keys, key_field(name, key))
  local original = packed and decode_record(packed, KEY_NUMBERS)
  if packed and not original then mark_damaged(name) end
  if original and original[3] > now then return original[1], original[2] end
  return nil
end
local function remember_key(name, key, number, digest, key_until)
  local field = key_field(name, key)
  redis.call('HSET', keys, field, cmsgpack.pack({number, digest, key_until}))
  redis.call('ZADD', key_expiries, text(key_until), field)
end
