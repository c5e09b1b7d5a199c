"""Keeps the rooms that have ``@checkpointed`` in the key-value store, so that they outlive their process.

    created ─▶ owned ── close ─▶ finished ── closed() returns ─▶ deleted
               │   ▲
      released,│   │claimed
    or deposed ▼   │
              orphaned

A *host* is one run of one process. It writes a heartbeat every second, and is *deposed* by whoever has seen none for
``SILENT_S``. The guarantees rest on four rules:

1. A room plays for less than ``SILENT_S`` after its host *sent* a write that showed it to be the owner. It has
   therefore paused before another host can claim it.
2. A room also pauses when its checkpoint is overdue, which limits what a crash can undo.
3. Writes are conditional on the owner, and numbered. A delayed one can never replace a later one.
4. Nobody learns of a seat, or of the end of a match, before that has been stored.

The store's own leases would not do for the first rule, because any client of the keys can revoke them.

A finished match leaves no record. A host that hangs while it creates a room, and wakes after another host has run the
match, may therefore create an empty room with the same name, which closes as ``abandoned``.

``requests`` defines what is stored, and ``relay.node.room_checkpoints`` stores it. ``store_client`` sends the requests.
``runner`` pauses a room, ``ownership`` saves and finishes it, ``keeper`` sends the heartbeats and recovers orphans, and
``lookups`` tells a room that is being recovered from one that is gone. ``crashes`` limits how often a room is
recovered, and ``set_aside`` has the rooms that are not resumed.
"""
