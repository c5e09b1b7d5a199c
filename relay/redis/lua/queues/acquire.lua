local token, previous_token, confirmed, should_exist = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4] == '1'
begin_writing()
local owner = redis.call('HGET', state, 'owner')
local has_lost_writes = (should_exist and not owner) or (owner == previous_token and get_number('sequence') < confirmed)
-- A consumer may still hold a message that Redis has lost. If its number were reused, the consumer's acknowledgement
-- would delete a different message. No queue takes a million messages a second, so the time is above all used numbers.
if has_new_primary() or has_lost_writes then
  redis.call('HSET', state, 'skip_to', text(math.max(microseconds(), get_number('skip_to'))))
end
redis.call('HSET', state, 'owner', token, 'sequence', 0)
