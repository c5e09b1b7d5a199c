"""Routes clients' publications, pushes, calls and queries between nodes, on links separate from Raft's.

::

    core ── IRemoteNodes ─▶ ``outbound`` ─▶ ``batcher`` ─▶ links ─▶ ``inbound`` ── ILocalNode ─▶ another node's core

========================================  ==============================================================================
``exchange``                              assembles the parts
``outbound``, ``inbound``                 what local clients send to other nodes, and what other nodes send here
``fastpath``                              incoming plain messages, handled in compiled code
``remote_calls``, ``provider_selection``  RPC calls between nodes, and the choice of the node that serves one
``queries``                               queries to several nodes, and their answers
``internal_rpc``                          requests that workers and leaders make on their own behalf
``queue_transport``                       requests to a queue's leader, and its answers
``interest``, ``interest_announcer``      what other nodes must know about this one, and when they know it
``directory``, ``sharded_dict``           which node has what, in tables that grow in short steps
``remote_presence``, ``presence_resync``  remote members of watched channels, fetched again after a possible gap
``device_claims``                         keeps each device to one session across nodes
``peers``                                 peer nodes, their links and their loss
``worker_transport``                      lets the workers of all nodes reach each other over the nodes' links
``remote_history``, ``history_fanout``    a history that one process hosts for others, and notice of what it stores
``multihop``                              routes through other nodes, by the cheapest path, if there is no direct link
``startup_sync``                          a starting node serves clients only once it knows its peers
``batcher``, ``backpressure``, ``codec``  one frame per reactor iteration; slow peers; the wire format
========================================  ==============================================================================

Calls, queries, internal requests and queue requests are all tracked in a ``relay.util.request_table.RequestTable``.
"""
