"""The client libraries. The Python client is one state machine without I/O, with a thin layer for each event loop.

==========================  ====================================================================
tx, aio                     the client for Twisted and for asyncio; applications import these
api, queues, rooms, events  the methods that applications call and the objects that they receive
options                     the client's identity and limits
protocol                    the state machine: handshake, resume, subscriptions, calls, queues
driver, callbacks, runtime  connect the state machine to an event loop
transports                  framing and adapters for each transport
direct, files, tunnels      peer-to-peer connections, file transfers and tunnels
browser                     the JavaScript client, which a node serves as ``/relay.js``
==========================  ====================================================================
"""
