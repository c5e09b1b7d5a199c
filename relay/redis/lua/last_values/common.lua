local values, index, expiries = prefix .. 'values', prefix .. 'index', prefix .. 'expiries'
local function size_of(name)
  local length = redis.call('HSTRLEN', values, name)
  return length > 0 and #name + length or 0
end
local function delete(name)
  redis.call('HINCRBY', state, 'bytes', text(0 - size_of(name)))
  redis.call('HDEL', values, name)
  redis.call('ZREM', index, name)
  redis.call('ZREM', expiries, name)
end
