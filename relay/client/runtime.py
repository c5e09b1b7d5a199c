"""The client's interface to an event loop, and a one-shot event that works on any loop.

``relay.client.aio`` implements the interface for asyncio, and ``relay.client.tx`` for Twisted.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from relay.client.protocol.reconnect import Address
from relay.errors import ConfigError
from relay.util.cycles import copy_error

if TYPE_CHECKING:
    from relay.client.transports.adapter import TransportAdapter


class Waiter(Protocol):
    """A future that is awaited once. Only the first result counts."""

    def succeed(self, value: Any) -> None:
        """Complete with ``value``."""

    def fail(self, error: BaseException) -> None:
        """Complete by raising ``error``."""

    def __await__(self) -> Generator[Any, Any, Any]:
        """Wait for the result."""


class Task(Protocol):
    """A timer or background operation that can be cancelled."""

    def cancel(self) -> object:
        """Cancel it, unless it has already finished."""


class Transport(Protocol):
    """An open connection."""

    def write(self, data: bytes) -> object:
        """Send ``data``, buffering it if necessary."""

    def close(self) -> object:
        """Close after sending all buffered data."""

    def abort(self) -> object:
        """Close immediately."""


class Runtime(Protocol):
    """The services that the client needs from an event loop."""

    def now(self) -> float:
        """Return the time in seconds on a monotonic clock."""

    def call_at(self, at: float, call: Callable[[], None]) -> Task:
        """Schedule ``call()`` for the time ``at``."""

    def waiter(self) -> Waiter:
        """Create a future."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> Task:
        """Run ``coroutine`` in the background. It must not raise anything except cancellation."""

    def open(self, address: Address, line: TransportAdapter) -> Task:
        """Connect to ``address``, and report the outcome to the transport adapter ``line``.

        If the returned task is cancelled, the attempt ends and nothing is reported.
        """

    def watch(self, descriptor: int, readable: Callable[[], None]) -> Task:
        """Call ``readable()`` whenever ``descriptor`` is readable, until the task is cancelled."""

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of ``host``. Raises ``Unavailable``."""

    def random_bytes(self, size: int) -> bytes:
        """Return ``size`` cryptographically secure random bytes."""

    def report(self, what: str, error: BaseException) -> None:
        """Log an error that no caller is waiting for."""


@runtime_checkable
class _ThreadAware(Protocol):
    """An optional extension of ``Runtime`` for code that may run outside the event loop."""

    def _check_caller(self) -> None:
        """Raise ``_WrongEventLoop`` unless the calling code may use the client."""

    def _call_soon_threadsafe(self, call: Callable[[], None]) -> None:
        """Schedule ``call()`` from any thread, or from a finalizer."""


class _WrongEventLoop(ConfigError, RuntimeError):
    """The client was used outside its event loop. asyncio reports this mistake as a ``RuntimeError`` too."""

    def __init__(self, remedy: str) -> None:
        super().__init__(
            "this client can only be used in the thread and event loop that connected it, so nothing was sent; "
            f"use relay.backend in synchronous code, or {remedy} while that loop is running"
        )


async def sleep(runtime: Runtime, seconds: float) -> None:
    """Wait on the client's event loop."""
    waiter = runtime.waiter()
    timer = runtime.call_at(runtime.now() + seconds, partial(waiter.succeed, None))
    try:
        await waiter
    finally:
        timer.cancel()


class OneShotEvent:
    """An event that fires once and can have many waiters."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._waiters: list[Waiter] = []
        self._fired = False
        self._error: BaseException | None = None

    def fire(self, error: BaseException | None = None) -> None:
        """Fire the event, which wakes all current and future waiters. Later calls do nothing.

        If ``error`` is given, it is raised in each waiter.
        """
        if not self._fired:
            self._fired = True
            self._error = error
            waiters = self._waiters
            self._waiters = []
            for waiter in waiters:
                waiter.succeed(None)

    async def wait(self) -> None:
        """Wait for the event, and raise its error if it has one."""
        if not self._fired:
            waiter = self._runtime.waiter()
            self._waiters.append(waiter)
            try:
                await waiter
            finally:
                if waiter in self._waiters:
                    self._waiters.remove(waiter)
        if self._error is not None:
            raise copy_error(self._error)
