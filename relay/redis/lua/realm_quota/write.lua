local stored = redis.call('HMGET', state, 'full', 'largest')
if stored[1] == ARGV[1] and stored[2] == ARGV[2] then return end
begin_writing()
redis.call('HSET', state, 'full', ARGV[1], 'largest', ARGV[2])
announce_change()
