"""Clustering: links between nodes, membership and Raft replication.

service        starts and stops the cluster on this node
identity       the persistent identity of a data directory
clock          the cluster's time, which one wrong clock cannot disturb
feature_level  keeps new kinds of replicated data away from nodes that cannot apply them
mesh           nodes that discover each other and exchange messages, without Raft
links          encrypted TCP connections between nodes, and their frames
membership     peer discovery, join tokens and non-voting members
raft           the Raft algorithm, without I/O or a clock
multiraft      runs many Raft groups on one clock, one log and one set of links
coordination   runs the keys on Raft groups
slots          shards that replicate histories, queues, last values and sessions
"""
