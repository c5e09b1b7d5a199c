"""The base class for the client's async iterators over buffered messages."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Generic, TypeVar

from relay.client.runtime import Waiter
from relay.errors import RelayError

if TYPE_CHECKING:
    from relay.client.driver import Driver

Item = TypeVar("Item")


class MessageIterator(Generic[Item]):
    """An async iterator over buffered messages, for one consumer at a time.

    A subclass appends to ``_items`` and calls ``_wake``. To end the iteration, it sets ``_ended`` and optionally
    ``_error``.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._items: deque[Item] = deque()
        self._waiting: Waiter | None = None
        self._ended = False
        self._error: RelayError | None = None
        self._current: Item | None = None
        """The item that was returned most recently. It is kept until the next item is requested."""

    def _wake(self) -> None:
        if self._waiting is not None:
            self._driver.unhandled.wake(self._waiting)

    def __aiter__(self) -> AsyncIterator[Item]:
        return self

    async def __anext__(self) -> Item:
        self._current = None
        while not self._items:
            if self._ended:
                if self._error is not None:
                    raise self._error
                raise StopAsyncIteration
            if self._waiting is not None:
                raise RuntimeError(f"{self!r} is already being iterated over")
            self._waiting = self._driver.runtime.waiter()
            try:
                await self._waiting
            finally:
                self._waiting = None
        self._current = item = self._items.popleft()
        return item
