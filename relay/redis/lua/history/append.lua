local STORED, DUPLICATE, CONFLICT, REALM_FULL, FAILED, SKIPPED, NO_ROOM = 0, 1, 2, 3, 4, 5, 6
local OVERHEAD_BYTES = 128
local batch, prefix, idle, new_epoch = cmsgpack.unpack(ARGV[1]), ARGV[2], tonumber(ARGV[4]), ARGV[6]
-- Redis checks maxmemory only at a script's first write, and only if that command can use memory.
redis.call('HINCRBY', prefix .. batch[1][1] .. '\0' .. batch[1][2], 'l', '0')
local run, broadcast = lineage(ARGV[3]), {}
-- `spans` holds the topic, first index and last index of each stretch of `broadcast` that belongs to one channel.
local has_channel_topics, spans = ARGV[7] == '1', {}
-- A journal's entries are not broadcast. `entries` holds the topic and content of each message that is sent instead.
local is_cluster, entries = ARGV[3] == '', {}

-- Each channel is loaded, trimmed and saved once, however many publications the batch has for it.
local states = {}
local function open(name, now, slot)
  local state = load(name)
  if state and now - state.u > idle then state = find(name, now, idle, slot) end
  if not state then
    -- A stream without its hash was left by an eviction: its offsets mean nothing any more.
    delete_keys(name)
    state = {e = new_epoch, l = 0, b = 0, tm = 0, td = 0, tt = 0, ku = 0, count = 0, name = name,
      stream = name .. '\0s'}
  end
  state.needs_schedule = state.count == 0
  states[name] = state
  return state
end
local function set_limits(state, now, cm, bm, am)
  if state.count > 0 then trim(state, now) end
  state.cm, state.bm, state.am = cm, bm, am
  redis.call('HSET', state.name, 'e', state.e, 'cm', text(cm), 'bm', text(bm), 'am', text(am))
  state.needs_schedule = true
end
-- Readers trim before they read, so a writer may leave a few small entries above the limit, and delete them together.
local function may_skip_trim(state)
  local EXCESS_MAX, EXCESS_BYTES_MAX = 16, 16384
  -- `needs_schedule` covers new channels and new limits, for which the sweeper has yet to be scheduled.
  if state.needs_schedule or (state.d or math.huge) <= state.u or (state.bm > 0 and state.b > state.bm) then
    return false
  end
  local excess = state.cm > 0 and state.count - state.cm or 0
  return excess <= math.min(state.cm / 4, EXCESS_MAX, EXCESS_BYTES_MAX * state.count / state.b)
end
local function save(state)
  if cancel_key_expiry(state) then state.needs_schedule = true end
  if may_skip_trim(state) then state.trim_at = math.huge else trim(state, state.u) end
  expire_last_value(state, state.u)
  redis.call('HSET', state.name, 'l', text(state.l), 'b', text(state.b), 'u', text(state.u),
    'tm', text(state.tm), 'td', text(state.td), 'tl', text(state.l), 'tt', text(state.tt), 'ku', text(state.ku))
  schedule_sweep(state, idle)
  if state.written then redis.call('HINCRBY', state.name, 'w', text(state.written)) end
end

local has_previous_failed = false
local function append(realm, channel, first, last, now, expires, cm, bm, am, slot, is_realm_full, size_max,
    retained, follows, key, key_until, digest)
  if follows and has_previous_failed then return 0, '', SKIPPED end
  local name = prefix .. realm .. '\0' .. channel
  local state = states[name] or open(name, now, slot)
  local epoch = state.e .. '.' .. run
  key = key and name .. '\0' .. state.e .. '\0' .. key
  local original = key and redis.call('GET', key)
  if original then
    local offset, original_digest, original_until = string.match(original, '^(%d+) (%d+) (%d+)$')
    if tonumber(original_until) > now then
      if digest ~= '0' and original_digest ~= '0' and digest ~= original_digest then return 0, epoch, CONFLICT end
      return tonumber(offset), epoch, DUPLICATE
    end
  end
  -- A channel at its own limit makes room for each publication.
  local has_no_room = state.b + state.count * OVERHEAD_BYTES > size_max
  if (is_realm_full or has_no_room)
      and not is_over_limit({cm = cm, bm = bm}, state.count + 1, state.b + #ARGV[first]) then
    return 0, epoch, is_realm_full and REALM_FULL or NO_ROOM
  end

  if cm ~= state.cm or bm ~= state.bm or am ~= state.am then set_limits(state, now, cm, bm, am) end
  state.u = now
  state.tm = math.max(state.tm, now)
  state.td = math.max(state.td, state.tm - now)
  state.has_changed = true
  local first_offset = state.l + 1
  -- Half a millisecond marks a last value.
  local header = struct.pack('>ddHHH', retained and now + 0.5 or now, expires, #realm, #channel, #epoch)
    .. realm .. channel .. epoch
  local topic, start = ARGV[5] .. ':' .. realm .. '\0' .. channel, #broadcast + 1
  for position = first, last do
    local frame = ARGV[position]
    -- This comes first, so that an entry is not stored if Redis refuses to count subscribers.
    local filters = realm == JOURNAL_REALM
      and match_filters(frame, function(suffix) return has_subscribers(topic .. suffix, is_cluster) end)
    state.l = state.l + 1
    state.b = state.b + #frame
    state.count = state.count + 1
    -- Trimming must keep up with any rate of publishing.
    trim_budget = trim_budget + cost_of(frame)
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
    state.ku = math.max(state.ku, key_until)
  end
  return first_offset, epoch, STORED
end

-- Redis does not roll a script back, so the other rows must be saved and reported even if one fails.
local answers = {}
for index, row in ipairs(batch) do
  local has_succeeded, result, epoch, status = pcall(append, unpack(row))
  answers[index] = has_succeeded and {result, epoch, status} or {0, result.err or result, FAILED}
  has_previous_failed = answers[index][3] >= REALM_FULL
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
