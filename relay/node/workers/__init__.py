"""The processes of one node: worker 0, which is the node, and its children.

::

    Node ─ Crew ── line: configuration, sockets, drain ──▶ process ─ the same capabilities
             │                                                │
             └─ Links ◀══ messages of clients, as between nodes ══▶ Links

==============  ====================================================================================================
``place``       which of the processes this is, and how many there are
``crew``        worker 0 starts the others, and starts them again
``process``     what such a process does: ``python -m relay.node.workers.main``
``line``        what the two say to each other beside clients' messages
``sockets``     the listening sockets of all, held by worker 0
``links``       every worker is linked to every other by a Unix socket: ``relay.cluster.routing`` runs over that
``pages``       HTTP connections to any worker are served by worker 0
``datagrams``   those that came to a worker which does not have their connection
``keeping``     histories, queues, last values: worker 0 has them for all
``stores``      its stores, as the others use them
``cluster``     where the node is one of a cluster; ``procedures``: those of its keys
``tables``      memberships and revoked tokens, which all have
==============  ====================================================================================================
"""
