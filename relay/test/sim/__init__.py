"""A deterministic simulator that runs a cluster's production code with a simulated network, disks, clocks and clients.

::

    faults ─┬─▶ network  (links: delay, loss, duplication, reordering, partitions, resets)  ─┐
            ├─▶ disk     (unsynced sectors lost or torn, flipped bits, failed fsync, full)  ─┤
            ├─▶ clock    (rates that differ, pauses)                                         ├─▶ node: Groups, core,
            └─▶ world    (crashes, erased directories, changes of membership)               ─┤   log, snapshots,
    clients ───▶ put, get, compare-and-swap through KeyValue, with unknown outcomes         ─┘   key-value state
                                                                                              │
    invariants ◀── after every event of a node; at the end equal states and a linearizable history

It uses no real time, threads or sockets, and all randomness comes from one seed. The same seed produces the same
events, which a hash verifies. ``python -m relay.test.sim`` runs seeds, replays one, or runs mutation tests.

- ``schedule``: the event queue and each node's clock.
- ``disk``: a faulty disk, and the log's threads as discrete steps.
- ``network``: links and their faults.
- ``node``: one node, assembled as in production but without a process.
- ``clients``: key-value operations and the history of their outcomes.
- ``invariants``: checks that run after every event.
- ``promises``: checks on the outcomes that a Raft group reports.
- ``operator``: membership changes, including replacing nodes that lost their disk.
- ``faults``: the fault schedule.
- ``world``: one complete run and its final checks.
- ``shrink``: minimizes a failing run.
- ``worlds``: the messaging simulations (``messages``, ``moves``, ``slots``, ``queues`` and ``partitions``).
- ``founding``: nodes that found a cluster by discovery, on the simulated TCP of ``hosts``.
- ``plants``: the mutants (deliberate bugs, called plants in the code), which ``loader`` applies.
- ``mutants``: runs each mutant against the unit tests and the simulator.

This module imports nothing, so that a mutant can be installed before any production module is imported.
"""
