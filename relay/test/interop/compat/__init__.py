"""Independent clients for the due, Teleport, Cable, Fabrica, Janus and Majula protocols.

They were written from the protocol descriptions without reading ``relay.dialects``. Keep it that way, or they will
share its bugs.

- ``pipes``: the TCP, TLS, WebSocket, UDP, KCP, smux and QUIC transports.
- ``due``, ``teleport`` and so on: the clients.
- ``stage``: the context that a scenario receives, and the rows of the result table.
- ``fields``: encoding of numbers, varints and protobuf fields.
- ``plugin``: the handlers that run in the node.
- ``with_due``, ``with_cable`` and so on: each protocol's listeners and scenarios.
- ``table``: runs all scenarios against one node (``python -m relay.test.interop five``).
"""
