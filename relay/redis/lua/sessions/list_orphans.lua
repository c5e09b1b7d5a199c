local numbers = redis.call('SRANDMEMBER', held_key(ARGV[2]), ARGV[3])
if #numbers == 0 then redis.call('HDEL', holders, ARGV[2]) end
return numbers
