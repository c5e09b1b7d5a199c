local log = prefix .. 'log'
local head = get_number('head')
local function append(data, floor)
  if head == 0 and data ~= '' then append('', floor) end
  local previous = head
  head = math.max(head + 1, floor + 1, microseconds())
  redis.call('XADD', log, text(head) .. '-0', 'previous', text(previous), 'data', data)
  redis.call('HSET', state, 'head', text(head))
  return head
end
local function mark_failover(applied)
  if has_new_primary() or applied > head then
    begin_writing()
    append('', applied)
    announce_change()
  end
end
