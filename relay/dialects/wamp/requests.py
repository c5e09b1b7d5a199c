"""Requests of one client that the core has not answered yet."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from relay.dialects.wamp import messages as m

Asked = tuple[type, int, Any]
"""Which message it was, the client's number, and what the answer needs (Any: each has its own)."""

CODES: defaultdict[type, int] = defaultdict(lambda: 48, {
    m.Publish: 16, m.Subscribe: 32, m.Unsubscribe: 34, m.Call: 48, m.Register: 64, m.Unregister: 66,
})  # fmt: skip
"""Of the messages; what else is asked of the core is a call."""


class PendingRequests:
    """The core knows them by numbers of their own, as clients repeat theirs."""

    __slots__ = ("_asked", "_seq")

    def __init__(self) -> None:
        self._seq = 0
        self._asked: dict[int, Asked] = {}

    def ask(self, what: type, request: int, more: Any = None) -> int:
        """The number for one that is about to be sent to the core."""
        self._seq += 1
        self._asked[self._seq] = (what, request, more)
        return self._seq

    def look(self, seq: int) -> Asked | None:
        """One that goes on."""
        return self._asked.get(seq)

    def end(self, seq: int) -> Asked | None:
        """One that has its answer, or wants none any more."""
        return self._asked.pop(seq, None)
