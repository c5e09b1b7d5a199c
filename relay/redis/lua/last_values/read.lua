return redis.call('HGET', values, ARGV[1])
