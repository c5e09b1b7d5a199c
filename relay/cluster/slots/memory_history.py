"""Histories in memory of a cluster: each channel's is on the node that leads its group (``memory_leader``).

    append, read, purge ─▶ the group's route ─▶ its leader, in the term that is known here ─▶ done
                                ▲                   │ leads no more: nothing was done
                                ╰─ in their order ──╯

A route has requests under way to one leader only, so none passes another. What a leader has not answered when it is
lost may have been done: publications end as ``unknown``, reads are asked again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from zope.interface import implementer

from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.internal_rpc import Done, InternalRpc
from relay.cluster.routing.remote_history import PageRow, Stored, page_of, pieces_of, rows_of, take_stored
from relay.errors import Conflict, RelayError, Unavailable
from relay.interfaces import ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult
from relay.util.timer_wheel import TimerWheel
from relay.wire.internode import LED

LOOK_S: Final = 0.02
WAIT_S: Final = 2.0
"""So long a request waits for a leader; an election takes less."""
FIRST_WAIT_S: Final = 10.0
"""The same while the node has not known one yet."""
ANSWER_S: Final = 5.0
"""A leader that has not answered by then is taken for lost."""
FORMER_S: Final = 1.0
"""The same when another one leads."""
STARTING: Final = 0
"""Stands for all groups while it is not known which there are."""


class LeaderLookup(Protocol):
    """Who leads, as far as known here."""

    def group(self, realm: str, name: str) -> int:
        """That of a channel or queue; 0 while there are none."""

    def leader(self, group: int) -> tuple[int, int]:
        """The node, 0 for none, and the term."""


class Request:
    """``content()`` goes with group and term; ``done`` gets a ``reply``, or an error."""

    __slots__ = ("content", "done", "number", "place", "reply", "since_s", "what")

    def __init__(self, what: str, content: Callable[[], object], reply: Any, done: Done) -> None:
        self.what = what
        self.content = content
        self.reply = reply
        self.done = done
        self.number = 0
        self.place = 0
        self.since_s = 0.0


class GroupRequests:
    """Requests of this node for one group."""

    def __init__(
        self, group: int, leaders: LeaderLookup, work: InternalRpc, wheel: TimerWheel, now_s: Callable[[], float],
        reaches: Callable[[int], bool],
    ) -> None:  # fmt: skip
        self._group = group
        self._leaders = leaders
        self._work = work
        self._wheel = wheel
        self._now_s = now_s
        self._reaches = reaches
        self._waiting: deque[Request] = deque()
        self._under_way: dict[Request, None] = {}
        self._again: list[Request] = []
        self._count = 0
        self._to = (0, 0)
        self._over = (0, 0)
        """The leader and term that has refused."""
        self._alone_s: float | None = None
        """Since when none was there, whenever that was tried."""
        self._tried_s = 0.0
        self._looks = False
        self._sends = False

    def send(self, request: Request) -> None:
        """Behind all before it."""
        self._count += 1
        request.place, request.since_s = self._count, self._now_s()
        self._waiting.append(request)
        self._go_on()

    def _go_on(self) -> None:
        if self._sends:
            return
        self._sends = True
        try:
            while (self._waiting or self._again) and self._step():
                pass
        finally:
            self._sends = False
        if not self._looks and (self._waiting or self._again or self._under_way):
            self._looks = True
            self._wheel.after(LOOK_S, self._look)

    def _step(self) -> bool:
        """Send or fail the next one; False: it has to wait."""
        to, now_s = self._leaders.leader(self._group), self._now_s()
        if self._under_way and (self._again or to != self._to):
            return False
        self._waiting.extendleft(sorted(self._again, key=lambda each: -each.place))
        self._again = []
        if to[0] and to != self._over and self._reaches(to[0]):
            request = self._waiting.popleft()
            self._to, self._alone_s = to, None
            self._under_way[request] = None
            request.since_s = now_s
            content = (self._group, to[1], request.content())
            request.number = self._work.ask(to[0], request.what, content, request.reply, partial(self._ended, request))
            return True
        if self._alone_s is None or now_s - self._tried_s > FIRST_WAIT_S:
            self._alone_s = now_s
        self._tried_s = now_s
        if now_s - self._alone_s < (WAIT_S if self._to[0] else FIRST_WAIT_S):
            return False
        text = "no node that leads the channel's history can be reached: this one is cut off, or too many are down"
        self._waiting.popleft().done(None, Unavailable(text))
        return True

    def _ended(self, request: Request, found: object, error: RelayError | None) -> None:
        del self._under_way[request]
        if isinstance(error, Conflict):
            self._over = self._to
            self._again.append(request)
        elif isinstance(error, Unavailable) and request.what == "read" and not self._stands():
            self._again.append(request)
        else:
            request.done(found, error)
        self._go_on()

    def _stands(self) -> bool:
        """Whether who was asked last would be asked again."""
        return self._leaders.leader(self._group) == self._to and self._reaches(self._to[0])

    def _look(self) -> None:
        self._looks = False
        oldest_s = self._now_s() - (ANSWER_S if self._stands() else FORMER_S)
        for each in [each for each in self._under_way if each.since_s <= oldest_s]:
            self._work.give_up(each.number)
        self._go_on()


@implementer(ISharedHistory)
class LeaderHostedHistory:
    """``work`` leads to the other nodes, and to this one."""

    def __init__(
        self,
        leaders: LeaderLookup,
        exchange: MessageExchange,
        work: InternalRpc,
        wheel: TimerWheel,
        now_s: Callable[[], float],
    ) -> None:
        self._leaders = leaders
        self._exchange = exchange
        self._wheel = wheel
        self._now_s = now_s
        self._route = partial(
            GroupRequests, leaders=leaders, work=work, wheel=wheel, now_s=now_s, reaches=self._reaches
        )
        self._routes: dict[int, GroupRequests] = {}
        self._early: deque[tuple[float, Callable[[], None], Callable[[RelayError], object]]] = deque()

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""

        def failed(error: RelayError) -> None:
            take_stored(batch, None, error)
            done(batch)

        self._when_begun(partial(self._append, batch, done), failed)

    def _append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        groups: dict[int, list[HistoryAppend]] = {}
        for each in batch:
            groups.setdefault(self._leaders.group(each.realm, each.channel), []).append(each)
        pieces = [(group, piece) for group, some in groups.items() for piece in pieces_of(some)]
        left = len(pieces)

        def stored(piece: Sequence[HistoryAppend], found: list[Stored] | None, error: RelayError | None) -> None:
            nonlocal left
            take_stored(piece, found, error)
            left -= 1
            if not left:
                done(batch)

        for group, piece in pieces:
            self._send(group, Request("append", partial(rows_of, piece), list[Stored], partial(stored, piece)))

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """A part of a channel's history; what is stored behind it is told to this node, if that has members."""
        request = Request(
            "read", lambda: (self._exchange.interest.version, wanted), PageRow,
            lambda row, error: done(page_of(row, error)),
        )  # fmt: skip
        self._ask(wanted.realm, wanted.channel, request)

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Forget a channel's publications."""
        self._ask(realm, channel, Request("purge", lambda: (realm, channel), None, lambda _, error: done(error)))

    def _ask(self, realm: str, channel: str, request: Request) -> None:
        self._when_begun(lambda: self._send(self._leaders.group(realm, channel), request), partial(request.done, None))

    def _send(self, group: int, request: Request) -> None:
        if group not in self._routes:
            self._routes[group] = self._route(group)
        self._routes[group].send(request)

    def _reaches(self, node: int) -> bool:
        if node == self._exchange.delivery.node:
            return True
        neighbours = self._exchange.neighbours
        there = neighbours.by_node.get(node)
        return bool(there and there.known.bit & neighbours.usable and there.about and LED in there.about.knows)

    def _when_begun(self, go_on: Callable[[], None], failed: Callable[[RelayError], object]) -> None:
        """A node takes clients before it knows the groups."""
        if not self._early and self._leaders.group("", "") != STARTING:
            go_on()
            return
        if not self._early:
            self._wheel.after(LOOK_S, self._look)
        self._early.append((self._now_s() + FIRST_WAIT_S, go_on, failed))

    def _look(self) -> None:
        begun = self._leaders.group("", "") != STARTING
        while self._early and (begun or self._early[0][0] <= self._now_s()):
            _, go_on, failed = self._early[0]
            if begun:
                go_on()
            else:
                failed(Unavailable("the cluster has not started yet: this node waits for the others"))
            self._early.popleft()
        if self._early:
            self._wheel.after(LOOK_S, self._look)
