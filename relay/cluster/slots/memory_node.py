"""Sets up a cluster's in-memory history on one node: the client, the leader side and the delivery of events."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.cluster.routing.codec import LED_WORK, LED_WORKED
from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.history_fanout import HistoryFanout
from relay.cluster.routing.internal_rpc import Answer, InternalRpc
from relay.cluster.routing.remote_history import StoredPublication
from relay.cluster.slots.manager import SlotManager
from relay.cluster.slots.memory_history import LeaderHostedHistory, LeaderLookup
from relay.cluster.slots.memory_leader import MemoryLeader, TransferableStore
from relay.core.channels.histories import HistoryManager
from relay.errors import RelayError
from relay.util.timer_wheel import TimerWheel
from relay.wire.internode import LED

SETTLE_S: Final = 0.5
"""The longest time that ``settle`` waits for a node."""


class SlotLeaders:
    """Implements ``LeaderLookup`` on a process that runs the slot groups."""

    def __init__(self, slots: SlotManager) -> None:
        self._slots = slots

    def group(self, realm: str, name: str) -> int:
        """Return the group of a channel or queue, or 0 if the groups have not started."""
        return self._slots.group_for(realm, name).number if self._slots.serving else 0

    def leader(self, group: int) -> tuple[int, int]:
        """Return the group's leader and Raft term. The leader is a node ID, or 0 if it is unknown."""
        slot = self._slots.by_number.get(group)
        return (0, 0) if slot is None else (slot.group.leader, slot.group.term)


class MemoryNode:
    """Connects one node to the cluster's in-memory history.

    The ``history`` attribute is the store that the rest of the node uses. Publications that arrive from the leaders of
    the Raft groups are passed to ``histories``, which delivers them to local subscribers.
    """

    def __init__(
        self,
        leaders: LeaderLookup,
        exchange: MessageExchange,
        histories: HistoryManager,
        wheel: TimerWheel,
        clock: IReactorTime,
    ) -> None:
        self._leaders = leaders
        self._exchange = exchange
        self._histories = histories
        self._clock = clock
        work = self._work = InternalRpc(exchange, int, int, (LED_WORK, LED_WORKED), early=False)
        self._fanout = HistoryFanout(exchange, work, wheel, histories.deliver_locally)
        self.history = LeaderHostedHistory(leaders, exchange, work, wheel, clock.seconds)
        self.leader: MemoryLeader | None = None
        self._lost: dict[int, tuple[int, float]] = {}
        """For each lost node, its boot ID and the time from which it may have missed publications.

        The boot ID changes whenever that node restarts.
        """
        work.register("stored", list[StoredPublication], self._stored)
        work.register("missed", list[int], self._missed)
        work.register("settle", None, lambda node, _, answer: answer(None, None))
        exchange.follow(self._node_lost, self._node_ready)

    def lead(self, slots: SlotManager, new: Callable[[], TransferableStore]) -> MemoryLeader:
        """Set up the leader side, on a process that runs the slot groups. ``new`` creates an empty history."""
        self.leader = MemoryLeader(slots, self._work, self._fanout, self._clock, new, self._members, self.settle)
        return self.leader

    def settle(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once every peer has received the messages sent so far.

        This takes a round trip to each peer. The wait lasts at most ``SETTLE_S``.
        """
        nodes = self._members()
        left = len(nodes) + 1

        def answered(_: object = None, error: RelayError | None = None) -> None:
            nonlocal left
            left -= 1
            if not left:
                callback()

        for node in nodes:
            self._clock.callLater(
                SETTLE_S, self._work.abandon, self._work.request(node, "settle", None, None, answered)
            )
        answered()

    def _members(self) -> Sequence[int]:
        peers = self._exchange.peers
        return [each.node for each in peers.in_mask(peers.usable) if each.info and LED in each.info.knows]

    def _stored(self, node: int, rows: list[StoredPublication], answer: Answer) -> None:
        for row in rows:
            self._histories.deliver_locally(*row)

    def _missed(self, node: int, groups: list[int], answer: Answer) -> None:
        self._histories.skipped(partial(_is_in_groups, self._leaders, groups), "memory")

    def _node_lost(self, node: int) -> None:
        self._work.process_lost(node)
        peers = self._exchange.peers
        peer = peers.by_node[node]
        # Drop the entries of nodes that never returned.
        self._lost = {each: since for each, since in self._lost.items() if each in peers.by_node}
        if peer.info is not None and self._lost.get(node, (0,))[0] != peer.info.boot:
            self._lost[node] = peer.info.boot, self._clock.seconds() - peers.options.silent_s

    def _node_ready(self, node: int) -> None:
        """Notify a returning node if it missed publications, so that its clients reconnect and recover."""
        info = self._exchange.peers.by_node[node].info
        boot, since_s = self._lost.pop(node, (0, 0.0))
        if self.leader is None or info is None:
            return
        self.leader.send_served_terms(node)
        groups = [group for group, each in self.leader.states.items() if each.stored_s >= since_s]
        if groups and boot == info.boot:
            self._work.notify(node, "missed", groups)


def _is_in_groups(leaders: LeaderLookup, groups: list[int], realm: str, name: str) -> bool:
    return leaders.group(realm, name) in groups
