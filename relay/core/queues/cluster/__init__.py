"""Queues in a cluster, where each queue has one leader node.

proxy       forwards the queue requests of local sessions to the leader
requests    tracks forwarded requests and retries them
put_order   keeps enqueued messages in order across leader changes
leader      serves the queues that this node leads to sessions on all nodes
failover    takes over and hands over queues when leadership changes
claims      restores the leases that consumers held under the previous leader
"""
