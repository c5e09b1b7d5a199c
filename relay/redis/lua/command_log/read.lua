mark_failover(tonumber(ARGV[1]))
return {head, get_number('snapshot'), redis.call('XRANGE', log, ARGV[1] .. '-1', '+', 'COUNT', 128)}
