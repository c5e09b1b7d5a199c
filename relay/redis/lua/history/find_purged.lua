return redis.call('ZRANGEBYSCORE', key_prefix .. 'purged', ARGV[1], '+inf', 'WITHSCORES')
