if begin_writing() then return false end
local applied, indexes = tonumber(ARGV[1]), {}
mark_failover(applied)
for position = 2, #ARGV - 1 do indexes[position - 1] = append(ARGV[position], applied) end
announce_change()
return indexes
