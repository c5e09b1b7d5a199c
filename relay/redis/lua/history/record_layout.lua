local stored = redis.call('HGET', state, 'layout')
if stored then return stored end
begin_writing()
redis.call('HSET', state, 'layout', ARGV[1])
return ARGV[1]
