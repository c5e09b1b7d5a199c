"""The key-value store with its leases and elections, in every deployment.

One state machine (``kv``) applies the commands of a log. That log is a Raft group in a cluster, a stream in Redis, or a
file on a single node; this package does not know which.

kv                   the state machine, without I/O or a clock
replica              the default keys or a key group in one process; start here
procedures           the ``$raft`` procedures for clients
kv_client            writes, linearizable reads and watches
lease_clock          the leader's clock for expiring leases
majority_check       tells watches that their node is cut off
shared_tables        relay's own replicated tables
key_quota            the division of space between those tables and the application
candidacy            the state of one candidate, in either kind of election
raft_elections       elections with leases and fencing tokens
heartbeat_elections  best-effort elections without a log
"""
