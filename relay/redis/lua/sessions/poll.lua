for position = 2, #ARGV - 1 do redis.call('SREM', lost_key(caller), ARGV[position]) end
return {last_write(), redis.call('SRANDMEMBER', lost_key(caller), 1000), redis.call('HKEYS', holders)}
