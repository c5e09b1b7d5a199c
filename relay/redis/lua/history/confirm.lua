-- Return the channel's epoch. WAIT covers the entries so far only if this connection has written after them.
local state, run = load(ARGV[1]), lineage(ARGV[2])
-- Deleting first lets the script write even if Redis is full.
redis.call('HDEL', deletions, 'confirming')
redis.call('HSET', deletions, 'confirming', 1)
return (state and state.e or '') .. '.' .. run
