local number = redis.call('HGET', devices, ARGV[2])
-- If Redis has evicted the session, the device starts a new one.
if not (number and holder_of(number)) then return false end
return {number, holder_of(number), redis.call('HGET', session_key(number), 'owner')}
