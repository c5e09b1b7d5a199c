local now, idle, sizes = tonumber(ARGV[2]), tonumber(ARGV[3]), {}
for index, channel in ipairs(cmsgpack.unpack(ARGV[1])) do
  local name, slot = unpack(channel)
  local state = find(name, now, idle, slot)
  sizes[index] = state and {state.count, state.b} or {0, 0}
end
return sizes
