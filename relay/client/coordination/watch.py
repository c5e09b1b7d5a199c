"""The base class of watches: streaming calls that are repeated whenever they end."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, Final, Self

from relay.client.coordination.calls import StoreCalls
from relay.client.events import Event
from relay.client.subscriptions import Replies
from relay.errors import DeadlineExceeded, RelayError, Unavailable
from relay.util.cycles import copy_error

SILENT_S_MAX: Final = 10.0
"""How long it can take to notice a node that has fallen silent."""
CALL_S: Final = SILENT_S_MAX / 2
"""The deadline of one call. A quiet call looks like a silent node, so only the next call, unanswered, reveals one."""


class Watch[Item](ABC):
    """An async iterator over changes, which continues after a reconnection or a change of leader.

    It starts at the first iteration, or on entering ``async with``. It stops on leaving that block, when nothing refers
    to it any more, or when the client is closed. Waiting for the next change can be cancelled without losing one.
    """

    def __init__(self, calls: StoreCalls, retry_for_s: float) -> None:
        self._calls = calls
        self._retry_for_s = retry_for_s
        self._replies: Replies | None = None
        self._is_confirmed = False
        """Whether the node has replied to the current call."""
        self._failing_since: float | None = None
        self._is_stopped = False

    def stop(self) -> None:
        """Stop watching, which ends the iteration."""
        self._is_stopped = True
        self._end_call()

    async def __aenter__(self) -> Self:
        try:
            while not self._is_confirmed and not self._is_stopped:
                await self._receive()
        except BaseException:
            self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stop()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Item:
        while not self._is_stopped:
            if self._has_item():
                return self._take_item()
            await self._receive()
        raise StopAsyncIteration

    @abstractmethod
    async def _call(self) -> Replies:
        """Start a call that continues where the last one ended."""

    @abstractmethod
    def _accept(self, reply: Event) -> None:
        """Keep the items of a reply."""

    @abstractmethod
    def _has_item(self) -> bool:
        """Return whether an item is waiting."""

    @abstractmethod
    def _take_item(self) -> Item:
        """Remove and decode the next item."""

    def _open_stream(self, name: str, arguments: dict[str, Any]) -> Replies:
        """Start a call. While the watch is failing, the call ends with ``retry_for_s`` at the latest."""
        calls = self._calls
        if self._failing_since is not None:
            calls = calls.with_deadline(self._failing_since + self._retry_for_s)
        return calls.open_stream(name, arguments, CALL_S)

    async def _receive(self) -> None:
        """Wait for one reply, or for the end of the call."""
        try:
            if self._replies is None:
                self._replies = await self._call()
            if self._is_stopped:
                self._end_call()
                return
            reply = await anext(self._replies, None)
        except RelayError as error:
            was_confirmed = self._is_confirmed
            self._end_call()
            if not (was_confirmed and isinstance(error, DeadlineExceeded)):
                await self._recover(error)
            return

        if reply is None:
            self._end_call()
        else:
            self._is_confirmed = True
            self._failing_since = None
            self._accept(reply)

    async def _recover(self, error: RelayError) -> None:
        """Wait until the call should be repeated, or raise the error that ends the watch."""
        driver = self._calls.driver
        if self._calls.is_closed and (driver.closed is None or driver.closed.error is None):
            self.stop()  # The application has closed the client.
            return
        if not self._calls.can_retry(error):
            raise copy_error(error)

        now = self._calls.runtime.now()
        if self._failing_since is None:
            self._failing_since = now
        if now - self._failing_since >= self._retry_for_s:
            self._failing_since = None
            raise Unavailable(f"the watch could not continue within {self._retry_for_s:g} s (retry_for_s): {error}")
        await self._calls.prepare_retry(error)

    def _end_call(self) -> None:
        replies = self._replies
        self._replies = None
        self._is_confirmed = False
        if replies is not None:
            replies.end(None)
            replies.cancel()
