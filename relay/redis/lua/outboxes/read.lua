return redis.call('ZRANGE', events_key(ARGV[1]), 0, ARGV[2] - 1, 'WITHSCORES')
