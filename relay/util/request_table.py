"""Tracks requests that were sent to other nodes and have not been answered yet.

A request leaves the table exactly once, in one of three ways:

=========================  ===============
answered or cancelled      ``pop``
its node is lost           ``pop_lost``
its deadline has passed    ``pop_expired``
=========================  ===============

Only the code that removes a request may report its result. A late or duplicate answer no longer finds the request in
the table, so each result is reported exactly once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

NUMBER_MAX: Final = 0xFFFF_FFFF
"""Request numbers are 32 bits on the wire. They start at 1, because 0 means that no answer is wanted."""
NEVER: Final = math.inf
"""The deadline of a request that never expires.

Such a request ends only when it is answered or cancelled, or when its node is lost.
"""


class TrackedRequest:
    """Base class for the entries of a ``RequestTable``.

    It has no constructor, so that a subclass can also be a ``msgspec.Struct``, which is much cheaper to create.

    Attributes:
        node: The node that is expected to answer, identified by whatever kind of number the table's owner chooses.
        deadline: When the request expires, on the time scale that the owner passes to ``pop_expired``.
    """

    __slots__ = ()

    node: int
    deadline: float = NEVER

    def lose_node(self, node: int) -> bool:
        """Return whether the loss of ``node`` ends this request. Override this for multi-node requests."""
        return node == self.node


class RequestTable[Request: TrackedRequest](dict[int, Request]):
    """Maps request numbers to pending requests, oldest first.

    This class is a dict, so that requests can be added, found and removed without the cost of a Python call. Requests
    have no timers of their own, which would also be expensive. Instead, the owner calls ``pop_expired`` periodically.

    Args:
        last_number: The first request gets the number after this one. If an answer to an earlier process could still
            arrive after a restart, give each process a different starting number.
    """

    __slots__ = ("_last_number",)

    def __init__(self, last_number: int = 0) -> None:
        super().__init__()
        self._last_number = last_number

    def next_number(self) -> int:
        """Return a number that no pending request has.

        Encode the request before you store it under this number, so that an encoding error leaves nothing in the table.
        """
        number = self._last_number % NUMBER_MAX + 1
        while number in self:
            number = number % NUMBER_MAX + 1
        self._last_number = number
        return number

    def pop_lost(self, node: int) -> Iterator[Request]:
        """Remove and yield the requests that fail because ``node`` is lost. The node may already have executed them."""
        return self._pop_where(lambda request: request.lose_node(node))

    def pop_expired(self, now: float) -> Iterator[Request]:
        """Remove and yield the requests whose deadline is ``now`` or earlier. They may have been executed."""
        return self._pop_where(lambda request: request.deadline <= now)

    def _pop_where(self, has_ended: Callable[[Request], bool]) -> Iterator[Request]:
        # Reporting one result can end other requests or start new ones. So requests are removed one at a time, those
        # that have ended meanwhile are skipped, and new ones are left alone.
        for number, request in list(self.items()):
            if self.get(number) is request and has_ended(request):
                del self[number]
                yield request
