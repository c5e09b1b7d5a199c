if redis.call('HEXISTS', state, 'epoch') == 0 then
  begin_writing()
  redis.call('HSET', state, 'epoch', text(microseconds()))
end
return redis.call('HGET', state, 'epoch')
