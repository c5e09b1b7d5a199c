"""Runs many Raft groups on one node.

The groups share one clock, one write-ahead log and one set of connections ("links") to the other nodes.

    propose ─▶ requests ─▶ replica ─▶ batching ─┬─▶ log_queue ─▶ the write-ahead log
                  ▲           ▲                 └─▶ outbound ──▶ links
                  │        inbound ◀──────────────────────────── links
                  └─ applier: committed entries to the state machine

    manager, group                  all groups of a node; the public API of one group
    startup, options                recovery from the log and snapshots; timing and limits
    replica, requests               drives one group's Raft core; tracks its pending proposals and reads
    applier, apply_throttle         applies committed entries, no faster than the disk can write them
    batching, log_queue, outbound   combine the I/O of all groups at the end of each reactor iteration
    pacing                          spaces out the rounds of a busy node, so that commands share them
    inbound                         dispatches received frames to their groups
    snapshots                       takes, sends and receives snapshots
    fast_failover, leader_balancer  replaces dead leaders quickly; spreads leadership over the nodes
    colocation                      agrees to keep all leaders on one node instead
    counters, interfaces            statistics; the storage interfaces that groups depend on
"""
