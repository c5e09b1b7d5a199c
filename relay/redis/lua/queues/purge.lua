local name, list = ARGV[3], ARGV[4]
local queue = find_queue(name)
if not queue then return 0 end
local count = redis.call('ZCARD', numbers_key(list, name))
redis.call('UNLINK', numbers_key(list, name), messages_key(list, name))
queue[list] = 0
save_queues()
return count
