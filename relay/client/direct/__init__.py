"""Peer-to-peer conversations between two clients.

The node relays a conversation until a direct network path opens. See ``docs/guides/peer-to-peer.md``.

    manager ─▶ conversation ─▶ path_selection ─┬─▶ relayed_path   through the node
                                               ├─▶ hole_punch     to a Python client
                                               └─▶ webrtc         to a browser

- ``manager``: invitations, and routing of the node's notifications to conversations.
- ``services``: reaches the client that offers a forwarded port or receives files.
- ``conversation``: ``Direct``, the object that applications use.
- ``sequencing``: exactly-once, in-order delivery across path changes.
- ``path_selection``: chooses the path and schedules attempts; ``interfaces`` defines a path.
- ``kcp_link``, ``sockets``, ``signaling``, ``timers``: support for hole punching.
- ``_turn_selection``: chooses a TURN URL that is reachable from this network.
- ``_rejoin``: restores a conversation after either client has lost its session.
- ``nat_report``: NAT diagnostics for users.
"""
