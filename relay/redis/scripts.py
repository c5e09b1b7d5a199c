"""The Lua scripts that implement history in Redis. Each call is atomic for all nodes.

The scripts use these keys, in which NUL stands for a zero byte:

- ``PREFIX:DATABASE:h:REALM NUL CHANNEL`` is the channel's key. It is a hash with these fields:

  - ``e``, ``l``, ``b``, ``u``: the epoch, the last offset, the bytes stored, and the time of last use.
  - ``cm``, ``bm``, ``am``: the retention limits on count, bytes and age.
  - ``ro``, ``rf``, ``rt``, ``rx``: the offset, frame, time and expiry of the last value (retained message).
  - ``w``: for a session journal, the bytes that were ever written.

- The channel's key followed by ``NUL s`` is a stream of the publications, with their offsets as IDs. Each entry has the
  fields ``f`` (frame), ``t`` (time stored) and ``x`` (expiry).
- The channel's key followed by ``NUL EPOCH NUL KEY`` holds the offset, digest and expiry for an idempotency key.
- ``PREFIX:DATABASE:forgotten`` is a hash of 256 counters. Deleting a channel increments one of them, so that readers
  can detect the deletion. On a single server, its field ``primary`` holds the run ID, replication ID and epoch suffix
  that the latest script saw. Its field ``base`` is added to every counter, and changes with the epoch suffix.
- ``PREFIX:DATABASE:lineage`` holds the replication ID that the Redis server had when these scripts first ran. A
  server gets a new replication ID whenever it restarts or is promoted to primary, so a mismatch reveals either event.

In a Redis Cluster, channels are divided into partitions, and ``PREFIX:DATABASE:{PARTITION}`` takes the place of
``PREFIX:DATABASE``. The braces are a hash tag, which puts all keys of a partition in one slot.

No script may run while its partition is partly migrated between two servers. While a slot is migrating, Redis rejects
any command whose keys are not all present on one server. To trigger this check, every script declares both the
``lineage`` and the ``forgotten`` key. ``lineage`` is never created in a cluster, so it is always missing. Redis
therefore rejects the script, and ``RedisCluster`` retries it until the migration has finished.

Times are Unix time in milliseconds, supplied by the calling node. The last argument of every script is the result of
``RedisClient.replication_id``.
"""

from __future__ import annotations

from typing import Final

REPLICATION_ID: Final = """
-- Return the start of the server's replication ID, or nil, and whether the server is known not to have been promoted.
-- Some managed services do not let scripts call INFO, so the caller supplies the ID that it has last seen.
local function replication_id()
  local info = redis.pcall('INFO', 'replication')
  if type(info) ~= 'string' then info = '' end
  if string.find(info, 'role:slave', 1, true) then error({err = 'READONLY the server is a replica'}) end
  local id = string.match(info, 'master_replid:(%x%x%x%x%x%x%x%x)') or string.match(ARGV[#ARGV], '.+')
  return id, string.find(info, 'master_replid2:0000000000000000', 1, true) ~= nil
end
"""

COMMON: Final = (
    REPLICATION_ID
    + """
local deletions = KEYS[2]
-- Return the epoch suffix that identifies this server's current term as primary. The replication ID changes with every
-- restart and promotion. Earlier versions of relay use the run ID, so a single server keeps using that until its
-- replication ID first changes, which lets both versions agree during an upgrade. `run` is empty in a cluster.
local function lineage(run)
  local id, was_not_promoted = replication_id()
  if run == '' then return id or error({err = 'ERR INFO does not report master_replid'}) end
  if not id then return run end
  local last_run, last_id, suffix = string.match(redis.call('HGET', deletions, 'primary') or '', '(%S+) (%S+) (%S+)')
  if last_run == run and last_id == id then return suffix end

  -- The ID also changes when Redis creates or frees its replication backlog, as for a backup. That loses nothing.
  if not (last_run == run and was_not_promoted) then
    local first = redis.call('GET', KEYS[1])
    suffix = (not first or first == id) and run or id
  end
  -- These writes may fail when Redis is full, which must not prevent reading.
  if suffix == run then redis.pcall('SET', KEYS[1], id) end
  redis.pcall('HSET', deletions, 'primary', run .. ' ' .. id .. ' ' .. suffix)
  return suffix
end
-- Formatting is slow, and a batch has the same times and limits many times.
local texts = {}
local function text(number)
  texts[number] = texts[number] or string.format('%.0f', number)
  return texts[number]
end
local function number(text) return tonumber(text) or 0 end
local function is_over_limit(state, count, size)
  return (state.cm > 0 and count > state.cm) or (state.bm > 0 and size > state.bm)
end
-- Delete the publications that have expired or exceed the channel's limits, oldest first, and update `state`.
local function trim(state, now)
  local PAGE_MAX = 64
  local page_size = state.cm > 0 and math.max(state.count - state.cm, 0) + 1 or 1
  while state.count > 0 do
    local entries = redis.call('XRANGE', state.stream, '-', '+', 'COUNT', text(math.min(page_size, PAGE_MAX)))
    local removed = 0
    for _, entry in ipairs(entries) do
      local values = entry[2]
      if not is_over_limit(state, state.count, state.b) then
        local is_too_old = state.am > 0 and number(values[4]) < now - state.am
        local has_expired = values[6] ~= '0' and number(values[6]) <= now
        if not (is_too_old or has_expired) then break end
      end
      state.b = state.b - #values[2]
      state.count = state.count - 1
      removed = removed + 1
    end
    if removed == 0 then return end
    redis.call('XTRIM', state.stream, 'MAXLEN', text(state.count))
    if removed < #entries then return end
    page_size = 2 * page_size
  end
end
local function delete_channel(name, slot)
  if redis.call('DEL', name, name .. '\\0s') > 0 then redis.call('HINCRBY', deletions, slot, 1) end
end
-- Return the channel's state as it is stored, or nil if it does not exist.
local function load(name)
  local rows = redis.call('HMGET', name, 'e', 'l', 'b', 'u', 'cm', 'bm', 'am', 'rx')
  if not rows[1] then return nil end
  local stream = name .. '\\0s'
  return {e = rows[1], l = number(rows[2]), b = number(rows[3]), u = number(rows[4]),
    cm = number(rows[5]), bm = number(rows[6]), am = number(rows[7]), rx = tonumber(rows[8]),
    name = name, stream = stream, count = redis.call('XLEN', stream)}
end
local function expire_last_value(state, now)
  if state.rx and state.rx > 0 and state.rx <= now then
    redis.call('HDEL', state.name, 'ro', 'rf', 'rt', 'rx')
    state.rx = nil
  end
end
-- Delete what has expired. Return the channel's state, or nil if it does not exist or has been empty for too long.
local function find(name, now, idle, slot)
  local state = load(name)
  if not state then return nil end
  local bytes_before = state.b
  trim(state, now)
  if state.b ~= bytes_before then redis.call('HSET', name, 'b', text(state.b)) end
  expire_last_value(state, now)
  if state.count == 0 and not state.rx and now - state.u > idle then
    delete_channel(name, slot)
    return nil
  end
  return state
end
"""
)

JOURNAL_FUNCTIONS: Final = """
local JOURNAL_REALM = '\\031journal'
local subscriber_counts = {}
local function has_subscribers(topic, is_cluster)
  if not subscriber_counts[topic] then
    subscriber_counts[topic] = redis.call('PUBSUB', is_cluster and 'SHARDNUMSUB' or 'NUMSUB', topic)[2]
  end
  return subscriber_counts[topic] > 0
end
-- Return the wanted names and patterns that match the name in a binary frame. A beginning that has a wildcard, such as
-- `a.*.`, is continued only if it is wanted with NUL appended. Otherwise the work would double with each segment.
local function match_filters(frame, is_wanted)
  local NAME_LENGTH_POSITION, HEADER_BYTES = 9, 12
  local name = string.sub(frame, HEADER_BYTES + 1, HEADER_BYTES + string.byte(frame, NAME_LENGTH_POSITION))
  local matches, beginnings, literal = {}, {''}, ''
  local function match(filter)
    if is_wanted(filter) then matches[#matches + 1] = filter end
  end
  for segment in string.gmatch(name, '[^.]*%.') do
    literal = literal .. segment
    local longer = {}
    for _, beginning in ipairs(beginnings) do
      match(beginning .. '**')
      local exact, wildcard = beginning .. segment, beginning .. '*.'
      if exact == literal or is_wanted(exact .. '\\0') then longer[#longer + 1] = exact end
      if is_wanted(wildcard .. '\\0') then longer[#longer + 1] = wildcard end
    end
    beginnings = longer
  end
  for _, beginning in ipairs(beginnings) do
    match(beginning .. '**')
    match(beginning .. '*')
    match(beginning .. string.sub(name, #literal + 1))
  end
  return matches
end
"""
"""The functions that select the entries of a session journal. See ``state.journal_feed``."""

APPEND: Final = (
    COMMON
    + JOURNAL_FUNCTIONS
    + """
local STORED, DUPLICATE, CONFLICT, REALM_FULL, FAILED = 0, 1, 2, 3, 4
local batch, prefix, idle, new_epoch = cmsgpack.unpack(ARGV[1]), ARGV[2], tonumber(ARGV[4]), ARGV[6]
-- Redis checks maxmemory only at a script's first write, and only if that command can use memory.
redis.call('HINCRBY', prefix .. batch[1][1] .. '\\0' .. batch[1][2], 'l', '0')
local run, broadcast = lineage(ARGV[3]), {}
-- `spans` holds the topic, first index and last index of each stretch of `broadcast` that belongs to one channel.
local has_channel_topics, spans = ARGV[7] == '1', {}
-- A journal's entries are not broadcast. `entries` holds the topic and content of each message that is sent instead.
local is_cluster, entries = ARGV[3] == '', {}

-- Each channel is loaded, trimmed and saved once, however many publications the batch has for it.
local states = {}
-- The keys' expiry is renewed only once in each step, so it is longer by one step.
local expiry_step = math.max(1, math.min(idle, 60000))
local function open(name, now, slot)
  local state = load(name)
  if state and now - state.u > idle then state = find(name, now, idle, slot) end
  if not state then
    -- A stream without its hash was left by an eviction: its offsets mean nothing any more.
    redis.call('DEL', name, name .. '\\0s')
    state = {e = new_epoch, l = 0, b = 0, count = 0, name = name, stream = name .. '\\0s'}
  end
  state.needs_expiry = state.count == 0 or math.floor(now / expiry_step) ~= math.floor(state.u / expiry_step)
  states[name] = state
  return state
end
local function set_limits(state, now, cm, bm, am)
  if state.count > 0 then trim(state, now) end
  state.cm, state.bm, state.am = cm, bm, am
  redis.call('HSET', state.name, 'e', state.e, 'cm', text(cm), 'bm', text(bm), 'am', text(am))
  redis.call('PERSIST', state.name)
  redis.call('PERSIST', state.stream)
  state.needs_expiry = true
end
local function save(state)
  trim(state, state.u)
  expire_last_value(state, state.u)
  redis.call('HSET', state.name, 'l', text(state.l), 'b', text(state.b), 'u', text(state.u))
  if state.written then redis.call('HINCRBY', state.name, 'w', text(state.written)) end
  if state.am > 0 and state.needs_expiry then
    redis.call('PEXPIRE', state.name, text(state.am + idle + expiry_step))
    redis.call('PEXPIRE', state.stream, text(state.am + idle + expiry_step))
  end
end

local function append(realm, channel, first, last, now, expires, cm, bm, am, slot, is_realm_full, retained, key,
    key_until, digest)
  local name = prefix .. realm .. '\\0' .. channel
  local state = states[name] or open(name, now, slot)
  local epoch = state.e .. '.' .. run
  key = key and name .. '\\0' .. state.e .. '\\0' .. key
  local original = key and redis.call('GET', key)
  if original then
    local offset, original_digest, original_until = string.match(original, '^(%d+) (%d+) (%d+)$')
    if tonumber(original_until) > now then
      if digest ~= '0' and original_digest ~= '0' and digest ~= original_digest then return 0, epoch, CONFLICT end
      return tonumber(offset), epoch, DUPLICATE
    end
  end
  -- A channel at its own limit makes room for each publication.
  if is_realm_full and not is_over_limit({cm = cm, bm = bm}, state.count + 1, state.b + #ARGV[first]) then
    return 0, epoch, REALM_FULL
  end

  if cm ~= state.cm or bm ~= state.bm or am ~= state.am then set_limits(state, now, cm, bm, am) end
  state.u = now
  state.has_changed = true
  local first_offset = state.l + 1
  -- Half a millisecond marks a last value. Earlier versions, whose format has no such flag, round it away.
  local header = struct.pack('>ddHHH', retained and now + 0.5 or now, expires, #realm, #channel, #epoch)
    .. realm .. channel .. epoch
  local topic, start = ARGV[5] .. ':' .. realm .. '\\0' .. channel, #broadcast + 1
  for position = first, last do
    local frame = ARGV[position]
    -- This comes first, so that an entry is not stored if Redis refuses to count subscribers.
    local filters = realm == JOURNAL_REALM
      and match_filters(frame, function(suffix) return has_subscribers(topic .. suffix, is_cluster) end)
    state.l = state.l + 1
    state.b = state.b + #frame
    state.count = state.count + 1
    redis.call('XADD', state.stream, text(state.l), 'f', frame, 't', text(now), 'x', text(expires))
    local content = struct.pack('>I4d', 8 + #header + #frame, state.l) .. header .. frame
    if filters then
      state.written = (state.written or 0) + #frame
      for _, filter in ipairs(filters) do entries[#entries + 1] = {topic .. filter, content} end
    else
      broadcast[#broadcast + 1] = content
    end
  end
  if #broadcast >= start then
    local span = spans[#spans]
    if span and span[1] == topic then span[3] = #broadcast else spans[#spans + 1] = {topic, start, #broadcast} end
  end

  if retained then
    redis.call('HSET', name, 'ro', text(state.l), 'rf', ARGV[last], 'rt', text(now), 'rx', text(expires))
    state.rx = expires
  end
  if key then
    local value = text(state.l) .. ' ' .. digest .. ' ' .. text(key_until)
    redis.call('SET', key, value, 'PX', text(math.max(1, key_until - now)))
  end
  return first_offset, epoch, STORED
end

-- Redis does not roll a script back, so the other rows must be saved and reported even if one fails.
local answers = {}
for index, row in ipairs(batch) do
  local has_succeeded, result, epoch, status = pcall(append, unpack(row))
  answers[index] = has_succeeded and {result, epoch, status} or {0, result.err or result, FAILED}
end
local publish = is_cluster and 'SPUBLISH' or 'PUBLISH'
-- Readers cannot notice that a stored entry was not sent, so nothing that can fail may come before this.
for _, entry in ipairs(entries) do redis.call(publish, entry[1], entry[2]) end
for _, state in pairs(states) do
  if state.has_changed then save(state) end
end
if #broadcast > 0 then redis.call(publish, ARGV[5], table.concat(broadcast)) end
if has_channel_topics then
  for _, span in ipairs(spans) do redis.call(publish, span[1], table.concat(broadcast, '', span[2], span[3])) end
end
return cmsgpack.pack(answers)
"""
)
"""The script that stores and publishes a batch of publications.

Its arguments are the batch (in MessagePack), the key prefix, the server's run ID, the idle time, the pub/sub channel,
the epoch for new channels, and 1 to publish on a separate pub/sub channel for each channel too.

The frames follow as separate arguments, because the MessagePack library in Redis has no
binary type. Each row of the batch holds the arguments of the Lua function ``append``, in which ``first`` and ``last``
are the positions of the row's frames among the script's arguments.

It returns the first offset, the epoch and the status of each row, in MessagePack.
"""
FIRST_FRAME_POSITION: Final = 8

# The statuses that ``APPEND`` returns.
STORED: Final = 0
DUPLICATE: Final = 1
CONFLICT: Final = 2
REALM_FULL: Final = 3
FAILED: Final = 4
"""Redis rejected one of the row's commands. Its error message takes the place of the epoch."""

READ: Final = (
    COMMON
    + """
local name, now, idle, run = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), lineage(ARGV[4])
local low, high, since, limit, bytes_left = ARGV[5], ARGV[6], tonumber(ARGV[7]), tonumber(ARGV[8]), tonumber(ARGV[9])
local backwards = ARGV[10] == '1'
local slot = ARGV[11]
local state = find(name, now, idle, slot)
-- The epoch of an empty channel is derived from this count, so it must also change when Redis may have lost writes.
local base_run, base = string.match(redis.call('HGET', deletions, 'base') or '', '(%S+) (%d+)')
if base_run ~= run then
  local time = redis.call('TIME')
  base = text(time[1] * 1000000 + time[2])
  redis.pcall('HSET', deletions, 'base', run .. ' ' .. base)
end
local forgotten = number(base) + number(redis.call('HGET', deletions, slot))
if not state then return {'', 1, 0, {}, {}, forgotten} end
local rows = {}
while #rows < limit and bytes_left > 0 do
  local entries
  if backwards then entries = redis.call('XREVRANGE', name .. '\\0s', high, low, 'COUNT', 16)
  else entries = redis.call('XRANGE', name .. '\\0s', low, high, 'COUNT', 16) end
  if #entries == 0 then break end
  for _, entry in ipairs(entries) do
    local values = entry[2]
    local at, expires = number(values[4]), number(values[6])
    if #rows >= limit or bytes_left <= 0 then break end
    if at >= since and not (expires > 0 and expires <= now) then
      rows[#rows + 1] = {number(string.match(entry[1], '^%d+')), at, expires, values[2]}
      bytes_left = bytes_left - #values[2]
    end
  end
  local last = '(' .. entries[#entries][1]
  if backwards then high = last else low = last end
end
local retained = redis.call('HMGET', name, 'ro', 'rt', 'rx', 'rf')
if retained[1] then retained = {number(retained[1]), number(retained[2]), number(retained[3]), retained[4]}
else retained = {} end
return {state.e .. '.' .. run, state.l - state.count + 1, state.l, rows, retained, forgotten}
"""
)
"""The script that reads one page of a channel's history.

Its arguments are the channel's key, the current time, the idle time, the server's run ID, the lowest and highest stream
IDs, the earliest publication time, the maximum count, the maximum size, 1 to read backwards, and the channel's field in
``forgotten``.
"""

MEASURE: Final = (
    COMMON
    + """
local now, idle, sizes = tonumber(ARGV[2]), tonumber(ARGV[3]), {}
for index, channel in ipairs(cmsgpack.unpack(ARGV[1])) do
  local name, slot = unpack(channel)
  local state = find(name, now, idle, slot)
  sizes[index] = state and {state.count, state.b} or {0, 0}
end
return sizes
"""
)
"""The script that returns the number of publications and their size in bytes, for each of some channels.

Its arguments are the channels' keys with their fields in ``forgotten`` (in MessagePack), the time and the idle time.
"""

PURGE: Final = COMMON + "delete_channel(ARGV[1], ARGV[2])"
"""The script that deletes a channel's history. Its arguments are the channel's key and its field in ``forgotten``."""
