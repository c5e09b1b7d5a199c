local log = prefix .. 'log'
local head = get_number('head')
local function append(data, floor)
  local previous = head
  head = math.max(head + 1, floor + 1, microseconds())
  redis.call('XADD', log, text(head) .. '-0', 'previous', text(previous), 'data', data)
  redis.call('HSET', state, 'head', text(head))
  if previous == 0 and data ~= '' then redis.call('HSET', state, 'unmarked_start', text(head)) end
  return head
end
local function mark_failover(applied)
  -- After an erasure, a process that has just started can begin a new log without knowing of the old one.
  local has_seen_earlier_log = applied > 0 and applied < get_number('unmarked_start')
  if has_new_primary() or applied > head or has_seen_earlier_log then
    begin_writing()
    redis.call('HDEL', state, 'unmarked_start')
    append('', applied)
    announce_change()
  end
end
