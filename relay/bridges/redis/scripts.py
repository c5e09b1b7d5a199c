"""The Lua scripts that implement history in Redis. Each call is atomic for all nodes.

Keys::

    PREFIX:DATABASE:h:REALM NUL CHANNEL    a hash: e epoch, l last offset, b bytes stored, u last used, the
                                           retention limits, and the last value (ro, rf, rt, rx)
    … NUL s                                a stream with offsets as IDs: f frame, t time stored, x expiry
    … NUL EPOCH NUL KEY                    an idempotency key: offset, digest, expiry
    PREFIX:DATABASE:forgotten              a hash that counts deleted channels, in 256 slots

Times are Unix time in milliseconds, supplied by the calling node.
"""

from __future__ import annotations

from typing import Final

COMMON: Final = """
local function text(number) return string.format('%.0f', number) end
local function number(text) return tonumber(text) or 0 end
-- What is over the channel's limits, or has expired, goes, the oldest first. Gives what is left.
local function trim(name, known, now)
  local stream, before = name .. '\\0s', known.b
  local count = redis.call('XLEN', stream)
  while count > 0 do
    local oldest = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
    local values = oldest[2]
    local at, ends = number(values[4]), number(values[6])
    if not ((known.cm > 0 and count > known.cm) or (known.bm > 0 and known.b > known.bm)
        or (known.am > 0 and at < now - known.am) or (ends > 0 and ends <= now)) then
      known.first = number(string.match(oldest[1], '^%d+'))
      break
    end
    redis.call('XDEL', stream, oldest[1])
    known.b, count = known.b - #values[2], count - 1
  end
  if count == 0 then known.first = known.l + 1 end
  if known.b ~= before then redis.call('HSET', name, 'b', text(known.b)) end
  known.count = count
end
local function forget(name, slots, slot)
  if redis.call('DEL', name, name .. '\\0s') > 0 then redis.call('HINCRBY', slots, slot, 1) end
end
-- The channel as it is; nil when there is none, or it was empty for too long.
local function find(name, now, idle, slots, slot)
  local found = redis.call('HMGET', name, 'e', 'l', 'b', 'u', 'cm', 'bm', 'am', 'rx', 'ro')
  if not found[1] then return nil end
  local known = {e = found[1], l = number(found[2]), b = number(found[3]), u = number(found[4]),
    cm = number(found[5]), bm = number(found[6]), am = number(found[7])}
  trim(name, known, now)
  if found[9] and number(found[8]) > 0 and number(found[8]) <= now then
    redis.call('HDEL', name, 'ro', 'rf', 'rt', 'rx')
    found[9] = false
  end
  if known.count == 0 and not found[9] and now - known.u > idle then
    forget(name, slots, slot)
    return nil
  end
  return known
end
"""

APPEND: Final = COMMON + """
local prefix, run, idle, slots, fresh, told = ARGV[2], ARGV[3], tonumber(ARGV[4]), ARGV[6], ARGV[7], {}
local answers = {}
for place, each in ipairs(cmsgpack.unpack(ARGV[1])) do
  local frame = ARGV[7 + place]
  local realm, channel, now, ends, cm, bm, am, retained, key, until_, digest, slot = unpack(each)
  local name = prefix .. realm .. '\\0' .. channel
  local known = find(name, now, idle, slots, slot)
  if not known then
    -- A stream without its hash was left by an eviction: its offsets mean nothing any more.
    redis.call('DEL', name .. '\\0s')
    known = {e = fresh, l = 0, b = 0}
    redis.call('HSET', name, 'e', fresh)
  end
  local epoch = known.e .. '.' .. run
  local stored = false
  if key ~= '' then
    key = name .. '\\0' .. known.e .. '\\0' .. key
    stored = redis.call('GET', key)
    if stored then
      local offset, other, ending = string.match(stored, '^(%d+) (%d+) (%d+)$')
      if tonumber(ending) <= now then stored = false
      elseif digest ~= '0' and other ~= '0' and digest ~= other then answers[place] = {0, epoch, 2}
      else answers[place] = {tonumber(offset), epoch, 1} end
    end
  end
  if not stored then
    known.l, known.b = known.l + 1, known.b + #frame
    redis.call('XADD', name .. '\\0s', text(known.l) .. '-0', 'f', frame, 't', text(now), 'x', text(ends))
    redis.call('HSET', name, 'l', text(known.l), 'b', text(known.b), 'u', text(now), 'cm', text(cm), 'bm', text(bm),
      'am', text(am))
    if retained then redis.call('HSET', name, 'ro', text(known.l), 'rf', frame, 'rt', text(now), 'rx', text(ends)) end
    known.cm, known.bm, known.am = cm, bm, am
    trim(name, known, now)
    if key ~= '' then
      local value = text(known.l) .. ' ' .. digest .. ' ' .. text(until_)
      redis.call('SET', key, value, 'PX', text(math.max(1, until_ - now)))
    end
    for _, kept in ipairs({name, name .. '\\0s'}) do
      if am > 0 then redis.call('PEXPIRE', kept, text(am + idle)) else redis.call('PERSIST', kept) end
    end
    answers[place] = {known.l, epoch, 0}
    local record = struct.pack('>dddHHH', known.l, now, ends, #realm, #channel, #epoch)
      .. realm .. channel .. epoch .. frame
    told[#told + 1] = struct.pack('>I4', #record) .. record
  end
end
if #told > 0 then redis.call('PUBLISH', ARGV[5], table.concat(told)) end
return answers
"""
"""Arguments: the batch (MessagePack), key prefix, run ID, idle time, pub/sub channel, purge counter key, and the epoch
for new channels. The frames follow separately, because Redis's MessagePack has no binary type.

Returns the offset, epoch and status of each publication: 0 stored, 1 duplicate, 2 idempotency key conflict.
"""

READ: Final = COMMON + """
local name, now, idle, run = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]
local low, high, since, limit, room = ARGV[5], ARGV[6], tonumber(ARGV[7]), tonumber(ARGV[8]), tonumber(ARGV[9])
local backwards = ARGV[10] == '1'
local slots, slot = ARGV[11], ARGV[12]
local known = find(name, now, idle, slots, slot)
local forgotten = number(redis.call('HGET', slots, slot))
if not known then return {'', 1, 0, {}, {}, forgotten} end
local found = {}
while #found < limit and room > 0 do
  local some
  if backwards then some = redis.call('XREVRANGE', name .. '\\0s', high, low, 'COUNT', 16)
  else some = redis.call('XRANGE', name .. '\\0s', low, high, 'COUNT', 16) end
  if #some == 0 then break end
  for _, each in ipairs(some) do
    local values = each[2]
    local at, ends = number(values[4]), number(values[6])
    if #found >= limit or room <= 0 then break end
    if at >= since and not (ends > 0 and ends <= now) then
      found[#found + 1] = {number(string.match(each[1], '^%d+')), at, ends, values[2]}
      room = room - #values[2]
    end
  end
  local last = '(' .. some[#some][1]
  if backwards then high = last else low = last end
end
local retained = redis.call('HMGET', name, 'ro', 'rt', 'rx', 'rf')
if retained[1] then retained = {number(retained[1]), number(retained[2]), number(retained[3]), retained[4]}
else retained = {} end
return {known.e .. '.' .. run, known.first, known.l, found, retained, forgotten}
"""
"""Arguments: key, now, idle time, run ID, lowest and highest ID, since, limit, bytes, 1 for backwards, and the purge
counter's key and slot.
"""

PURGE: Final = COMMON + "forget(ARGV[1], ARGV[2], ARGV[3])"
"""Arguments: the channel's key, and the purge counter's key and slot."""
