return redis.call('HGET', state, 'full')
