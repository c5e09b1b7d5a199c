local queues_max, skip_to = tonumber(ARGV[3]), get_number('skip_to')
local KEY_NUMBERS = {1, 3}
local function put(body, name, size, now, due, expires, key, key_until, digest, bytes_max, is_realm_full, needs_room)
  local key_field = #name .. ' ' .. name .. key
  local packed = key ~= '' and redis.call('HGET', keys, key_field)
  local original = packed and decode_record(packed, KEY_NUMBERS)
  if packed and not original then mark_damaged(name) end
  if original then
    local number, original_digest, original_until = unpack(original)
    if original_until > now then
      local differs = digest ~= '0' and original_digest ~= '0' and digest ~= original_digest
      return differs and CONFLICT or DUPLICATE, number
    end
  end

  if is_full and needs_room then return REDIS_FULL, 0 end
  if is_realm_full and needs_room then return REALM_FULL, 0 end
  local queue = find_queue(name) or create_queue(name, queues_max)
  if not queue then return TOO_MANY_QUEUES, 0 end
  if bytes_max > 0 and queue.waiting + queue.dead + size > bytes_max then return QUEUE_FULL, 0 end

  queue.last = math.max(queue.last, skip_to) + 1
  queue.keys_until = math.max(queue.keys_until, now)
  local number = text(queue.last)
  add_message('waiting', name, number, {size, due, expires, 0, ''}, body)
  if expires > 0 then redis.call('ZADD', expiries, text(expires), number .. ' ' .. name) end
  if key ~= '' then
    remember_key(key_field, queue.last, digest, key_until)
    queue.keys_until = math.max(queue.keys_until, key_until)
  end
  return STORED, queue.last
end

local results = {}
for index, row in ipairs(cmsgpack.unpack(ARGV[4])) do results[index] = {put(ARGV[4 + index], unpack(row))} end
save_queues()
return cmsgpack.pack(results)
