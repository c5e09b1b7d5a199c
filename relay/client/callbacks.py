"""Calls the application's callbacks and isolates the client from their exceptions."""

from __future__ import annotations

import inspect
import logging
from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, Protocol

from relay.client.events import Answer, Event
from relay.client.launcher import CallbackKind, DirectLauncher, Launcher
from relay.client.log_throttle import ErrorLogThrottle
from relay.client.mistakes import MistakeWarnings
from relay.client.protocol.effects import Changed
from relay.client.runtime import Runtime, Task
from relay.errors import InternalError, RelayError
from relay.util.error_text import format_message
from relay.wire._handler_errors import for_caller, has_invalid_data
from relay.wire.typed.results.converter import ResultConverter
from relay.wire.typed.unenforced import refuse_gaps

RAISED: Final = (Exception, CancelledError)
"""The exceptions that are caught when calling synchronous application code.

A callback raises ``CancelledError`` if it calls ``result()`` on a cancelled task. If that exception were not caught,
asyncio would close the connection. ``SystemExit`` and similar exceptions propagate.
"""


EXITS: Final = (SystemExit, KeyboardInterrupt)
"""These are caught too inside the node, where they must end only one call."""


class CallbackHost(Protocol):
    """Runs the callbacks of a client inside the node, and is told about their errors."""

    def launcher(self, kind: CallbackKind, name: str) -> Launcher:
        """Return the launcher for a callback that the application is registering."""

    def callback_failed(self, what: str, error: BaseException) -> None:
        """Note the error of a provider or a callback."""

    def count_overruns(self, change: int) -> None:
        """Note that a block goes on without its lock (1), or that such a block has ended (-1)."""

    def job_failed(self, queue: str, error: BaseException, propagates: bool) -> str:
        """Note the error of a consumer, and return the reason to store with the job.

        Args:
            propagates: Whether the application's code goes on to receive the exception.
        """

    def mask(self, text: str) -> str:
        """Return ``text`` without the application's secrets."""

    def is_caused_by_stop(self, error: BaseException) -> bool:
        """Return whether the node's stop may have caused a job's error."""


def _warn(runtime: Runtime, text: str) -> None:
    warn = getattr(runtime, "_warn", logging.getLogger("relay.client").warning)
    warn(text)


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
        self._host: CallbackHost | None = getattr(runtime, "callback_host", None)
        self._runtime = runtime
        self._log_throttle = ErrorLogThrottle(runtime.now)
        self.mistakes = MistakeWarnings(partial(_warn, runtime))  # A bound method would make a cycle.
        exits = () if self._host is None else EXITS
        self.raised: tuple[type[BaseException], ...] = (*RAISED, *exits)
        self.failures: tuple[type[BaseException], ...] = (Exception, *exits)  # The same for awaiting.
        self._launcher = self.create_launcher("callback", "a callback of the client")

    def create_launcher(self, kind: CallbackKind, name: str) -> Launcher:
        """Return the launcher for a callback that the application is registering."""
        return DirectLauncher(self._runtime) if self._host is None else self._host.launcher(kind, name)

    def create_converter(self, handler: Callable[..., Any]) -> ResultConverter:
        """Return the converter for a handler's results. Raises ``ConfigError`` if its annotation cannot be applied."""
        converter = ResultConverter.for_handler(handler, envelope=Answer)
        refuse_gaps(converter.gaps)
        return converter

    def call(self, callback: Callable[..., Any] | None, *args: object) -> None:
        """Call ``callback`` unless it is None.

        Exceptions are logged. If the callback returns a coroutine, it runs in the background.
        """
        if callback is not None:
            self._launcher.start(None, self.call_guarded, callback, *args)

    def call_guarded(self, callback: Callable[..., Any], *args: object) -> Coroutine[Any, Any, None] | None:
        result = self.begin(callback, *args)
        return None if result is None else self.guard(result, f"the callback {callback!r}")

    def launch(self, coroutine: Coroutine[Any, Any, None]) -> Task:
        """Run a coroutine that calls the application's code in the background. It must handle that code's errors."""
        return self._launcher.start(None, lambda: coroutine)

    def begin(self, callback: Callable[..., Any], *args: object) -> Awaitable[Any] | None:
        """Call ``callback`` and return its result if that is awaitable. Exceptions are logged."""
        try:
            result = callback(*args)
        except self.raised as error:
            self.report(f"the callback {callback!r}", error)
            return None
        return result if result is not None and inspect.isawaitable(result) else None

    def notice(self, name: str, error: RelayError) -> None:
        """Pass an error that no caller is waiting for to ``on_notice``, or log it."""
        if self._on_notice is None:
            self.report(name or "an unacknowledged message", error)
        else:
            self.call(self._on_notice, name, error)

    def notice_lost_job(self, queue: str, error: RelayError) -> None:
        """Pass the refusal of a late ack or nack to ``on_notice``, or warn of it. It is no error of the application."""
        if self._on_notice is not None:
            self.notice(queue, error)
            return
        what = f"a job of queue {queue} ended after its lease was lost, so another consumer may have run it too"
        suppressed_note = self._log_throttle.due(what)
        if suppressed_note is not None:
            self.warn(f"{what}: {error}{suppressed_note}")

    async def guard(self, awaitable: Awaitable[Any], what: str) -> None:
        """Await ``awaitable`` and log any exception."""
        try:
            await awaitable
        except self.failures as error:
            self.report(what, error)

    def spawn(self, awaitable: Awaitable[Any], what: str) -> Task:
        """Await ``awaitable`` in the background and log any exception."""
        return self._runtime.spawn(self.guard(awaitable, what))

    def error_for_caller(self, procedure: str, raised: BaseException) -> RelayError:
        """Return the error that answers a call whose handler has raised, and log it if it is a bug."""
        if not isinstance(raised, RelayError):
            self.report(f"the provider of {procedure}", raised)
            return InternalError("the provider failed")
        if has_invalid_data(raised):
            self.report(f"the provider of {procedure} raised an error whose data is not valid JSON", raised)
        return for_caller(raised, procedure)

    def report(self, what: str, error: BaseException) -> None:
        """Pass an error to the host, and log it."""
        if self._host is not None:
            self._host.callback_failed(what, error)
        self.log_error(what, error)

    def count_overruns(self, change: int) -> None:
        if self._host is not None:
            self._host.count_overruns(change)

    def note_failed_job(self, queue: str, error: BaseException, propagates: bool = False) -> str:
        """Pass a consumer's error to the host, and return the reason to store with the job."""
        if self._host is None:
            return f"{type(error).__name__}: {format_message(error)}"
        return self._host.job_failed(queue, error, propagates)

    def mask(self, text: str) -> str:
        return text if self._host is None else self._host.mask(text)

    def is_caused_by_stop(self, error: BaseException) -> bool:
        return self._host is not None and self._host.is_caused_by_stop(error)

    def warn(self, text: str) -> None:
        """Log a warning, with the standard library unless the runtime has a log of its own."""
        _warn(self._runtime, text)

    def log_error(self, what: str, error: BaseException) -> None:
        """Log an error, subject to a rate limit."""
        suppressed_note = self._log_throttle.due(f"{what} {type(error).__name__}")
        if suppressed_note is not None:
            self._runtime.report(what + suppressed_note, error)
