local name, key_until = ARGV[3], tonumber(ARGV[4])
for _, row in ipairs(cmsgpack.unpack(ARGV[5])) do
  local key, number, digest = unpack(row)
  remember_key(#name .. ' ' .. name .. key, number, digest, key_until)
end
