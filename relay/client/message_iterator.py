"""The base class for the client's async iterators over buffered messages."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Self

from relay.client.runtime import Waiter
from relay.errors import RelayError
from relay.util.cycles import copy_error

if TYPE_CHECKING:
    from relay.client.driver import Driver


class MessageIterator[Item]:
    """An async iterator over buffered messages, for one consumer at a time.

    A subclass appends to ``_items`` and calls ``_wake``. To end the iteration, it sets ``_ended`` and optionally
    ``_error``.

    The client refers to an iterator for as long as it delivers messages, so the garbage collector cannot tell when the
    application has dropped it. The application therefore gets a *handle*: a second object that shares the original's
    attributes. If a handle is dropped after an ``async for`` loop has used it, the iterator ends.
    """

    __slots__ = ("__dict__", "__weakref__", "_handle_of")  # A slot is not shared with the handle.

    def __init__(self, driver: Driver) -> None:
        self._handle_of: Self | None = None
        self._is_handle_watched = False
        self._ends_when_dropped = False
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

    def _create_handle(self) -> Self:
        handle = object.__new__(type(self))
        handle.__dict__ = self.__dict__
        handle._handle_of = self
        return handle

    @property
    def _original(self) -> Self:
        """The object that the client delivers to."""
        return self._handle_of or self

    def _end_when_dropped(self) -> None:
        self._ends_when_dropped = True
        self._watch_handle()

    def _watch_handle(self) -> None:
        if self._handle_of is not None and not self._is_handle_watched:
            self._is_handle_watched = True
            self._driver.when_dropped(self, self._handle_of._handle_dropped)

    def _handle_dropped(self) -> None:
        self._abandon()

    def _abandon(self) -> None:
        """Stop the messages, because the application can no longer read them. Subclasses override this."""

    def _take_error(self) -> RelayError:
        """Return the error that ``on_end`` has got. Keep only a copy, because raising it makes it refer to ``self``."""
        error = self._error
        assert error is not None
        self._error = copy_error(error)
        return error

    def __aiter__(self) -> AsyncIterator[Item]:
        return self

    async def __anext__(self) -> Item:
        self._current = None
        while not self._items:
            if self._ended:
                if self._error is not None:
                    raise self._take_error()
                raise StopAsyncIteration
            if self._waiting is not None:
                raise RuntimeError(f"{self!r} is already being iterated over")
            self._driver.check_caller()
            self._waiting = self._driver.runtime.waiter()
            try:
                await self._waiting
            except BaseException:
                self._waiting = None
                del self  # The traceback of a cancelled task must not keep the handle alive.
                raise
            self._waiting = None
        self._current = item = self._items.popleft()
        return item
