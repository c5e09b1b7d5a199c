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
