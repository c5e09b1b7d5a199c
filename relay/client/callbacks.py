"""Calls the application's callbacks and isolates the client from their exceptions."""

from __future__ import annotations

import inspect
from asyncio import CancelledError
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from relay.client.events import Event
from relay.client.log_throttle import ErrorLogThrottle
from relay.client.protocol.effects import Changed
from relay.client.runtime import Runtime, Task
from relay.errors import InternalError, RelayError
from relay.wire._handler_errors import for_caller, has_invalid_data

RAISED: Final = (Exception, CancelledError)
"""The exceptions that are caught when calling synchronous application code.

A callback raises ``CancelledError`` if it calls ``result()`` on a cancelled task. If that exception were not caught,
asyncio would close the connection. ``SystemExit`` and similar exceptions propagate.
"""


class ErrorObserver(Protocol):
    """Is told about every error of the application's code. The node uses one for the clients that run inside it."""

    def callback_failed(self, what: str, error: BaseException) -> None:
        """Note the error of a provider or a callback."""

    def job_failed(self, queue: str, error: BaseException) -> str:
        """Note the error of a consumer, and return the reason to store with the job."""


class Callbacks:
    """Holds the callbacks that were passed to ``relay.client.api.open_client``, and calls application code safely."""

    def __init__(
        self,
        runtime: Runtime,
        on_state: Callable[[Changed], Any] | None = None,
        on_gap: Callable[[int], Any] | None = None,
        on_notice: Callable[[str, RelayError], Any] | None = None,
        on_unclaimed: Callable[[Event], Any] | None = None,
        on_recovered: Callable[[str, bool], Any] | None = None,
    ) -> None:
        self.on_state = on_state
        self.on_gap = on_gap
        self.on_unclaimed = on_unclaimed
        self.on_recovered = on_recovered
        self._on_notice = on_notice
        self.observer: ErrorObserver | None = None
        self._runtime = runtime
        self._log_throttle = ErrorLogThrottle(runtime.now)

    def call(self, callback: Callable[..., Any] | None, *args: object) -> None:
        """Call ``callback`` unless it is None.

        Exceptions are logged. If the callback returns a coroutine, it runs in the background.
        """
        if callback is not None:
            result = self.begin(callback, *args)
            if result is not None:
                self.spawn(result, f"the callback {callback!r}")

    def begin(self, callback: Callable[..., Any], *args: object) -> Awaitable[Any] | None:
        """Call ``callback`` and return its result if that is awaitable. Exceptions are logged."""
        try:
            result = callback(*args)
        except RAISED as error:
            self.report(f"the callback {callback!r}", error)
            return None
        return result if result is not None and inspect.isawaitable(result) else None

    def notice(self, name: str, error: RelayError) -> None:
        """Pass an error that no caller is waiting for to ``on_notice``, or log it."""
        if self._on_notice is None:
            self.report(name or "an unacknowledged message", error)
        else:
            self.call(self._on_notice, name, error)

    async def guard(self, awaitable: Awaitable[Any], what: str) -> None:
        """Await ``awaitable`` and log any exception."""
        try:
            await awaitable
        except Exception as error:  # noqa: BLE001 - application code may raise anything
            self.report(what, error)

    def spawn(self, awaitable: Awaitable[Any], what: str) -> Task:
        """Await ``awaitable`` in the background and log any exception."""
        return self._runtime.spawn(self.guard(awaitable, what))

    def _error_for_caller(self, procedure: str, raised: BaseException) -> RelayError:
        """Return the error that answers a call whose handler has raised, and log it if it is a bug."""
        if not isinstance(raised, RelayError):
            self.report(f"the provider of {procedure}", raised)
            return InternalError("the provider failed")
        if has_invalid_data(raised):
            self.report(f"the provider of {procedure} raised an error whose data is not valid JSON", raised)
        return for_caller(raised, procedure)

    def report(self, what: str, error: BaseException) -> None:
        """Pass an error to the observer, and log it."""
        if self.observer is not None:
            self.observer.callback_failed(what, error)
        self.log_error(what, error)

    def note_failed_job(self, queue: str, error: BaseException) -> str:
        """Pass a consumer's error to the observer, and return the reason to store with the job."""
        return f"{type(error).__name__}: {error}" if self.observer is None else self.observer.job_failed(queue, error)

    def log_error(self, what: str, error: BaseException) -> None:
        """Log an error, subject to a rate limit."""
        suppressed_note = self._log_throttle.due(f"{what} {type(error).__name__}")
        if suppressed_note is not None:
            self._runtime.report(what + suppressed_note, error)
