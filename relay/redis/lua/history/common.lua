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
  if redis.call('DEL', name, name .. '\0s') > 0 then redis.call('HINCRBY', deletions, slot, 1) end
end
-- Return the channel's state as it is stored, or nil if it does not exist.
local function load(name)
  local rows = redis.call('HMGET', name, 'e', 'l', 'b', 'u', 'cm', 'bm', 'am', 'rx')
  if not rows[1] then return nil end
  local stream = name .. '\0s'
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
