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
