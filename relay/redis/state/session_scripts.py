"""The Lua scripts that store one partition of the persistent sessions. The first argument is always the caller's ID.

When a session is taken from its holder, its number is added to that holder's set of lost sessions. This distinguishes
it from a session that Redis has lost, which the holder should write again.
"""

from __future__ import annotations

from typing import Final

from relay.redis.state.keyspace import PRELUDE

_COMMON: Final = (
    PRELUDE
    + """
local LOST_MS = 86400000
local caller, devices, holders = ARGV[1], prefix .. 'devices', prefix .. 'holders'
local function session_key(number) return prefix .. 'session:' .. number end
local function parts_key(number) return prefix .. 'parts:' .. number end
local function messages_key(number) return prefix .. 'messages:' .. number end
local function held_key(holder) return prefix .. 'held:' .. holder end
local function lost_key(holder) return prefix .. 'lost:' .. holder end
local function holder_of(number) return redis.call('HGET', session_key(number), 'holder') end
local function last_write() return tonumber(redis.call('HGET', holders, caller)) or 0 end
local function take_from(holder, number)
  redis.call('SREM', held_key(holder), number)
  if holder ~= caller then
    redis.call('SADD', lost_key(holder), number)
    redis.call('PEXPIRE', lost_key(holder), LOST_MS)
  end
end
"""
)

CHANGE: Final = (
    _COMMON
    + """
local is_full, previous_write = begin_writing(), last_write()
redis.call('HSET', holders, caller, ARGV[2])
-- Binary values follow the rows as separate arguments, and the rows refer to them by index.
local function blob(index) return ARGV[4 + index] end
local function delete(number)
  local holder, device = unpack(redis.call('HMGET', session_key(number), 'holder', 'device'))
  if not holder then return end
  take_from(holder, number)
  redis.call('HDEL', devices, device)
  redis.call('UNLINK', session_key(number), parts_key(number), messages_key(number))
end
local function create(number, device, owner)
  delete(number)
  if device ~= '' then
    local predecessor = redis.call('HGET', devices, device)
    if predecessor then delete(predecessor) end
    redis.call('HSET', devices, device, number)
  end
  redis.call('HSET', session_key(number), 'holder', caller, 'device', device, 'owner', cmsgpack.pack(owner))
  redis.call('SADD', held_key(caller), number)
end
local function is_outdated(device, parts)
  local predecessor = parts.generation and redis.call('HGET', devices, device)
  local stored = predecessor and tonumber(redis.call('HGET', parts_key(predecessor), 'generation'))
  return stored and stored > tonumber(blob(parts.generation))
end

local lost, rejected = {}, 0
local function change(number, device, owner, parts, messages, done, ends, has_ended)
  if redis.call('SISMEMBER', lost_key(caller), number) == 1 then return table.insert(lost, number) end
  if has_ended then return delete(number) end
  if #owner > 0 and is_outdated(device, parts) then return table.insert(lost, number) end
  if is_full then rejected = rejected + 1 elseif #owner > 0 then create(number, device, owner) end
  if holder_of(number) ~= caller then return end
  if done > 0 then redis.call('ZREMRANGEBYSCORE', messages_key(number), '-inf', text(done)) end
  if is_full then return end

  redis.call('HSET', session_key(number), 'ends', ends)
  for name, index in pairs(parts) do
    if blob(index) == '' then redis.call('HDEL', parts_key(number), name)
    else redis.call('HSET', parts_key(number), name, blob(index)) end
  end
  for _, message in ipairs(messages) do
    local position = text(message[1])
    redis.call('ZREMRANGEBYSCORE', messages_key(number), position, position)
    redis.call('ZADD', messages_key(number), position, position .. ' ' .. blob(message[2]))
  end
end
for _, row in ipairs(cmsgpack.unpack(ARGV[3])) do change(unpack(row)) end
return {previous_write, lost, rejected}
"""
)

POLL: Final = (
    _COMMON
    + """
for position = 2, #ARGV - 1 do redis.call('SREM', lost_key(caller), ARGV[position]) end
return {last_write(), redis.call('SRANDMEMBER', lost_key(caller), 1000), redis.call('HKEYS', holders)}
"""
)
"""Acknowledges the loss of some sessions. Returns the caller's latest write, more lost sessions, and all holders."""

FIND: Final = (
    _COMMON
    + """
local number = redis.call('HGET', devices, ARGV[2])
if not number then return false end
return {number, holder_of(number), redis.call('HGET', session_key(number), 'owner')}
"""
)

LIST_ORPHANS: Final = (
    _COMMON
    + """
local numbers = redis.call('SRANDMEMBER', held_key(ARGV[2]), ARGV[3])
if #numbers == 0 then redis.call('HDEL', holders, ARGV[2]) end
return numbers
"""
)

ADOPT: Final = (
    _COMMON
    + """
begin_writing()
local previous_write, sessions = last_write(), {}
redis.call('HSET', holders, caller, ARGV[2])
for position = 4, #ARGV - 1 do
  local number = ARGV[position]
  local holder, owner, ends = unpack(redis.call('HMGET', session_key(number), 'holder', 'owner', 'ends'))
  redis.call('SREM', held_key(ARGV[3]), number)
  -- The caller is already the holder if the reply to its previous attempt was lost.
  if holder == ARGV[3] or holder == caller then
    take_from(holder, number)
    redis.call('HSET', session_key(number), 'holder', caller)
    redis.call('SADD', held_key(caller), number)
    redis.call('SREM', lost_key(caller), number)
    local parts, messages = redis.call('HGETALL', parts_key(number)), redis.call('ZRANGE', messages_key(number), 0, -1)
    sessions[#sessions + 1] = {number, owner, ends, parts, messages}
  end
end
return {previous_write, sessions}
"""
)
