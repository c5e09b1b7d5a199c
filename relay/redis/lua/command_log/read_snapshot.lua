return {get_number('snapshot'), redis.call('GET', prefix .. 'snapshot')}
