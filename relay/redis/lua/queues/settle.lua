local RETRY, DEAD, REVIVED, REMOVED = 1, 2, 3, 4
local function settle(name, number, action, deliveries, due, reason)
  local list = (action == REVIVED or action == REMOVED) and 'dead' or 'waiting'
  local status = find_status(list, name, number)
  if not status then return 0 end
  if action == RETRY then
    status[DELIVERIES], status[DUE] = deliveries, due
    if reason ~= '' then status[REASON] = reason end
    redis.call('HSET', messages_key(list, name), number .. 's', cmsgpack.pack(status))
    return 1
  end

  local body = (action == DEAD or action == REVIVED) and redis.call('HGET', messages_key(list, name), number)
  if body and action == DEAD then
    status[DELIVERIES], status[REASON] = deliveries, reason
    add_message('dead', name, number, status, body)
  elseif body then
    add_message('waiting', name, number, {status[SIZE], due, 0, 0, ''}, body)
  end
  remove_message(list, name, number, status)
  return 1
end

local existed = {}
for index, row in ipairs(cmsgpack.unpack(ARGV[3])) do existed[index] = settle(unpack(row)) end
save_queues()
return existed
