local names, processes, process = KEYS[1], KEYS[1] .. ':processes', ARGV[1]
local held, marker = names .. ':' .. process, '!' .. process
-- After a deletion, a script may write even if Redis is full. Consumers must be able to log in and free memory.
local function write(...)
  if type(redis.pcall(...)) ~= 'number' then
    redis.call('DEL', KEYS[2])
    redis.call(...)
  end
end
-- Replace the process's entry among the name's `previous` entries, and return the process's previous flags.
-- Any further arguments are fields and values to set.
local function put(name, previous, flags, ...)
  local entries, old_flags = previous, 0
  for at = 1, #previous, #process + 1 do
    if previous:sub(at, at + #process - 1) == process then
      old_flags = previous:byte(at + #process)
      entries = previous:sub(1, at - 1) .. previous:sub(at + #process + 1)
    end
  end
  if flags > 0 then entries = entries .. process .. string.char(flags) end
  if flags == 0 then redis.call('SREM', held, name) elseif old_flags == 0 then write('SADD', held, name) end
  if entries == '' then redis.call('HDEL', names, name) else write('HSET', names, name, entries, ...) end
  if entries == '' and ... then write('HSET', names, ...) end
  return old_flags
end
