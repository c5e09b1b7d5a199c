"""Conversations between two clients that leave the node's way when the network has a direct one (``docs/nat.md``).

    conversations ─▶ conversation ─▶ counted ─▶ paths ─┬─▶ by_node ─▶ the session
                                                       ├─▶ punched ─▶ sockets, link       to a client in Python
                                                       └─▶ webrtc                         to a browser

==============  ========================================================================================================
conversations   those of one client: calls, rings, and what the node says of them
conversation    ``Direct``, what an application holds: push, pull, room
counted         frames numbered above the paths, in two forms; without I/O
paths           which way is used, and when the next attempt begins
by_node         lines in batches through the node
punched         one attempt with ``relay.nat.ice``; ``link``: the sealed, reliable stream over what it found
==============  ========================================================================================================
"""
