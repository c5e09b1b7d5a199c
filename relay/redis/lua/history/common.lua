local deletions = KEYS[2]
local key_prefix = string.sub(deletions, 1, -#'forgotten' - 1)
local due_channels = key_prefix .. 'due'
-- Without INFO, a new connection is the only sign of a restart. Record the caller's, and return the newest one's ID.
local function newest_login(login)
  local LOGINS_MAX, logins = 4096, key_prefix .. 'logins'
  local newest = redis.call('ZRANGE', logins, -1, -1, 'WITHSCORES')
  if redis.call('ZSCORE', logins, login) then return newest[1] end
  -- Deleting first lets the script write even if Redis is full.
  redis.call('ZREMRANGEBYRANK', logins, 0, -LOGINS_MAX)
  redis.call('ZADD', logins, (newest[2] or 0) + 1, login)
  return login
end
-- Return the epoch suffix that identifies this server's current term as primary. The replication ID changes with every
-- restart and promotion. `run` is the run ID, and is empty in a cluster.
-- Stored by relay 0.2: epochs end with the run ID, so a single server uses that until its replication ID first changes.
-- If the caller could not identify the server, it is a question mark and the ID of the caller's login.
local function lineage(run)
  local id, was_not_promoted = replication_id()
  if run == '' then return id or error({err = 'ERR INFO does not report master_replid'}) end
  if string.sub(run, 1, 1) == '?' then
    if not id then return newest_login(string.sub(run, 2)) end
    -- INFO has been permitted since that login.
    run = string.match(redis.call('INFO', 'server'), 'run_id:(%x%x%x%x%x%x%x%x)') or '0'
  end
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
  -- '%d' is several times faster, but has only 32 bits on some servers.
  texts[number] = texts[number] or string.format(math.abs(number) < 2 ^ 31 and '%d' or '%.0f', number)
  return texts[number]
end
local function number(text) return tonumber(text) or 0 end
local function is_over_limit(state, count, size)
  return (state.cm > 0 and count > state.cm) or (state.bm > 0 and size > state.bm)
end
-- Return how many entries to fetch at once. Large ones are fetched in smaller pages.
local function page_size(state, wanted)
  local PAGE_MAX, PAGE_BYTES = 64, 262144
  return text(math.min(wanted, PAGE_MAX, math.ceil(PAGE_BYTES * state.count / (state.b + 1))))
end
-- Return the time from which an entry counts as deleted.
local function expiry_of(state, values)
  local expires = values[6] ~= '0' and number(values[6]) or math.huge
  return state.am > 0 and math.min(expires, number(values[4]) + state.am + 1) or expires
end
-- Work is measured in small entries. Redis serves no other client while a script runs.
local function cost_of(frame) return 1 + #frame / 4096 end
-- Record that the channel's limits have removed an entry. One that has outlived its own lifetime is no loss.
local function record_trimmed(state, values, now)
  if values[6] == '0' or number(values[6]) > now then state.tt = math.max(state.tt, number(values[4])) end
end
local trim_budget = 250
-- Delete the publications that have expired or exceed the channel's limits, oldest first, while the budget lasts.
-- Set `state.trim_at` to the time at which there is more to delete.
local function trim(state, now)
  local wanted = state.cm > 0 and math.max(state.count - state.cm, 0) + 1 or 1
  state.trim_at = now
  while state.count > 0 and state.trim_at == now and trim_budget > 0 do
    local count_before = state.count
    for _, entry in ipairs(redis.call('XRANGE', state.stream, '-', '+', 'COUNT', page_size(state, wanted))) do
      local values = entry[2]
      if not is_over_limit(state, state.count, state.b) and expiry_of(state, values) > now then
        state.trim_at = expiry_of(state, values)
        break
      end
      record_trimmed(state, values, now)
      state.b = math.max(0, state.b - #values[2])
      state.count = state.count - 1
      trim_budget = trim_budget - cost_of(values[2])
    end
    if state.count == count_before then return end
    redis.call('XTRIM', state.stream, 'MAXLEN', text(state.count))
    wanted = 2 * wanted
  end
  if state.count == 0 then state.trim_at = math.huge end
end
-- Delete a channel's keys, and return whether it had any.
local function delete_keys(name) return redis.call('UNLINK', name, name .. '\0s') > 0 end
-- `latest` is the time of the latest publication that is lost to a node which is cut off, or 0.
local function delete_channel(name, slot, latest)
  local PURGED_MAX, purged = 4096, key_prefix .. 'purged'
  -- Deleting first lets the script write even if Redis is full.
  if delete_keys(name) then redis.call('HINCRBY', deletions, slot, 1) end
  redis.call('ZREM', due_channels, name)
  if latest > 0 then
    redis.call('ZADD', purged, text(latest), name)
    redis.call('ZREMRANGEBYRANK', purged, 0, -PURGED_MAX - 1)
  end
end
-- Return the channel's state as it is stored, or nil if it does not exist.
local function load(name)
  local ASSUMED_DISORDER_MS = 10000
  local rows = redis.call('HMGET', name, 'e', 'l', 'b', 'u', 'cm', 'bm', 'am', 'rx', 'd', 'tm', 'td', 'tl', 'tt', 'ku')
  if not rows[1] then return nil end
  local stream = name .. '\0s'
  local state = {e = rows[1], l = number(rows[2]), b = number(rows[3]), u = number(rows[4]),
    cm = number(rows[5]), bm = number(rows[6]), am = number(rows[7]), rx = tonumber(rows[8]),
    d = tonumber(rows[9]), tm = number(rows[10]), td = number(rows[11]), tt = number(rows[13]),
    ku = number(rows[14]), name = name, stream = stream, count = redis.call('XLEN', stream)}
  if state.count == 0 then
    -- The stored size is wrong if Redis has evicted the stream.
    state.b, state.tm, state.td = 0, 0, 0
  elseif rows[12] ~= rows[2] then
    -- Stored by relay 0.4: the channel has no measure of how far its times are out of order.
    state.tm, state.td = math.max(state.tm, state.u), math.max(state.td, ASSUMED_DISORDER_MS)
  end
  return state
end
-- Stored by relay 0.5: a channel's keys have an expiry, which would delete a live last value. Only the sweeper's rules
-- may delete a channel, so remove that expiry, and return whether there was one.
local function cancel_key_expiry(state)
  -- This fails if Redis refuses all writes, which must not prevent reading.
  if redis.pcall('PERSIST', state.name) ~= 1 then return false end
  redis.call('PERSIST', state.stream)
  return true
end
-- Return whether a channel has neither publications nor a last value. A frame without a body has cleared the value.
local function is_empty(state)
  local HEADER_BYTES, NAME_LENGTH_POSITION = 12, 9
  if state.count > 0 then return false end
  local frame = state.rx and redis.call('HGET', state.name, 'rf')
  if not frame then return true end
  if #frame < HEADER_BYTES then return false end
  local name_bytes, _, field_bytes = struct.unpack('>BBH', frame, NAME_LENGTH_POSITION)
  return #frame == HEADER_BYTES + name_bytes + field_bytes
end
-- Return the time from which an empty channel is deleted. Its idempotency keys would be lost with it.
local function idle_end(state, idle) return math.max(state.u + idle + 1, state.ku) end
-- Have the sweeper visit a trimmed channel when something in it expires, unless it comes earlier anyway.
local function schedule_sweep(state, idle)
  local due = state.trim_at
  if state.rx and state.rx > 0 then due = math.min(due, state.rx) end
  if is_empty(state) then due = idle_end(state, idle) end
  if due < (state.d or math.huge) then
    redis.call('ZADD', due_channels, text(due), state.name)
    redis.call('HSET', state.name, 'd', text(due))
    state.d = due
  end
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
  if state.b ~= bytes_before then redis.call('HSET', name, 'b', text(state.b), 'tt', text(state.tt)) end
  expire_last_value(state, now)
  if now >= idle_end(state, idle) and is_empty(state) then
    delete_channel(name, slot, state.tt)
    return nil
  end
  if cancel_key_expiry(state) then schedule_sweep(state, idle) end
  return state
end
