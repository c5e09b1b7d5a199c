"""The Lua scripts that implement history in Redis. Each call is atomic for all nodes.

The scripts use these keys, in which NUL stands for a zero byte:

- ``PREFIX:DATABASE:h:REALM NUL CHANNEL`` is the channel's key. It is a hash with these fields:

  - ``e``, ``l``, ``b``, ``u``: the epoch, the last offset, the bytes stored, and the time of last use.
  - ``cm``, ``bm``, ``am``: the retention limits on count, bytes and age.
  - ``ro``, ``rf``, ``rt``, ``rx``: the offset, frame, time and expiry of the last value (retained message).

- The channel's key followed by ``NUL s`` is a stream of the publications, with their offsets as IDs. Each entry has the
  fields ``f`` (frame), ``t`` (time stored) and ``x`` (expiry).
- The channel's key followed by ``NUL EPOCH NUL KEY`` holds the offset, digest and expiry for an idempotency key.
- ``PREFIX:DATABASE:forgotten`` is a hash of 256 counters. Deleting a channel increments one of them, so that readers
  can detect the deletion. On a single server, its field ``primary`` holds the run ID, replication ID and epoch suffix
  that the latest script saw.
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
local function text(number) return string.format('%.0f', number) end
local function number(text) return tonumber(text) or 0 end
-- Delete the publications that have expired or exceed the channel's limits, oldest first, and update `state`.
local function trim(name, state, now)
  local stream, before = name .. '\\0s', state.b
  local count = redis.call('XLEN', stream)
  while count > 0 do
    local oldest = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
    local values = oldest[2]
    local at, expires = number(values[4]), number(values[6])
    if not ((state.cm > 0 and count > state.cm) or (state.bm > 0 and state.b > state.bm)
        or (state.am > 0 and at < now - state.am) or (expires > 0 and expires <= now)) then
      state.first = number(string.match(oldest[1], '^%d+'))
      break
    end
    redis.call('XDEL', stream, oldest[1])
    state.b, count = state.b - #values[2], count - 1
  end
  if count == 0 then state.first = state.l + 1 end
  if state.b ~= before then redis.call('HSET', name, 'b', text(state.b)) end
  state.count = count
end
local function delete_channel(name, slot)
  if redis.call('DEL', name, name .. '\\0s') > 0 then redis.call('HINCRBY', deletions, slot, 1) end
end
-- Return the channel's state, or nil if it does not exist or has been empty for too long.
local function find(name, now, idle, slot)
  local rows = redis.call('HMGET', name, 'e', 'l', 'b', 'u', 'cm', 'bm', 'am', 'rx', 'ro')
  if not rows[1] then return nil end
  local state = {e = rows[1], l = number(rows[2]), b = number(rows[3]), u = number(rows[4]),
    cm = number(rows[5]), bm = number(rows[6]), am = number(rows[7])}
  trim(name, state, now)
  if rows[9] and number(rows[8]) > 0 and number(rows[8]) <= now then
    redis.call('HDEL', name, 'ro', 'rf', 'rt', 'rx')
    rows[9] = false
  end
  if state.count == 0 and not rows[9] and now - state.u > idle then
    delete_channel(name, slot)
    return nil
  end
  return state
end
"""
)

APPEND: Final = (
    COMMON
    + """
local batch, prefix, idle, new_epoch = cmsgpack.unpack(ARGV[1]), ARGV[2], tonumber(ARGV[4]), ARGV[6]
-- Redis checks maxmemory only at a script's first write, and only if that command can use memory.
redis.call('HINCRBY', prefix .. batch[1][1] .. '\\0' .. batch[1][2], 'l', 0)
local run, answers, broadcast = lineage(ARGV[3]), {}, {}
for index, entry in ipairs(batch) do
  local frame = ARGV[6 + index]
  local realm, channel, now, expires, cm, bm, am, retained, key, until_, digest, slot = unpack(entry)
  local name = prefix .. realm .. '\\0' .. channel
  local state = find(name, now, idle, slot)
  if not state then
    -- A stream without its hash was left by an eviction: its offsets mean nothing any more.
    redis.call('DEL', name .. '\\0s')
    state = {e = new_epoch, l = 0, b = 0}
    redis.call('HSET', name, 'e', new_epoch)
  end
  local epoch = state.e .. '.' .. run
  local stored = false
  if key ~= '' then
    key = name .. '\\0' .. state.e .. '\\0' .. key
    stored = redis.call('GET', key)
    if stored then
      local offset, other, ending = string.match(stored, '^(%d+) (%d+) (%d+)$')
      if tonumber(ending) <= now then stored = false
      elseif digest ~= '0' and other ~= '0' and digest ~= other then answers[index] = {0, epoch, 2}
      else answers[index] = {tonumber(offset), epoch, 1} end
    end
  end
  if not stored then
    state.l, state.b = state.l + 1, state.b + #frame
    redis.call('XADD', name .. '\\0s', text(state.l) .. '-0', 'f', frame, 't', text(now), 'x', text(expires))
    redis.call('HSET', name, 'l', text(state.l), 'b', text(state.b), 'u', text(now), 'cm', text(cm), 'bm', text(bm),
      'am', text(am))
    if retained then
      redis.call('HSET', name, 'ro', text(state.l), 'rf', frame, 'rt', text(now), 'rx', text(expires))
    end
    state.cm, state.bm, state.am = cm, bm, am
    trim(name, state, now)
    if key ~= '' then
      local value = text(state.l) .. ' ' .. digest .. ' ' .. text(until_)
      redis.call('SET', key, value, 'PX', text(math.max(1, until_ - now)))
    end
    for _, channel_key in ipairs({name, name .. '\\0s'}) do
      if am > 0 then redis.call('PEXPIRE', channel_key, text(am + idle)) else redis.call('PERSIST', channel_key) end
    end
    answers[index] = {state.l, epoch, 0}
    -- Half a millisecond marks a last value. Earlier versions, whose format has no such flag, round it away.
    local record = struct.pack('>dddHHH', state.l, retained and now + 0.5 or now, expires, #realm, #channel, #epoch)
      .. realm .. channel .. epoch .. frame
    broadcast[#broadcast + 1] = struct.pack('>I4', #record) .. record
  end
end
if #broadcast > 0 then redis.call(ARGV[3] == '' and 'SPUBLISH' or 'PUBLISH', ARGV[5], table.concat(broadcast)) end
return answers
"""
)
"""The script that stores and publishes a batch of publications.

Its arguments are the batch (in MessagePack), the key prefix, the server's run ID, the idle time, the pub/sub channel
and the epoch for new channels. The frames follow as separate arguments, because the MessagePack library in Redis has no
binary type.

It returns the offset, epoch and status of each publication. The status is 0 if the publication was stored, 1 if it is a
duplicate, or 2 if its idempotency key was already used for different content.
"""

READ: Final = (
    COMMON
    + """
local name, now, idle, run = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), lineage(ARGV[4])
local low, high, since, limit, bytes_left = ARGV[5], ARGV[6], tonumber(ARGV[7]), tonumber(ARGV[8]), tonumber(ARGV[9])
local backwards = ARGV[10] == '1'
local slot = ARGV[11]
local state = find(name, now, idle, slot)
local forgotten = number(redis.call('HGET', deletions, slot))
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
return {state.e .. '.' .. run, state.first, state.l, rows, retained, forgotten}
"""
)
"""The script that reads one page of a channel's history.

Its arguments are the channel's key, the current time, the idle time, the server's run ID, the lowest and highest stream
IDs, the earliest publication time, the maximum count, the maximum size, 1 to read backwards, and the channel's field in
``forgotten``.
"""

PURGE: Final = COMMON + "delete_channel(ARGV[1], ARGV[2])"
"""The script that deletes a channel's history. Its arguments are the channel's key and its field in ``forgotten``."""
