return redis.call('SSCAN', KEYS[1] .. ':' .. ARGV[1], ARGV[2], 'COUNT', ARGV[3])
