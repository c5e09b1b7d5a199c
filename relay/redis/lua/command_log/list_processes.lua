-- Add this process to those that have a key group, remove the dead ones, and return them all as a flat list of pairs.
local processes = prefix .. 'processes'
local holder, node = ARGV[1], ARGV[2]
local last_dead = #ARGV - 1
if last_dead >= 3 or redis.call('HEXISTS', processes, holder) == 0 then
  begin_writing()
  redis.call('HSET', processes, holder, node)
  for position = 3, last_dead do redis.call('HDEL', processes, ARGV[position]) end
end
return redis.call('HGETALL', processes)
