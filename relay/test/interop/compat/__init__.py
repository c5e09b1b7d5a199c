"""Clients of due, Teleport, Cable, Fabrica, Janus and Majula that know their protocols and nothing of relay's dialects.

They were written from the descriptions of the protocols, without a look at ``relay.dialects``; keep it so, or they
will share its mistakes.

===============================  ======================================================================================
``pipes``                        TCP, TLS, WebSocket, UDP, KCP, smux and QUIC under a client
``due``, ``teleport`` …          the clients
``stage``                        what a scenario is given, and the rows of the table
``fields``                       numbers, varints and protobuf for them
``plugin``                       the handlers in the node
``with_due``, ``with_cable`` …   the listeners and scenarios of each
``table``                        one node with all listeners, and the run: ``python -m relay.test.interop five``
===============================  ======================================================================================
"""
