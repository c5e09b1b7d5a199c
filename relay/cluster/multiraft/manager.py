"""Manages all Raft groups of a node: their ticks, their incoming frames and the liveness of peers.

::

    transport ──received──▶ MultiRaft ──▶ Replica ─┐                     ┌─▶ LogQueue ──▶ log.submit
    clock ──────tick──────▶           ──▶ Replica ─┼─ marked ──▶ flush ──┼─▶ PeerBatches ──▶ transport.send
    users ──────propose───▶ RaftGroup ──▶ Replica ─┘                     └─▶ user callbacks

Storage, the transport, the clock, threads and randomness are all injected, so the simulator runs this same code.

**Ticks.** Raft measures time in ticks. A single timer advances all groups by one tick at a time. A group that is idle
stops receiving ticks and sending heartbeats until something wakes it. Such a group is called "quiet".

**Liveness.** Quiet groups cannot detect a dead leader, so liveness is tracked per node. On every tick, each connected
node is sent a keepalive, unless it has just been sent another frame. If nothing arrives from a node for one election
timeout, the groups that include the silent node wake up. The groups that the silent node led also start an election
(see ``fast_failover``). If the transport reports that a node is unreachable, both steps are taken immediately.
"""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

from relay.cluster.multiraft.batching import ReadyBatcher
from relay.cluster.multiraft.colocation import LeaderColocation
from relay.cluster.multiraft.fast_failover import FastFailover
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.inbound import FrameDispatcher
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.leader_balancer import LeaderBalancer
from relay.cluster.multiraft.options import GroupOptions
from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.snapshots.manager import GroupSnapshots
from relay.cluster.multiraft.startup import check_configured_voters, restore_group
from relay.errors import Conflict, RemoteProtocolError, Unavailable
from relay.interfaces import INodeTransport, IRaftReceiver, IStateMachine
from relay.util.node_ids import NodeId


@implementer(IRaftReceiver)
class MultiRaft:
    """All Raft groups of one node. Call ``add`` for each group, then ``start``.

    Args:
        on_fatal: Called when continuing could lose data. It must end the process, or the simulated node.
        runnable_s: Returns how long this thread has been running or waiting for a processor, for ``pacing``. By
            default, the node never counts as busy.
    """

    def __init__(
        self,
        node: NodeId,
        *,
        stores: RaftStores,
        transport: INodeTransport,
        clock: IReactorTime,
        at_turn_end: Callable[[Callable[[], object]], object],
        random_below: Callable[[int], int],
        options: GroupOptions | None = None,
        on_fatal: Callable[[BaseException], object],
        runnable_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.node = node
        self.options = options or GroupOptions()
        self.batcher = ReadyBatcher(
            node, stores, transport, self.options, at_turn_end, random_below, on_fatal, clock, runnable_s
        )
        self.replicas = self.batcher.replicas
        self.groups: dict[int, RaftGroup] = {}
        self.snapshots: dict[int, GroupSnapshots] = {}
        self.failover = FastFailover(self.batcher, clock)
        self.colocation = LeaderColocation(self.batcher, self.replicas)
        self.balancer = LeaderBalancer(self.batcher, self.replicas, self.groups, self.colocation)
        self.inbound = FrameDispatcher(self.batcher, self.replicas, self.snapshots, self.colocation)
        self._clock = clock
        self._timer: IDelayedCall | None = None

    # --- lifecycle ------------------------------------------------------------------------------------------------

    def add(self, number: int, machine: IStateMachine, *, voters: tuple[int, ...] = ()) -> RaftGroup:
        """Add a Raft group to this node.

        The writes from :func:`relay.cluster.multiraft.startup.prepare_log` must already be durable. This method blocks
        while it reads the group's snapshot. ``voters`` lists the voters in the configuration file, which must agree
        with the membership in the log. Raises Conflict or ConfigError.
        """
        if number in self.groups:
            raise Conflict(f"group {number} was already added")

        batcher = self.batcher
        start = restore_group(batcher.stores, number, machine)
        check_configured_voters(number, batcher.stores.log.group(number), start.conf_state, start.applied, file=voters)
        replica = Replica(number, batcher, machine, start.storage, start.applied)
        self.replicas[number] = replica
        self.snapshots[number] = GroupSnapshots(replica, batcher, start.storage, start.available)
        group = self.groups[number] = RaftGroup(replica, self.snapshots[number])
        batcher.wake(replica)
        batcher.schedule(replica)
        return group

    def start(self) -> None:
        """Start ticking."""
        self._timer = self._clock.callLater(self.options.tick_s, self._tick)

    def retire(self, done: Callable[[], object]) -> None:
        """Reject new proposals and transfer all leaderships. Call ``done`` when finished or timed out."""
        self.batcher.stopped = True
        self.balancer.retire(done)

    def stop(self) -> None:
        """Stop ticking, and fail all pending requests."""
        batcher = self.batcher
        batcher.stopped = True
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self.failover.stop()
        batcher.pacer.release()

        for replica in self.replicas.values():
            replica.proposals.fail_all("the node is stopping")
            replica.reads.fail_all(Unavailable("the node is stopping"))
            replica.conf_changes.fail_all("the node is stopping")
        batcher.run_callbacks()
        # Ignore writes that complete from now on: no request is waiting, and the log is about to close.
        batcher.closed = True

    def _tick(self) -> None:
        """Advance all groups by one tick.

        Ticks that were missed because the timer fired late are not made up for. Otherwise a stall of this process could
        trigger elections.
        """
        batcher = self.batcher
        if batcher.failed is not None:
            return
        self._timer = self._clock.callLater(self.options.tick_s, self._tick)
        batcher.ticks += 1

        try:
            if batcher.active:
                batcher.pacer.measure_load()
            for replica in list(batcher.active.values()):
                replica.tick()
            if batcher.sending or batcher.receiving:
                for snapshots in self.snapshots.values():
                    snapshots.tick()
            if batcher.ticks % self.options.election_ticks == 0:
                for snapshots in self.snapshots.values():
                    snapshots.rebuilder.poll()

            if batcher.queue.blocked:
                batcher.blocked = not batcher.queue.flush()
            if batcher.ticks % self.options.election_ticks == 0 and batcher.stores.log.disk_full is not None:
                self._free_log_space()
                if batcher.blocked:
                    self.balancer.transfer_all()

            for node in batcher.outbound.check_liveness(batcher.ticks, self.options.election_ticks):
                self._node_lost(node)
            self.colocation.tick()
            self.balancer.tick()
        except Exception as error:  # noqa: BLE001 - an inconsistent Raft core must stop the node
            batcher.fail(error)

    def _free_log_space(self) -> None:
        """Compact the groups that have entries in the oldest segments of the log, so that those can be deleted."""
        for number, index in self.batcher.stores.log.compactions_needed().items():
            if number in self.snapshots:
                self.snapshots[number].builder.compact_to(index)

    # --- IRaftReceiver ----------------------------------------------------------------------------------------------

    def received(self, node: NodeId, frame: bytes) -> None:
        """Handle a frame from ``node``. Raises RemoteProtocolError if it is invalid."""
        batcher = self.batcher
        if batcher.closed:
            return
        outbound = batcher.outbound.nodes.get(node) or batcher.outbound.batch_for(node)
        outbound.last_received_tick = batcher.ticks
        if outbound.silent:
            outbound.silent = False
            self._wake_groups_with(node)

        try:
            self.inbound.receive(node, frame)
        except RemoteProtocolError:
            raise
        except Exception as error:  # noqa: BLE001 - as in _tick
            batcher.fail(error)

    def linked(self, node: NodeId) -> None:
        """Mark ``node`` as reachable, and wake its groups."""
        outbound = self.batcher.outbound.batch_for(node)
        outbound.linked = True
        outbound.silent = False
        outbound.last_received_tick = self.batcher.ticks
        self._wake_groups_with(node)

    def unlinked(self, node: NodeId) -> None:
        """Handle the loss of the connection to ``node``. The proposals and snapshot transfers that used it fail."""
        batcher = self.batcher
        batcher.outbound.batch_for(node).linked = False
        for number, replica in self.replicas.items():
            replica.proposals.link_lost(node)
            self.snapshots[number].unlinked(node)
            if node in replica.raw.raft.progress:
                replica.raw.report_unreachable(node)
            batcher.schedule(replica)
        self._wake_groups_with(node)

    def unreachable(self, node: NodeId) -> None:
        """Start failover, because ``node`` no longer accepts connections."""
        self._node_lost(node)

    def _node_lost(self, node: NodeId) -> None:
        """Start elections in the groups led by a dead or silent node."""
        self._wake_groups_with(node)
        self.failover.leader_lost(node, self.replicas.values())

    def _wake_groups_with(self, node: NodeId) -> None:
        """Resume ticking the groups that have ``node`` as a member."""
        for replica in self.replicas.values():
            if replica.quiet and node in replica.raw.raft.progress:
                replica.wake()
