local name, paused, queues_max = ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])
if paused == 0 and not find_queue(name) then return STORED end
local queue = find_queue(name) or create_queue(name, queues_max)
if not queue then return TOO_MANY_QUEUES end
queue.paused = paused
save_queues()
return STORED
