"""Runs the keys (``relay.keys``) on Raft groups.

service          sets them up on one node; start here
raft_key_groups  the Raft groups behind the named key groups
cluster_epoch    lets a watch notice that the cluster was founded again
"""
