"""The Lua scripts that store one partition of the queues.

All but ``ACQUIRE`` and ``MEASURE`` are fenced. Their first two arguments are the owner's token and the number of writes
that it has sent before. Unless both match, the script fails without effect; see ``queue_partition``.

A queue's name is its realm, a zero byte and its stored name. Each queue has two lists, ``waiting`` and ``dead``.
"""

from __future__ import annotations

from typing import Final

from relay.redis.state.keyspace import PRELUDE

# The statuses that ``PUT`` and ``PAUSE`` return.
STORED: Final = 0
DUPLICATE: Final = 1
CONFLICT: Final = 2
QUEUE_FULL: Final = 3
TOO_MANY_QUEUES: Final = 4
REDIS_FULL: Final = 5
REALM_FULL: Final = 6

ACQUIRE: Final = (
    PRELUDE
    + """
local token, previous_token, confirmed, should_exist = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4] == '1'
begin_writing()
local owner = redis.call('HGET', state, 'owner')
local has_lost_writes = (should_exist and not owner) or (owner == previous_token and get_number('sequence') < confirmed)
-- A consumer may still hold a message that Redis has lost. If its number were reused, the consumer's acknowledgement
-- would delete a different message. No queue takes a million messages a second, so the time is above all used numbers.
if has_new_primary() or has_lost_writes then
  redis.call('HSET', state, 'skip_to', text(math.max(microseconds(), get_number('skip_to'))))
end
redis.call('HSET', state, 'owner', token, 'sequence', 0)
"""
)

MEASURE: Final = (
    PRELUDE
    + """
local cursor, fields = unpack(redis.call('HSCAN', prefix .. 'queues', ARGV[1], 'COUNT', 500))
local sizes = {}
for index = 1, #fields, 2 do
  local queue = cmsgpack.unpack(fields[index + 1])
  local size = queue.waiting + queue.dead
  if size > 0 then sizes[#sizes + 1] = {fields[index], size} end
end
return {cursor, sizes}
"""
)

_FENCED: Final = (
    PRELUDE
    + """
local fence = redis.call('HMGET', state, 'owner', 'sequence')
if fence[1] ~= ARGV[1] or fence[2] ~= ARGV[2] then
  return redis.error_reply('FENCED the queue has a new owner, or an earlier write was lost')
end
local summaries, idle, expiries = prefix .. 'queues', prefix .. 'idle', prefix .. 'expiries'
local keys, key_expiries = prefix .. 'keys', prefix .. 'key-expiries'
local function numbers_key(list, name) return prefix .. list .. ':' .. name end
local function messages_key(list, name) return prefix .. list .. '-messages:' .. name end
"""
)

_WRITING: Final = (
    _FENCED
    + """
local STORED, DUPLICATE, CONFLICT, QUEUE_FULL, TOO_MANY_QUEUES, REDIS_FULL, REALM_FULL = 0, 1, 2, 3, 4, 5, 6
local is_full = begin_writing()
redis.call('HINCRBY', state, 'sequence', 1)

-- In a queue's summary, `waiting` and `dead` are the sizes of its lists in bytes.
local queues = {}
local function find_queue(name)
  if not queues[name] then
    local packed = redis.call('HGET', summaries, name)
    queues[name] = packed and cmsgpack.unpack(packed) or nil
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
    redis.call('HSET', summaries, name, cmsgpack.pack(queue))
    if queue.waiting + queue.dead + queue.paused == 0 then redis.call('ZADD', idle, text(queue.keys_until), name)
    else redis.call('ZREM', idle, name) end
  end
end

-- A message has a body, which never changes, and a status with these fields.
local SIZE, DUE, EXPIRES, DELIVERIES, REASON = 1, 2, 3, 4, 5
local function find_status(list, name, number)
  local packed = find_queue(name) and redis.call('HGET', messages_key(list, name), number .. 's')
  return packed and cmsgpack.unpack(packed)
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

local function remember_key(field, number, digest, key_until)
  redis.call('HSET', keys, field, cmsgpack.pack({number, digest, key_until}))
  redis.call('ZADD', key_expiries, text(key_until), field)
end
"""
)

PUT: Final = (
    _WRITING
    + """
local queues_max, skip_to = tonumber(ARGV[3]), get_number('skip_to')
local function put(body, name, size, now, due, expires, key, key_until, digest, bytes_max, is_realm_full)
  local key_field = #name .. ' ' .. name .. key
  local original = key ~= '' and redis.call('HGET', keys, key_field)
  if original then
    local number, original_digest, original_until = unpack(cmsgpack.unpack(original))
    if original_until > now then
      local differs = digest ~= '0' and original_digest ~= '0' and digest ~= original_digest
      return differs and CONFLICT or DUPLICATE, number
    end
  end

  if is_full then return REDIS_FULL, 0 end
  if is_realm_full then return REALM_FULL, 0 end
  local queue = find_queue(name) or create_queue(name, queues_max)
  if not queue then return TOO_MANY_QUEUES, 0 end
  if bytes_max > 0 and queue.waiting + queue.dead + size > bytes_max then return QUEUE_FULL, 0 end

  queue.last = math.max(queue.last, skip_to) + 1
  local number = text(queue.last)
  add_message('waiting', name, number, {size, due, expires, 0, ''}, body)
  if expires > 0 then redis.call('ZADD', expiries, text(expires), number .. ' ' .. name) end
  if key ~= '' then
    remember_key(key_field, queue.last, digest, key_until)
    queue.keys_until = math.max(queue.keys_until, key_until)
  end
  return STORED, queue.last
end

local results = {}
for index, row in ipairs(cmsgpack.unpack(ARGV[4])) do results[index] = {put(ARGV[4 + index], unpack(row))} end
save_queues()
return cmsgpack.pack(results)
"""
)

SETTLE: Final = (
    _WRITING
    + """
local RETRY, DEAD, REVIVED, REMOVED = 1, 2, 3, 4
local function settle(name, number, action, deliveries, due, reason)
  local list = (action == REVIVED or action == REMOVED) and 'dead' or 'waiting'
  local status = find_status(list, name, number)
  if not status then return 0 end
  if action == RETRY then
    status[DELIVERIES], status[DUE] = deliveries, due
    redis.call('HSET', messages_key(list, name), number .. 's', cmsgpack.pack(status))
    return 1
  end

  if action == DEAD then
    status[DELIVERIES], status[REASON] = deliveries, reason
    add_message('dead', name, number, status, redis.call('HGET', messages_key(list, name), number))
  elseif action == REVIVED then
    local body = redis.call('HGET', messages_key(list, name), number)
    add_message('waiting', name, number, {status[SIZE], due, 0, 0, ''}, body)
  end
  remove_message(list, name, number, status)
  return 1
end

local existed = {}
for index, row in ipairs(cmsgpack.unpack(ARGV[3])) do existed[index] = settle(unpack(row)) end
save_queues()
return existed
"""
)

PURGE: Final = (
    _WRITING
    + """
local name, list = ARGV[3], ARGV[4]
local queue = find_queue(name)
if not queue then return 0 end
local count = redis.call('ZCARD', numbers_key(list, name))
redis.call('UNLINK', numbers_key(list, name), messages_key(list, name))
queue[list] = 0
save_queues()
return count
"""
)

PAUSE: Final = (
    _WRITING
    + """
local name, paused, queues_max = ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])
if paused == 0 and not find_queue(name) then return STORED end
local queue = find_queue(name) or create_queue(name, queues_max)
if not queue then return TOO_MANY_QUEUES end
queue.paused = paused
save_queues()
return STORED
"""
)

IMPORT_KEYS: Final = (
    _WRITING
    + """
local name, key_until = ARGV[3], tonumber(ARGV[4])
for _, row in ipairs(cmsgpack.unpack(ARGV[5])) do
  local key, number, digest = unpack(row)
  remember_key(#name .. ' ' .. name .. key, number, digest, key_until)
end
"""
)

COUNT_TRIMMABLE: Final = (
    _FENCED
    + """
local now, expired_before, evict_from = ARGV[3], ARGV[4], tonumber(ARGV[5])
local due = redis.call('ZCOUNT', expiries, '-inf', expired_before) + redis.call('ZCOUNT', key_expiries, '-inf', now)
if redis.call('HLEN', summaries) >= evict_from then due = due + redis.call('ZCOUNT', idle, '-inf', now) end
return due
"""
)

TRIM: Final = (
    _WRITING
    + """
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
"""
)

LOAD: Final = (
    _FENCED
    + """
local name, list, after, limit, bytes_left = ARGV[3], ARGV[4], ARGV[5], ARGV[6], tonumber(ARGV[7])
local numbers = redis.call('ZRANGEBYSCORE', numbers_key(list, name), '(' .. after, '+inf', 'LIMIT', 0, limit)
local rows = {}
for index, number in ipairs(numbers) do
  local message = redis.call('HMGET', messages_key(list, name), number, number .. 's')
  rows[index] = {tonumber(number), message[1], message[2]}
  bytes_left = bytes_left - #message[1]
  if bytes_left <= 0 then return {rows, 1} end
end
return {rows, #rows == tonumber(limit) and 1 or 0}
"""
)

LIST: Final = (
    _FENCED
    + """
local cursor, fields = unpack(redis.call('HSCAN', summaries, ARGV[3], 'COUNT', 500))
local rows = {}
for index = 1, #fields, 2 do
  local name, queue = fields[index], cmsgpack.unpack(fields[index + 1])
  if queue.waiting + queue.dead + queue.paused > 0 then
    local waiting = redis.call('ZCARD', numbers_key('waiting', name))
    local dead = redis.call('ZCARD', numbers_key('dead', name))
    local first = tonumber(redis.call('ZRANGE', numbers_key('waiting', name), 0, 0)[1] or 0)
    rows[#rows + 1] = {name, waiting, dead, queue.waiting + queue.dead, first, queue.last, queue.paused}
  end
end
return {cursor, rows}
"""
)
