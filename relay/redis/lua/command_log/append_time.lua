-- Append a time command, unless the log has another after `seen`, the proposer's latest entry. Return its index, or 0.
local UNSEEN_MAX = 1000
local seen, command, time_prefix = ARGV[1], ARGV[2], ARGV[3]
if begin_writing() then return false end
mark_failover(tonumber(seen))
for _, entry in ipairs(redis.call('XRANGE', log, seen .. '-1', '+', 'COUNT', UNSEEN_MAX)) do
  local previous, data = entry[2][2], entry[2][4]
  if previous ~= seen or data == '' or string.sub(data, 1, #time_prefix) == time_prefix then return 0 end
  seen = string.match(entry[1], '^%d+')
end
if tonumber(seen) ~= head then return 0 end
append(command, 0)
announce_change()
return head
