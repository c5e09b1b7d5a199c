local index, previous = ARGV[1], get_number('snapshot')
if tonumber(index) <= previous or #redis.call('XRANGE', log, index, index) == 0 then return end
begin_writing()
redis.call('SET', prefix .. 'snapshot', ARGV[2])
redis.call('HSET', state, 'snapshot', index)
-- Keep the entries since the previous snapshot, so that a process that lags a little needs no snapshot.
redis.call('XTRIM', log, 'MINID', text(previous))
