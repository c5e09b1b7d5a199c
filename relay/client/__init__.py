"""The clients. That in Python is one core without I/O, and a thin shell for each event loop.

    tx, aio ─▶ api, api_channels, queues ─▶ core ─▶ link ─▶ outbound ─▶ the server
       └────▶ driver ◀── effects ───────────┘

====================================  ==================================================================================
tx, aio                               the client on Twisted and on asyncio; what applications import
api, api_channels, queues, events     what an application calls and gets, the same on both
taking, consumption, handling         messages that are iterated over or handled; ``answering``: others' questions
options, credentials                  who the client is, its limits, its tokens
core, effects                         the machine without I/O, and what it asks of its shell
link, ledger, outbound, silence       one session: handshake, heartbeats, resume, acknowledgements; ``deadlines``
interests, inbox, requests, calls     subscriptions, messages, questions to the server, questions of others
consumers, holdings                   queues, what was taken from them, and its leases
positions, unhandled, fills           history: what was handled, and how the rest is fetched
plan, race                            where to connect next, and several ways tried together
driver, callbacks, runtime, line      from the core to an event loop and its connections
framing, stream, secure, datagrams    bytes of each transport; ``udp``, ``kcp`` and ``quic`` over datagrams
api_direct, direct                    conversations with another client, and their direct paths
browser                               the browser's modules, in JavaScript; a node serves them as ``/relay.js``
====================================  ==================================================================================
"""
