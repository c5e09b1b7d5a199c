local index = prefix .. 'outboxes'
local function events_key(name) return prefix .. 'events:' .. name end
