return redis.call('HMGET', state, 'full', 'largest')
