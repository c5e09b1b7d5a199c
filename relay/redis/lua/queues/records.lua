-- Return a stored table, or nil if it cannot be decoded or lacks a number in one of `fields`. An error would end the
-- script halfway through a batch that other queues share.
local function decode_record(packed, fields)
  local is_decoded, record = pcall(cmsgpack.unpack, packed)
  if not is_decoded or type(record) ~= 'table' then return nil end
  for _, field in ipairs(fields) do
    if type(record[field]) ~= 'number' then return nil end
  end
  return record
end
local SUMMARY_NUMBERS = {'last', 'waiting', 'dead', 'paused', 'keys_until'}
