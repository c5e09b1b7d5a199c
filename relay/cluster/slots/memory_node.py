"""Histories in memory on one node of a cluster, put together: who asks (``memory``), who answers (``memory_leader``),
and the events that come of it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.cluster.routing.codec import LED_WORK, LED_WORKED
from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.history_fanout import HistoryFanout
from relay.cluster.routing.internal_rpc import Answer, InternalRpc
from relay.cluster.routing.remote_history import Told
from relay.cluster.slots.manager import SlotManager
from relay.cluster.slots.memory_history import LeaderHostedHistory, LeaderLookup
from relay.cluster.slots.memory_leader import MemoryLeader, TransferableStore
from relay.core.channels.histories import HistoryManager
from relay.errors import RelayError
from relay.util.timer_wheel import TimerWheel
from relay.wire.internode import LED

SETTLE_S: Final = 0.5
"""A node that has not answered by then is not waited for."""


class SlotLeaders:
    """``LeaderLookup`` of a node that has the groups."""

    def __init__(self, slots: SlotManager) -> None:
        self._slots = slots

    def group(self, realm: str, name: str) -> int:
        """That of a channel or queue; 0 while there are none."""
        return self._slots.of(realm, name).number if self._slots.numbered else 0

    def leader(self, group: int) -> tuple[int, int]:
        """The node, 0 for none, and the term."""
        slot = self._slots.numbered.get(group)
        return (0, 0) if slot is None else (slot.group.leader, slot.group.term)


class MemoryNode:
    """``history`` is for the core, whose ``histories`` deliver what leaders tell."""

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
        self._telling = HistoryFanout(exchange, work, wheel, histories.told)
        self.history = LeaderHostedHistory(leaders, exchange, work, wheel, clock.seconds)
        self.leader: MemoryLeader | None = None
        self._lost: dict[int, tuple[int, float]] = {}
        """By node: its life, and since when it may have missed something."""
        work.take("stored", list[Told], self._stored)
        work.take("missed", list[int], self._missed)
        work.take("settle", None, lambda node, _, answer: answer(None, None))
        exchange.follow(self._gone, self._back)

    def lead(self, slots: SlotManager, new: Callable[[], TransferableStore]) -> MemoryLeader:
        """This process is a member of the groups; ``new`` makes an empty history."""
        self.leader = MemoryLeader(slots, self._work, self._telling, self._clock, new, self._members, self.settle)
        return self.leader

    def settle(self, then: Callable[[], object]) -> None:
        """Call when this node and the others have all that they had told each other before; soon, whatever happens."""
        nodes = self._members()
        left = len(nodes) + 1

        def answered(_: object = None, error: RelayError | None = None) -> None:
            nonlocal left
            left -= 1
            if not left:
                then()

        for node in nodes:
            self._clock.callLater(SETTLE_S, self._work.give_up, self._work.ask(node, "settle", None, None, answered))
        answered()

    def _members(self) -> Sequence[int]:
        neighbours = self._exchange.neighbours
        return [each.node for each in neighbours.of(neighbours.usable) if each.about and LED in each.about.knows]

    def _stored(self, node: int, rows: list[Told], answer: Answer) -> None:
        for row in rows:
            self._histories.told(*row)

    def _missed(self, node: int, groups: list[int], answer: Answer) -> None:
        self._histories.skipped(partial(_among, self._leaders, groups), "memory")

    def _gone(self, node: int) -> None:
        self._work.lost(node)
        neighbours = self._exchange.neighbours
        there = neighbours.by_node[node]
        # Those that never come back are let go with the next.
        self._lost = {each: since for each, since in self._lost.items() if each in neighbours.by_node}
        if there.about is not None and self._lost.get(node, (0,))[0] != there.about.boot:
            self._lost[node] = there.about.boot, self._clock.seconds() - neighbours.options.silent_s

    def _back(self, node: int) -> None:
        """If something was stored while it was away, its clients come again and recover."""
        about = self._exchange.neighbours.by_node[node].about
        boot, since_s = self._lost.pop(node, (0, 0.0))
        if self.leader is None or about is None:
            return
        self.leader.greet(node)
        groups = [group for group, each in self.leader.held.items() if each.stored_s >= since_s]
        if groups and boot == about.boot:
            self._work.tell(node, "missed", groups)


def _among(leaders: LeaderLookup, groups: list[int], realm: str, name: str) -> bool:
    return leaders.group(realm, name) in groups
