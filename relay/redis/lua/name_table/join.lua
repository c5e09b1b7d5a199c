write('SADD', processes, process); write('HSET', names, marker, 1)
