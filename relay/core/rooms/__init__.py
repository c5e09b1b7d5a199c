"""Rooms (``relay.rooms``): each lives on one node, and sessions of all nodes are in it.

::

    the node of a session            the node that matches for a class          the node of a room
    gateway ── Match ──────────────▶ matching ── Find, to all; then Enter ────▶ host ─▶ stage ─▶ the application's Room
            ── inputs, away, back, Ask, Leave ────────────────────────────────▶           └▶ pictures
            ◀─ pictures, events, left; a beat each second ─────────────────────

``nodes`` carries these ``records``, also within one node. A gateway learns where a room is from what comes from there,
and a room finds a session by its id: so either may move without a word to the other.
"""
