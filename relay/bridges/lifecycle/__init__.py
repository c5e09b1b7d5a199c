"""Ensures that each webhook event such as ``joined`` is followed by its counterpart, even if its node is lost.

A broker's sink with ``events`` counts as a webhook here.

An event is *open* until its counterpart has been sent. Open events are copied to other nodes, and one of them
regularly closes those whose subjects are gone. A counterpart's ID is derived from that of the open event, so receivers
recognize it as a duplicate if two nodes send it.

    tracker       pairs events, and sends the missing counterparts
    table         holds the open events, in memory and in the store
    replication   copies them to the other nodes

Invariant:
    While any node or store has an open event, it gets its counterpart after its subject is gone. An audit closes it
    only if all known processes have twice denied having the subject.

State:
    - The processes with the clients own the truth about a subject. The table records only what receivers were told.
    - The node that opens an event stores it. Copies go to all nodes with webhooks, or where names are looked up, to the
      subject's two keepers. They store their copies when a process is lost.
    - Each node remembers the IDs of recently closed events. It stores those that its audits have closed.

When a node pauses or returns:
    - Audits wait until the node has expired, and then close the events of its clients, who may still be connected.
    - A cluster's node closes the events from its own store only while it reaches a majority.
    - When it returns, the tables are exchanged. An event that one side has closed and the other still has open is
      *disputed*, and is announced again under a new ID if its subject is present.
    - On Redis, audits also wait while a process in the roster is unreachable. A node that is cut off keeps its last
      roster, so it closes nothing, and neither does any node during an outage.
    - A node keeps the events of its own sessions, so those are always disputed. Its users and channels are announced
      again when it restores them in the table of names (``relay.internode.lookups``).
"""
