-- Return the start of the server's replication ID, or nil, and whether the server is known not to have been promoted.
-- Some managed services do not let scripts call INFO, so the caller supplies the ID that it has last seen.
local function replication_id()
  local info = redis.pcall('INFO', 'replication')
  if type(info) ~= 'string' then info = '' end
  if string.find(info, 'role:slave', 1, true) then error({err = 'READONLY the server is a replica'}) end
  local id = string.match(info, 'master_replid:(%x%x%x%x%x%x%x%x)') or string.match(ARGV[#ARGV], '.+')
  return id, string.find(info, 'master_replid2:0000000000000000', 1, true) ~= nil
end
