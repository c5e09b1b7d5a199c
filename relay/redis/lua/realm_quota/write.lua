if redis.call('HGET', state, 'full') == ARGV[1] then return end
begin_writing()
redis.call('HSET', state, 'full', ARGV[1])
announce_change()
