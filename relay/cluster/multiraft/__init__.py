"""Many Raft groups on one node: one clock, one log, one set of links.

    propose ─▶ requests ─▶ replica ─▶ turn ─┬─▶ log_queue ─▶ the write-ahead log
                  ▲           ▲             └─▶ outbound ──▶ links
                  │        inbound ◀──────────────────────── links
                  └─ applier: committed entries to the state machine

groups, group               all groups of a node; what the users of one group hold
group_start, group_options  how a group starts from its log and snapshots; its timing and limits
replica, requests, applier  one group driven: the algorithm, its proposals and reads, their results
turn, log_queue, outbound   the work of all groups, joined at the end of a turn; ``inbound`` takes it apart
snapshot_taking, …          state taken, sent and received whole; ``group_snapshots``: those of one group
campaigns, spread           leaders that are gone; which node leads
counters, ports             what is counted; what groups need of the log and the snapshots
"""
