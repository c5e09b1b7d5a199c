"""Session migration: moves a session to another node when its client reconnects there or its node stops.

::

    client ── hello, resume ─▶ new node ── take ──▶ old node: sends the session's state, keeps buffering
                                 │ registers the session with the cluster, and starts buffering too
                                 │ mark ─▶ every other node ── marked ─▶ both nodes
                                 │◀── buffered messages, counters ── old node, once all nodes have marked
                                 ▼
                               welcome: resumed, followed by the frames that the client missed

During a migration, every other node sends the session's messages to both the old node and the new node. To divide the
messages between the two, the new node sends a ``mark`` request to each sending node. The sending node then inserts a
*marker* (``marked``) into the stream of messages that it sends to both nodes. The old node keeps the messages that
precede the marker, and the new node keeps those that follow it. This ensures that no message is lost or duplicated.
Calls that were in flight continue to pass through the old node until they finish.

    manager         handles migration requests from clients and other nodes
    lookup          finds the session that a client wants to resume
    locations       announces migrated sessions where they are otherwise looked up
    outgoing        the old node's side of a migration
    incoming        the new node's side
    markers         decides which of the two sides keeps a message
    pacing          limits concurrent migrations
    handover        migrates all sessions at shutdown
    barrier         preserves the order of a session's messages across a migration
    fences          drops what a stalled link delivers after a migration
    positions       continues a migrated session's history subscriptions without gaps or duplicates
    pending_calls   calls that are still forwarded through the old node
    presence        sends the presence changes that a session missed during its migration
    pattern_presence  does the same for the watchers of patterns
    tables          adds and removes a migrating session without notifying watchers
    messages        the takeover request and its replies

Invariant:
    At most one of the two nodes serves the session's client, and each message is kept by exactly one of them. If a
    third node sends no marker in time, its messages may be lost, but ``fences`` keeps them from being repeated or
    reordered.

State:
    - The old node owns the session until it sends the final state (``OutgoingMigration.departed``). Until then, the new
      node's copy only buffers, and can be discarded.
    - The new node owns it once it has that state and the whole buffer. In between, neither node can resume it.
    - The old node keeps the calls in flight, and any stored copy until the session has arrived.

When a node pauses or returns:
    - If the new node is lost before the departure, the old one keeps the session, with the messages that it had set
      aside, unless they overflow its resume buffer.
    - If either node is lost between departure and arrival, the session is lost, unless it is replicated
      (``relay.core.sessions.stored.replication``).
    - If the old node is slow, the client is asked to try again, and in the end gets a new session.
    - A returning node may act on outdated hellos and requests. ``lookup`` explains how they are recognized.
"""
