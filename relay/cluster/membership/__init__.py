"""Peer discovery, join tokens and non-voting members.

discovery         finds addresses through DNS and multicast
survey            tracks which node is at each address
peer_finder       creates and removes the links to discovered nodes
founding, roster  found or join a cluster, and tell it from others with the same name
dynamic_members   non-voting members, which join and leave by themselves
join_tokens       let such a member join without the cluster's secret
member_changes    an operator's commands to add, promote and remove a node
removed_nodes     stops dialling former members
"""
