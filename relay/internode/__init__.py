"""Routes clients' publications, pushes, calls and queries between processes.

It serves a cluster, a mesh, a bus, Redis and a node's workers alike. Here, *node* means any of those processes.

::

    core ── Peers ─▶ ``outbound`` ─▶ ``batcher`` ─▶ links ─▶ ``inbound`` ── ILocalNode ─▶ another node's core

The *core* is the part of a node that serves its own clients. A node's *interest* is the set of channels, users,
procedures and sessions for which it wants messages. A *push* is a one-way direct message.

Invariant:
    Once a client's subscription, registration or login is confirmed, every linked node routes to it. A registration or
    login waits only ``ack_wait_s`` for a slow node, whose senders then get an error. Messages from one node to another
    arrive in order and at most once. Sending to a node that has no receiver is harmless.

State:
    - Each node is the only writer of its own interest (``interest``), which has a version and lives in memory.
    - ``directory`` and ``remote_presence`` are copies of the peers' state. They may lag, and can always be fetched
      again.
    - The sender owns each pending query and call. Bits in node masks are local too: nodes number their peers
      differently.

When a node pauses or returns:
    - Its peers stop sending to it when it is lost (``peers``). Pending calls fail, and counts report it as unsure.
      Plain messages are not kept for it, and its subscribers are told of the gap when it returns.
    - Its users and members stay visible for ``forget_s``, and are then reported as gone.
    - When it returns, both sides exchange their interest and fetch the watched member lists again. Meanwhile, each side
      may have accepted the same device or exclusive provider; ``MessageExchange.peer_ready`` keeps one.

======================  ================================================================================================
``exchange``            Creates the components below and connects them.
``outbound``            Sends the messages of local clients to other nodes.
``inbound``             Handles the records that other nodes send.
``remote_calls``        Carries RPC calls and their replies between nodes.
``provider_selection``  Chooses the node that serves a call.
``queries``             Collects the answers to a query that was sent to several nodes.
``peer_rpc``            Carries requests that come from relay's own processes rather than from clients.
``queue_transport``     Carries requests to a queue's leader, and the leader's answers.
``interest``            Records this node's interest.
``interest_announcer``  Sends this node's interest to its peers, and waits for their acknowledgements.
``directory``           Records the interest of the peers. This is the routing table.
``lookups``             Looks users and channels up in a shared table, instead of announcing them.
``sharded_dict``        Provides a mapping that can grow large without long pauses.
``remote_presence``     Caches the remote members of channels whose presence is watched on this node.
``presence_resync``     Fetches those members again if events may have been missed.
``device_claims``       Limits each device to one session across all nodes.
``peers``               Tracks the peer nodes and their links, and detects when a peer is lost.
``reachability``        Tells whether messages reach all nodes, and when this node may have missed some.
``worker_transport``    Lets the worker processes of all nodes reach each other over the links between nodes.
``remote_history``      Lets processes use a channel history that another process hosts.
``history_fanout``      Forwards newly stored publications from the hosting process to the other workers.
``multihop``            Routes through other nodes, by the cheapest path, if there is no direct link.
``startup_sync``        Makes a starting node wait for its peers before it serves clients.
``batcher``             Combines the records for each peer into one frame per reactor iteration.
``backpressure``        Pauses senders or drops events when a peer is slow.
``uncounted``           Acknowledges the messages whose senders need no counts, and limits how far they get ahead.
``codec``               Defines the wire format.
======================  ================================================================================================

Calls, queries, internal requests and queue requests are all tracked in a ``relay.util.request_table.RequestTable``.
"""
