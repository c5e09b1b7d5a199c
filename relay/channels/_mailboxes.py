"""Holds each channel's messages until its consumer receives them.

Messages arrive in the background thread, and are received in any other, so one lock guards all mailboxes. A message
leaves its mailbox only in the step in which ``receive`` returns, so a cancelled ``receive`` loses nothing.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from time import monotonic
from typing import Final, NamedTuple

from relay.errors import RelayError
from relay.util.cycles import copy_error

BACKLOG_MAX: Final = 20_000
"""How many messages from histories can wait for a running consumer. By default, a node replays no more than this."""
ABANDONED_S: Final = 60.0
"""A channel is abandoned if its ``receive`` was cancelled this long ago, and has not been called again.

Channels gives a layer no other sign that a consumer has ended.
"""


class Letter(NamedTuple):
    """An encoded message, which all the mailboxes of a group share."""

    body: bytes
    expires_at: float


class _Mailbox:
    __slots__ = ("cancelled_at", "capacity", "has_reader", "letters", "waiters")

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.letters: deque[Letter] = deque()
        self.waiters: list[asyncio.Future[None]] = []
        self.has_reader = False
        self.cancelled_at: float | None = None

    def drop_expired(self, now: float) -> None:
        while self.letters and self.letters[0].expires_at <= now:
            self.letters.popleft()

    def take(self) -> bytes | None:
        while self.letters:
            body, expires_at = self.letters.popleft()
            if expires_at > monotonic():
                return body
        return None


class Mailboxes:
    """The mailboxes of one process, by channel name. They are created on demand.

    Args:
        capacity_of: Returns a channel's capacity.
        is_member: Returns whether a channel is in any group. It is called in any thread.
    """

    def __init__(self, capacity_of: Callable[[str], int], is_member: Callable[[str], bool]) -> None:
        self._capacity_of = capacity_of
        self._is_member = is_member
        self._lock = threading.Lock()
        self._by_channel: dict[str, _Mailbox] = {}
        self._error: RelayError | None = None

    def __contains__(self, channel: str) -> bool:
        return channel in self._by_channel

    def put(self, channels: Iterable[str], letter: Letter, *, is_stored: bool = False) -> int:
        """Add a message to several mailboxes, and return how many of them were too full for it.

        Args:
            is_stored: Whether it comes from a history. After an outage, such messages arrive faster than any consumer
                can read, so they may exceed the capacity of a channel that has a reader.
        """
        full_count = 0
        waiters: list[asyncio.Future[None]] = []
        with self._lock:
            for channel in channels:
                mailbox = self._by_channel.get(channel) or self._create(channel)
                if len(mailbox.letters) >= mailbox.capacity:
                    mailbox.drop_expired(monotonic())
                    backlog_max = BACKLOG_MAX if is_stored and mailbox.has_reader else 0
                    if len(mailbox.letters) >= max(mailbox.capacity, backlog_max):
                        full_count += 1
                        continue
                mailbox.letters.append(letter)
                if mailbox.waiters:
                    waiters += mailbox.waiters
                    mailbox.waiters.clear()
        _wake(waiters)
        return full_count

    def take(self, channel: str) -> bytes | None:
        """Remove and return a channel's next message, if it has one."""
        with self._lock:
            mailbox = self._by_channel.get(channel)
            return None if mailbox is None else mailbox.take()

    async def receive(self, channel: str) -> bytes:
        """Wait for a channel's next message. Raises the error that was passed to ``fail``."""
        while True:
            with self._lock:
                mailbox = self._by_channel.get(channel) or self._create(channel)
                mailbox.has_reader = True
                mailbox.cancelled_at = None
                body = mailbox.take()
                if body is not None:
                    return body
                if self._error is not None:
                    raise copy_error(self._error)
                waiter = asyncio.get_running_loop().create_future()
                mailbox.waiters.append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                self._stop_waiting(channel, waiter)
                raise

    def release(self, channel: str) -> None:
        """Delete a channel's mailbox, unless it is in use."""
        with self._lock:
            mailbox = self._by_channel.get(channel)
            if mailbox is not None:
                self._delete_if_unused(channel, mailbox)

    def sweep(self) -> list[str]:
        """Delete expired messages and unused mailboxes, and return the channels that are abandoned."""
        now = monotonic()
        abandoned = []
        with self._lock:
            for channel, mailbox in list(self._by_channel.items()):
                mailbox.drop_expired(now)
                if mailbox.cancelled_at is not None and now - mailbox.cancelled_at >= ABANDONED_S:
                    abandoned.append(channel)
                self._delete_if_unused(channel, mailbox)
        return abandoned

    def clear(self) -> None:
        """Delete all messages."""
        with self._lock:
            for mailbox in self._by_channel.values():
                mailbox.letters.clear()

    def fail(self, error: RelayError) -> None:
        """Make ``receive`` raise ``error`` instead of waiting."""
        with self._lock:
            self._error = error
            waiters = [waiter for mailbox in self._by_channel.values() for waiter in mailbox.waiters]
        _wake(waiters)

    def _create(self, channel: str) -> _Mailbox:
        mailbox = self._by_channel[channel] = _Mailbox(self._capacity_of(channel))
        return mailbox

    def _stop_waiting(self, channel: str, waiter: asyncio.Future[None]) -> None:
        with self._lock:
            mailbox = self._by_channel.get(channel)
            if mailbox is None:
                return
            if waiter in mailbox.waiters:
                mailbox.waiters.remove(waiter)
            if not mailbox.waiters:
                mailbox.has_reader = False
                mailbox.cancelled_at = monotonic()
                self._delete_if_unused(channel, mailbox)

    def _delete_if_unused(self, channel: str, mailbox: _Mailbox) -> None:
        if not mailbox.letters and not mailbox.waiters and not self._is_member(channel):
            del self._by_channel[channel]


def _wake(waiters: list[asyncio.Future[None]]) -> None:
    """Wake each event loop once, however many of its consumers are waiting."""
    by_loop: dict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]] = {}
    for waiter in waiters:
        by_loop.setdefault(waiter.get_loop(), []).append(waiter)
    for loop, batch in by_loop.items():
        with suppress(RuntimeError):  # The loop has been closed, so nobody is waiting any more.
            loop.call_soon_threadsafe(_resolve, batch)


def _resolve(waiters: list[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
