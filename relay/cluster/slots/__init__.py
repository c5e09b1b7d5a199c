"""Durable histories and queues that all nodes of a cluster share: in slots, each of which belongs to a Raft group.

    core ── IHistory ─▶ ``history`` ─▶ ``line`` ─▶ the group's leader ─▶ log of a majority
                                                                         │ on every node
    subscribers ◀── events ── ``machine`` ◀── the store that shows it ◀──┘

================  ======================================================================================================
``slots``         which group has which channel, and the groups' start
``members``       the groups have the members of the first one
``keys``          how long idempotency keys last
``room``          a full disk holds nobody up; idle groups do not keep the log of others
``machine``       entries into the store, events out of it
``line``          commands of this node: each is done once, and in their order
``history``       publications in, pages out; ``pieces``: a command for each group
``memory``        histories in memory, asked for; ``memory_leader``: had and handed on; ``memory_node``: joined
``last_values``   last values of channels without history
``sessions``      what is new about stored sessions and wills; ``orphans``: those of a node that is gone
``queues``        the same of messages that wait; ``leading``: which queues run here
``nodes``         requests for queues that another node leads
================  ======================================================================================================
"""
