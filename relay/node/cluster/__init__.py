"""Services that make the node part of a cluster or a mesh. Start with ``deployment`` or ``mesh``.

deployment, workers            wire the processes of a node in a Raft cluster
service, builder               the cluster service, and its log, snapshots and threads
mesh                           nodes that route messages without shared storage
discovery, exchange            find other nodes, and connect the core to them
version_check                  looks for nodes of an incompatible release before this one starts
slot_stores, shared_tables     replicated messages and sessions, and cluster-wide tables
app_config                     the ``$config`` procedures
backup, recovery, data_import  download the data, found a cluster anew, and load data into it
health, status, metrics        what operators see
"""
