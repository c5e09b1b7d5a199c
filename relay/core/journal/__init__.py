"""The session journal, which carries MQTT's QoS 1 and 2 between nodes.

Links between nodes can lose messages, and a session has no node while it is being taken over. A publication that a
persistent session must receive is therefore first appended to its realm's *journal*, a hidden durable history::

    publish ─▶ journal ─┬─▶ read by each node ─▶ persistent sessions with a QoS 1 or 2 subscription
                        └─▶ a live copy, routed as usual ─▶ all other subscribers

If the channel has a history, the publication is added to it next, together with the ID of its entry. Whatever that
history delivers is then a live copy. Publishers on different nodes can have another order in the two.

A session's position in the journal is stored together with its messages, so any node can continue from there.

    entries     the stored format
    filters     the names and patterns whose publications go through the journal
    freshness   keeps a node with outdated filters from acknowledging publications
    publisher   appends publications, and delivers their live copies
    reader      delivers one realm's entries to this node's sessions
    feed        the interface of a store that selects a node's entries, for ``selective_reader``
    cursor      one session's position and subscriptions
    journal     creates these objects for a node

Invariant:
    A publication is acknowledged only after it is in the journal. A session gets it either from there or as a live
    copy, never both (``JournalCursor.covers``). It receives its entries in order, and a loss is reported to it if some
    are gone.

State:
    - The history store owns the entries and their order, and a shared table holds the filters.
    - A session's position belongs to the session, and is stored and migrated with it.
    - A reader's position is in its node's memory. Notifications of new entries only save it a read.

When a node pauses or returns:
    - Its readers poll, so they continue from their positions. A node that adopts its sessions continues from the stored
      ones. Live copies are not sent again.
    - If the store has lost its latest entries, the epoch changes, and positions move back to the last surviving entry.
      If Redis must confirm writes, only confirmed entries are delivered, so none that a session has can be lost.
    - A node that fails between the two writes has acknowledged nothing. The idempotency key of the retry is known to
      the journal, so only the history gets the publication again.
"""
