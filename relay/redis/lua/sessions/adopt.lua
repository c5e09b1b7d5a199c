begin_writing()
local previous_write, sessions = last_write(), {}
redis.call('HSET', holders, caller, ARGV[2])
for position = 4, #ARGV - 1 do
  local number = ARGV[position]
  local holder, owner, ends = unpack(redis.call('HMGET', session_key(number), 'holder', 'owner', 'ends'))
  redis.call('SREM', held_key(ARGV[3]), number)
  -- Two processes can race for a session. The second finds that the lost holder, ARGV[3], no longer has it.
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
