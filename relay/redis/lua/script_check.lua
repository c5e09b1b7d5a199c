-- Use what some servers and managed services withhold from scripts: these libraries, an undeclared key and PUBSUB.
cmsgpack.pack(struct.pack('>I', 1))
redis.call('HGET', KEYS[1] .. 'undeclared', 'field')
if ARGV[1] == '1' then redis.call('PUBSUB', 'NUMSUB') end
