if has_new_primary() or get_number('generation') == 0 then
  begin_writing()
  redis.call('HSET', state, 'generation', text(microseconds()))
end
-- No node adopts the outbox of a webhook that is no longer configured, so delete it when all its events have expired.
for _, name in ipairs(redis.call('ZRANGEBYSCORE', index, '(0', ARGV[1], 'LIMIT', 0, 100)) do
  redis.call('UNLINK', events_key(name))
  redis.call('ZREM', index, name)
end
return {get_number('generation'), redis.call('ZRANGE', index, 0, -1)}
