local queues_max, skip_to = tonumber(ARGV[3]), get_number('skip_to')
-- Return the number of the job that a schedule has already enqueued for this run, or for a later one.
local function find_run(name, key, due, now, expiring_key, horizon)
  local number, last_due = find_key(name, key, now)
  last_due = tonumber(last_due) or 0
  if tonumber(due) <= last_due and last_due <= horizon then return number end
  number = find_key(name, expiring_key, now)
  if number then remember_key(name, key, number, due, FOREVER) end
  return number
end

local function put(body, name, size, now, due, expires, key, key_until, digest, bytes_max, is_realm_full, needs_room,
    run, size_max)
  if run then
    key_until = FOREVER
    local number = find_run(name, key, digest, now, unpack(run))
    if number then return DUPLICATE, number end
  elseif key ~= '' then
    local number, original_digest = find_key(name, key, now)
    if number then
      local differs = digest ~= '0' and original_digest ~= '0' and digest ~= original_digest
      return differs and CONFLICT or DUPLICATE, number
    end
  end

  if is_full and needs_room then return REDIS_FULL, 0 end
  if is_realm_full and needs_room then return REALM_FULL, 0 end
  local queue = find_queue(name)
  if needs_room and (queue and queue.waiting + queue.dead or 0) > size_max then return NO_ROOM, 0 end
  queue = queue or create_queue(name, queues_max)
  if not queue then return TOO_MANY_QUEUES, 0 end
  if bytes_max > 0 and queue.waiting + queue.dead + size > bytes_max then return QUEUE_FULL, 0 end

  queue.last = math.max(queue.last, skip_to) + 1
  queue.keys_until = math.max(queue.keys_until, now)
  local number = text(queue.last)
  add_message('waiting', name, number, {size, due, expires, 0, ''}, body)
  if expires > 0 then redis.call('ZADD', expiries, text(expires), number .. ' ' .. name) end
  if key ~= '' then
    remember_key(name, key, queue.last, digest, key_until)
    queue.keys_until = math.max(queue.keys_until, key_until)
  end
  return STORED, queue.last
end

local results = {}
local is_accepted = false
-- A row begins with whether it needs the previous one to have been accepted.
for index, row in ipairs(cmsgpack.unpack(ARGV[4])) do
  results[index] = row[1] and not is_accepted and {SKIPPED, 0} or {put(ARGV[4 + index], unpack(row, 2))}
  is_accepted = results[index][1] == STORED or results[index][1] == DUPLICATE
end
save_queues()
return cmsgpack.pack(results)
