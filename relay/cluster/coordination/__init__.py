"""The key-value client, elections, shared tables and the ``$raft`` procedures.

service                     sets all of this up on one node; start here
procedures                  the ``$raft`` procedures for clients
kv_client                   writes, linearizable reads and watches
cluster_epoch               lets a watch notice that the cluster was founded again
lease_clock                 the leader's clock for expiring leases
majority_check              tells watches that their node is cut off
shared_tables, key_quota    relay's own replicated tables, and the division of space with the application
key_group, raft_key_groups  one key group in one process, and the Raft groups behind them
candidacy                   the state of one candidate, in either kind of election
raft_elections              elections with leases and fencing tokens
heartbeat_elections         best-effort elections without a log
"""
