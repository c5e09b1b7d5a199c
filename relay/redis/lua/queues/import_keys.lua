local name, key_until = ARGV[3], tonumber(ARGV[4])
for _, row in ipairs(cmsgpack.unpack(ARGV[5])) do
  local key, number, digest, is_last_run = unpack(row)
  if is_last_run then
    local _, stored_due = find_key(name, key, 0)
    if tonumber(digest) > (tonumber(stored_due) or 0) then remember_key(name, key, number, digest, FOREVER) end
  else
    remember_key(name, key, number, digest, key_until)
  end
end
