"""Reconnection, timeouts and receive buffering shared by all broker bridges."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import attrs
from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger

from relay.bridges.brokers.batches import write_isolating
from relay.bridges.brokers.interfaces import (
    IDLE_S,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    IWriter,
    RecordRejection,
)
from relay.core.metrics import DeliveryCounts
from relay.interfaces.problems import Problem
from relay.util.backoff import backoff_s, equal_jitter
from relay.util.log_throttle import LogThrottle, suppressed_suffix

log = Logger()


CLOSE_S: Final = 2.0
"""Time limit for closing a connection gracefully, so that neither reconnection nor shutdown is held up."""
REPORT_S: Final = 10.0
"""Minimum interval between log messages about the same problem."""


class ReconnectingService(Service):
    """Keeps a broker connection open, reconnecting with exponential backoff. Subclasses implement ``serve``.

    Attributes:
        label: Prefix for log messages.
        up: Whether the connection is working.
        error: The most recent connection error, or "" after a success.
    """

    def __init__(self, params: ConnectionParams, label: str, retry_s_min: float, retry_s_max: float) -> None:
        self.params = params
        self.label = label
        self.counts = DeliveryCounts()
        self.up = False
        self.error = ""
        self._retry_s = retry_s_min, retry_s_max
        self._failures = 0
        self._log_throttle = LogThrottle(params.reactor, REPORT_S)
        self._task: Deferred[None] | None = None

    def problems(self) -> Iterable[Problem]:
        """Return the route's current problems, for the node's health."""
        return ()

    def retry_reason(self) -> str:
        """Return why messages that were read from the broker are waiting for a retry, or "" if none are."""
        return ""

    async def serve(self) -> None:
        """Connect and process messages until a ``BrokerError`` is raised."""
        raise NotImplementedError

    @asynccontextmanager
    async def connected(self, factory: Callable[[ConnectionParams], Any]) -> AsyncIterator[Any]:
        """Open the connection created by ``factory`` for the duration of an ``async with`` block."""
        connection = factory(self.params)
        try:
            await self.with_timeout(connection.open())
            yield connection
        finally:
            with suppress(BrokerError):
                await self.with_timeout(connection.close(), CLOSE_S)

    def with_timeout[T](self, operation: Awaitable[T], limit_s: float = 0.0) -> Deferred[T]:
        """Await ``operation``, failing with ``BrokerError`` after ``limit_s`` (default: the broker's ``timeout_s``)."""
        limit_s = limit_s or self.params.broker.timeout_s

        def on_timeout(result: object, after_s: float) -> T:
            raise BrokerError(f"no answer for {after_s:g} s")

        async def wait() -> T:
            return await operation

        return Deferred.fromCoroutine(wait()).addTimeout(limit_s, self.params.reactor, on_timeout)

    async def write(
        self, writer: IWriter, records: Sequence[BrokerRecord], waiting: Callable[[], None] = lambda: None
    ) -> list[RecordRejection | None]:
        """Write records, and return a separate result for each. Raises ``BrokerError``.

        If the broker rejects a whole batch, the records are retried to find the one at fault. Each request to the
        broker times out after ``timeout_s``. A broker can announce that it has paused all publishing, for example
        because it is low on memory. Requests do not time out during such a pause.

        Args:
            waiting: Called every ``IDLE_S`` until the write has finished.
        """
        clock = self.params.reactor
        limit_s = self.params.broker.timeout_s

        def write_once(part: Sequence[BrokerRecord]) -> Awaitable[list[RecordRejection | None]]:
            deadline.reset(limit_s + IDLE_S if writer.blocked else limit_s)
            return writer.write(part)

        def tick() -> None:
            waiting()
            if writer.blocked and deadline.active():
                self.warn_throttled("blocked", f"the broker has blocked publishing: {writer.blocked}; waiting")
                deadline.reset(limit_s + IDLE_S)

        def expire() -> None:
            writing.cancel()

        ticker = repeat(clock, IDLE_S, tick)
        deadline: IDelayedCall = clock.callLater(limit_s, expire)
        writing = Deferred.fromCoroutine(write_isolating(write_once, records))
        try:
            return await writing
        except CancelledError:
            if deadline.active():
                raise
            raise BrokerError(f"no answer for {limit_s:g} s") from None
        finally:
            ticker.stop()
            if deadline.active():
                deadline.cancel()

    def mark_healthy(self) -> None:
        """Mark the connection as healthy and reset the backoff."""
        if self.error:
            log.info("{label}: connected again", label=self.label)
        self.up = True
        self.error = ""
        self._failures = 0

    def back_off(self, failures: int) -> Deferred[None]:
        """Wait for the backoff delay after ``failures`` consecutive failures."""
        delay_s = equal_jitter(backoff_s(*self._retry_s, failures - 1), random.random())
        return deferLater(self.params.reactor, delay_s)

    def warn_throttled(self, key: str, text: str) -> None:
        """Log a warning, rate-limited separately for each value of ``key``."""
        suppressed = self._log_throttle.check(key)
        if suppressed is not None:
            log.warn("{label}: {text}{others}", label=self.label, text=text, others=suppressed_suffix(suppressed))

    async def _reconnect_loop(self) -> None:
        while self.running:
            try:
                await self.serve()
            except BrokerError as error:
                self.error = str(error)
                if self.running:
                    # A DSN may hold a password.
                    servers = ", ".join(map(str, self.params.broker.servers)) or "database"
                    self.warn_throttled("connection", f"{servers}: {error}; trying again")
            except Exception as error:  # noqa: BLE001 - a bug or a stray cancellation only costs this connection
                if not self.running and isinstance(error, CancelledError):
                    return
                self.error = "internal error"
                log.failure("{label} has failed", label=self.label)
            finally:
                self.up = False

            self.counts.failed += 1
            self._failures += 1
            self.params = attrs.evolve(self.params, attempt=self.params.attempt + 1)
            if self.running:
                with suppress(CancelledError):
                    await self.back_off(self._failures)

    # --- IService

    def startService(self) -> None:
        """Start connecting, and reconnect after every failure."""
        Service.startService(self)
        self._task = Deferred.fromCoroutine(self._reconnect_loop())

    def stopService(self) -> Deferred[None]:
        """Cancel work in flight. The Deferred fires when the connection is closed."""
        Service.stopService(self)
        task, self._task = self._task, None
        if task is None:
            return succeed(None)
        task.cancel()
        return task


def repeat(clock: IReactorTime, interval_s: float, function: Callable[[], object]) -> LoopingCall:
    """Call ``function`` every ``interval_s``, starting after the first interval. Return the ``LoopingCall``."""
    loop = LoopingCall(function)
    loop.clock = clock
    loop.start(interval_s, now=False)
    return loop


class Wakeup:
    """Wakes a waiting coroutine when there is work to do.

    The coroutine resumes in a later reactor iteration. This avoids reentrant calls, and lets the coroutine handle all
    the work from one iteration as a single batch.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._call: Any = None
        self._is_set = False

    def set(self) -> None:
        """Signal that there is work to do."""
        if not self._is_set:
            self._is_set = True
            if self._call is not None and self._call.active():
                self._call.reset(0)

    def clear(self) -> None:
        """Reset the signal, before processing the pending work."""
        self._is_set = False

    def wait(self) -> Deferred[None]:
        """Return a Deferred that fires when there is work to do, or after ``IDLE_S`` at the latest.

        There is work to do if ``set`` has been called since the last ``clear``.
        """
        waiting: Deferred[None] = Deferred(lambda _: call.cancel())
        call = self._call = self._clock.callLater(0 if self._is_set else IDLE_S, waiting.callback, None)
        return waiting


class ReceiveBuffer:
    """Buffers the records that a broker pushes until they are read. ``error`` is set when the connection is lost."""

    WAITING_BATCHES_MAX: Final = 50
    """The buffer limit, in batches.

    Messages that require an acknowledgement normally stay below this limit, because the broker stops sending when too
    many are unacknowledged. Other messages keep arriving, and may be dropped when the buffer is full.
    """

    def __init__(self, clock: IReactorTime, batch_max: int) -> None:
        self.error = ""
        self._batch_max = batch_max
        self._records: list[BrokerRecord] = []
        self._wakeup = Wakeup(clock)

    def add(self, record: BrokerRecord) -> None:
        """Buffer a record. On overflow, fail the connection, so that the loss is counted and logged."""
        if len(self._records) >= self._batch_max * self.WAITING_BATCHES_MAX:
            self.lost(f"more than {len(self._records)} messages are waiting (batch_max); some were dropped")
        elif not self.error:
            self._records.append(record)
            self._wakeup.set()

    def lost(self, reason: str) -> None:
        """Mark the connection as lost. Only the first reason is kept."""
        self.error = self.error or reason
        self._wakeup.set()

    def wake(self) -> None:
        """Make ``read`` return, even if there are no records."""
        self._wakeup.set()

    def check(self) -> None:
        """Raise ``BrokerError`` if the connection is lost."""
        if self.error:
            raise BrokerError(self.error)

    async def read(self) -> list[BrokerRecord]:
        """Return up to ``batch_max`` records, waiting up to ``IDLE_S`` if there are none."""
        if not self._records and not self.error:
            await self._wakeup.wait()
        self.check()
        self._wakeup.clear()
        records = self._records[: self._batch_max]
        self._records = self._records[self._batch_max :]
        return records
