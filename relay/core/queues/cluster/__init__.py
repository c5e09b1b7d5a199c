"""Queues in a cluster, where each queue has one leader node.

proxy       forwards the queue requests of local sessions to the leader
requests    tracks forwarded requests and retries them
put_order   keeps enqueued messages in order across leader changes
leader      serves the queues that this node leads to sessions on all nodes
remote_session
            stands in for those sessions
failover    takes over and hands over queues when leadership changes
claims      restores the leases that consumers held under the previous leader
freshness   stops a leader from delivering once it may have been replaced
holders     asks the consumers' nodes whether a job is running, before it is cancelled

Invariant:
    A message is confirmed only once it is stored, and is then delivered at least once. Only a queue's leader changes
    it, and a consumer accepts deliveries from one leader at a time. Retries neither duplicate nor reorder a node's
    puts.

State:
    - The store owns the messages. ``IQueueRouting`` names the leader: the leader of a Raft group, the assignee of a
      Redis partition, or the first worker.
    - The leader owns the leases, in memory only.
    - A session's node checks its permissions, and owns its unanswered requests and the list of messages that it holds.
      A new leader rebuilds the leases from these lists.

When a node pauses or returns:
    - A lost leader is replaced. If it returns believing that it still leads, the store rejects its writes, and it
      delivers nothing without the store's confirmation. Consumers that have moved on ignore its deliveries.
    - A consumer's node discards the deliveries that reached it during its own pause.
    - If a consumer's node is lost, its messages are requeued after ``absence_s``. Two consumers may then work on one
      message.
    - On Redis, leadership follows the roster and not the links. A node that reaches Redis but not its peers keeps its
      queues, and their requests fail on the other nodes for as long as that lasts.
"""
