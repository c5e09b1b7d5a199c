local state = KEYS[1]
local prefix = string.sub(state, 1, -#'state' - 1)
-- Lua would write large numbers with an exponent.
local function text(number) return string.format('%.0f', number) end
local function get_number(field) return tonumber(redis.call('HGET', state, field)) or 0 end
local function microseconds()
  local time = redis.call('TIME')
  return time[1] * 1000000 + time[2]
end
-- Let the script write even if Redis is full, so that it can still delete data. Return whether Redis is full.
-- Redis checks maxmemory only until a script's first write. The counter also gives WAIT a write to wait for.
local function begin_writing()
  local reply = redis.pcall('HINCRBY', state, 'writes', 1)
  if type(reply) == 'number' then return false end
  if not string.find(reply.err, 'OOM', 1, true) then error(reply) end
  redis.call('HDEL', state, 'writes')
  redis.call('HINCRBY', state, 'writes', 1)
  return true
end
-- Return whether the keys have a new primary since the last call, in which case writes may have been lost.
local function has_new_primary()
  local current, previous = replication_id(), redis.call('HGET', state, 'primary')
  if not current or current == previous then return false end
  begin_writing()
  redis.call('HSET', state, 'primary', current)
  return previous ~= false
end
-- Tell all processes to read these keys now. They also poll, so the notice may be lost.
local function announce_change()
  local names, tag = string.match(prefix, '^(.*):{(.-)}:$')
  redis.call('PUBLISH', names .. ':changes', tag)
end
