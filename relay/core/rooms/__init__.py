"""The runtime for game rooms (``relay.rooms``). Each room runs on one node, and sessions on any node can join it.

::

    the session's node         the room class's matchmaking node             the room's node
    gateway ── MatchRequest ─▶ matchmaking ── FindRequest, JoinRequest ────▶ host ─▶ runner ─▶ the application's Room
            ── inputs, away, back, MemberCall, LeaveRequest ───────────────▶          └▶ snapshots
            ◀─ state snapshots, events, left; a heartbeat every second ─────

``gateway`` connects a node's sessions to rooms, ``matchmaking`` chooses a room, ``host`` holds a node's rooms, and
``runner`` runs one of them. ``search`` asks the nodes for their rooms. ``snapshots`` uses ``states`` and
``state_tables`` to copy a room's state, and ``state_deltas`` to compare the copies.

The module ``messages`` defines the messages in the diagram, and ``transport`` carries them, even within one node. A
gateway learns a room's location from the messages it receives, and a room finds a session by its ID. Rooms and sessions
can therefore migrate without notifying each other. ``manager`` assembles the components, ``room_types`` validates the
application's classes, and ``migration`` serializes rooms, with ``hidden_state`` and ``private_attributes`` for what
players do not see. ``checks``, ``differences`` and ``mentions`` find what a migration would lose. ``settings`` reads a
room's settings, and ``reservations`` holds seats during an asynchronous ``admit``. ``problems`` reports failed saves
and restorations.
``checkpoints`` lets a room outlive its process, and ``hang_watch`` names such a room if it hangs.
``returning_users`` gives back a seat without its key, and ``seat_count`` counts the rooms of a session.
``endings`` keeps the results of matches for members who were away.
``request_types`` checks the requests of members against their annotations.
``backend_requests`` calls and closes rooms for a back end, and ``backend_methods`` finds the methods that it may call.
"""
