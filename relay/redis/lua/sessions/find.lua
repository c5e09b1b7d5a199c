local number = redis.call('HGET', devices, ARGV[2])
if not number then return false end
return {number, holder_of(number), redis.call('HGET', session_key(number), 'owner')}
