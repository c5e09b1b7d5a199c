local now, idle, errors = tonumber(ARGV[2]), tonumber(ARGV[3]), {}
local function sweep(name, slot)
  redis.call('HDEL', name, 'd')
  local state = find(name, now, idle, slot)
  if not state then return delete_keys(name) end
  if state.count == 0 then redis.call('DEL', state.stream) end
  schedule_sweep(state, idle)
end

for _, channel in ipairs(cmsgpack.unpack(ARGV[1])) do
  local name, slot = unpack(channel)
  if trim_budget > 0 then
    -- Deleting first lets the script write even if Redis is full.
    redis.call('ZREM', due_channels, name)
    local has_succeeded, result = pcall(sweep, name, slot)
    if not has_succeeded then errors[#errors + 1] = result.err or result end
  else
    -- A channel that is already due keeps its place, ahead of the one that used up the budget.
    redis.call('ZADD', due_channels, 'LT', text(now), name)
  end
end
return {trim_budget > 0 and 0 or 1, errors}
