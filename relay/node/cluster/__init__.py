"""Services that make the node part of a cluster or a mesh. Start with ``deployment`` or ``mesh``.

deployment, workers            wire the processes of a node in a Raft cluster
service, builder               the cluster service, and its log, snapshots and threads
mesh                           nodes that route messages without shared storage
discovery                      finds other nodes
version_check                  looks for nodes of an incompatible release before this one starts
slot_stores                    replicated messages and sessions
backup, recovery, data_import  download the data, found a cluster anew, and load data into it
health, status, metrics        what operators see
"""
