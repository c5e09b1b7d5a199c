delete_channel(ARGV[1], ARGV[2])
