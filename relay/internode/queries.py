"""Queries that go to several peer nodes at once, and the collection of their answers.

A query has the same number on every link that it is sent on. Each node answers with a value, an error or delivery
counts. The counts say how many sessions a message addressed on that node, and how many it reached. A node that is lost
or does not answer in time is counted as ``unsure``, because it may or may not have acted on the query.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from relay.errors import RelayError
from relay.util.node_ids import NodeMask
from relay.util.request_table import NEVER, RequestTable, TrackedRequest
from relay.util.timer_wheel import TimerWheel

OnAnswer = Callable[[int, Any], object]

SWEEPS_PER_TIMEOUT: Final = 5
"""The number of checks for expired queries ("sweeps") that run during one timeout period.

Deadlines are counted in sweeps, so that starting a query does not have to read the clock.
"""


class PendingQuery(TrackedRequest, msgspec.Struct, eq=False):
    """One query and the answers so far.

    Attributes:
        waiting_mask: Bitmask of the nodes that have not answered. After a timeout, it holds those that were too late.
        answers: The values received, by node bit.
        error: The last error received, if any.
        unsure: The number of nodes that were lost or too late. They may have acted on the query.
    """

    waiting_mask: NodeMask
    done: Callable[[PendingQuery], object]
    on_answer: OnAnswer | None
    deadline: float = NEVER
    addressed: int = 0
    reached: int = 0
    unsure: int = 0
    error: RelayError | None = None
    answers: dict[int, Any] = msgspec.field(default_factory=dict)

    def lose_node(self, node: NodeMask) -> bool:
        """Stop waiting for ``node``, a one-bit mask. Return True if it was the last node that had not answered."""
        if not self.waiting_mask & node:
            return False
        self.waiting_mask &= ~node
        self.unsure += 1
        return not self.waiting_mask


class PendingQueries:
    """This node's unfinished queries. Each times out after about ``timeout_s`` seconds (within 20%).

    Attributes:
        unanswered: The total number of answers that never arrived.
        next_number: Returns the number for a new query.
    """

    def __init__(self, wheel: TimerWheel, timeout_s: float) -> None:
        self.unanswered = 0
        self._pending: RequestTable[PendingQuery] = RequestTable()
        self.next_number = self._pending.next_number
        self._wheel = wheel
        self._sweep_s = timeout_s / SWEEPS_PER_TIMEOUT
        self._sweep_count = 0
        self._sweep_scheduled = False

    def __len__(self) -> int:
        return len(self._pending)

    def begin(
        self,
        number: int,
        nodes: NodeMask,
        done: Callable[[PendingQuery], object],
        on_answer: OnAnswer | None = None,
        expires: bool = True,
        extra_s: float = 0.0,
    ) -> None:
        """Start waiting for answers from the bitmask ``nodes``.

        Args:
            done: Called once, when every node has answered, been lost or timed out.
            on_answer: Called for each value that arrives, with the node (as a one-bit mask) and the value.
            expires: If False, wait for each node until it answers or is lost.
            extra_s: How long the nodes may take in addition to the usual timeout.
        """
        # The next sweep may be imminent, so it does not count.
        deadline = self._sweep_count + 1 + SWEEPS_PER_TIMEOUT + extra_s / self._sweep_s if expires else NEVER
        self._pending[number] = PendingQuery(nodes, done, on_answer, deadline)
        if not self._sweep_scheduled:
            self._sweep_scheduled = True
            self._wheel.call_later(self._sweep_s, self._sweep)

    def counts_received(self, bit: NodeMask, number: int, addressed: int, reached: int) -> None:
        """Record a node's answer: how many sessions the message addressed there, and how many it reached.

        ``bit`` identifies the node, as a one-bit mask.
        """
        query = self._pending.get(number)
        if query is not None and query.waiting_mask & bit:
            query.addressed += addressed
            query.reached += reached
            self._stop_waiting(number, query, bit)

    def answer_received(self, bit: NodeMask, number: int, answer: Any) -> None:
        """Record a node's answer, which is a value or a ``RelayError``. ``bit`` identifies the node."""
        query = self._pending.get(number)
        if query is None or not query.waiting_mask & bit:
            return
        if isinstance(answer, RelayError):
            query.error = answer
        else:
            query.answers[bit] = answer
            if query.on_answer is not None:
                query.on_answer(bit, answer)
        self._stop_waiting(number, query, bit)

    def give_up(self, bit: NodeMask, number: int) -> None:
        """Count a node as unsure in one query, because the request could not be sent to it."""
        query = self._pending.get(number)
        if query is not None and query.waiting_mask & bit:
            query.unsure += 1
            self._stop_waiting(number, query, bit)

    def rule_out(self, nodes: NodeMask, number: int) -> None:
        """Stop waiting for nodes to which a message turned out not to be sent. They do not count as unsure."""
        query = self._pending.get(number)
        if query is not None and query.waiting_mask & nodes:
            self._stop_waiting(number, query, nodes)

    def node_lost(self, bit: NodeMask) -> None:
        """Stop waiting for a lost node. Queries keep waiting for their other nodes."""
        for query in self._pending.pop_lost(bit):
            self._finish(query)

    def _stop_waiting(self, number: int, query: PendingQuery, bit: NodeMask) -> None:
        query.waiting_mask &= ~bit
        if not query.waiting_mask:
            self._finish(self._pending.pop(number))

    def _finish(self, query: PendingQuery) -> None:
        self.unanswered += query.unsure
        query.done(query)

    def _sweep(self) -> None:
        self._sweep_count += 1
        try:
            for query in self._pending.pop_expired(self._sweep_count):
                query.unsure += query.waiting_mask.bit_count()
                self._finish(query)
        finally:  # A bug in one callback must not stop all later queries from timing out.
            self._sweep_scheduled = bool(self._pending)
            if self._sweep_scheduled:
                self._wheel.call_later(self._sweep_s, self._sweep)
