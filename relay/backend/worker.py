"""The ``Worker`` class, which runs blocking job handlers in threads.

An asyncio client in the calling thread receives the jobs and renews their leases.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import signal
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import msgspec

from relay.backend.api import Backend
from relay.errors import ConfigError, RelayError
from relay.wire.names import check_name

if TYPE_CHECKING:
    from relay.client import Client, Consumption, Delivery

_POLL_S: Final = 0.05

_log = logging.getLogger("relay.backend")


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A queue message, as passed to a ``Worker``'s handler.

    Attributes:
        value: The decoded body.
        name: The message's name, which by default is that of the queue.
        offset: The message's number in the queue. It stays the same on a retry.
        deliveries: How many times the job has been delivered, including this time.
        metadata: The sender's metadata.
    """

    value: Any
    name: str = ""
    offset: int = 0
    deliveries: int = 1
    metadata: Mapping[str, str] = {}


_Handler = TypeVar("_Handler", bound=Callable[[Job], object])


class _Registration(NamedTuple):
    handler: Callable[[Job], object]
    threads: int


class Worker:
    """Consumes queues with ordinary functions, which may block and use an ORM.

    A job is acknowledged when its handler returns, and retried with the queue's backoff if the handler raises. Its
    lease is renewed for as long as the handler runs. Django's database connections are closed after each job.

    Args:
        backend: Signs the worker's tokens, so it needs a ``secret``.
        urls: The nodes' client addresses, as further positional arguments. The default is the WebSocket at ``/ws``
            below the back end's URL.
        user: The worker's user name. Choose one that none of your users can have.
        shutdown_s: How long running jobs may continue after ``stop``. Unfinished ones then return to their queues.
        settings: Other arguments of ``relay.client.connect``, such as ``options`` or a ``token`` of your own.
    """

    def __init__(
        self, backend: Backend, *urls: str, user: str = "relay:worker", shutdown_s: float = 20.0, **settings: Any
    ) -> None:
        if "urls" in settings:
            raise ConfigError("give the URLs as positional arguments: Worker(backend, url, other_url)")

        self._backend = backend
        self._urls = urls or (backend._transport._websocket_url,)
        self._user = user
        self._shutdown_s = shutdown_s
        self._settings = settings
        self._registrations: dict[str, _Registration] = {}
        self._consumers: list[Consumption] = []
        self._running_count = 0
        self._is_stopping = False
        self._error: RelayError | None = None

    def job(self, queue: str, *, threads: int = 4) -> Callable[[_Handler], _Handler]:
        """Return a decorator that registers the handler of ``queue``. Up to ``threads`` of its jobs run at once."""
        check_name(queue)
        if threads < 1:
            raise ConfigError(f"threads: expected at least 1, not {threads}")

        def register(handler: _Handler) -> _Handler:
            if queue in self._registrations:
                raise ConfigError(f"the queue {queue} already has a handler")
            self._registrations[queue] = _Registration(handler, threads)
            return handler

        return register

    def run(self) -> None:
        """Process jobs until ``stop`` is called or, in the main thread, until SIGTERM or SIGINT.

        The worker waits for a node that is unreachable, and reconnects by itself.

        Raises:
            RelayError: If the node rejects the worker's token or one of its queues.
        """
        if not self._registrations:
            raise ConfigError("the worker has no handlers; register one with @worker.job(QUEUE)")
        if "token" not in self._settings:
            self._sign_token()  # The client would retry for ever if the secret were missing.

        with ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                for number in (signal.SIGTERM, signal.SIGINT):
                    previous_handler = signal.signal(number, lambda *_: self.stop())
                    stack.callback(signal.signal, number, previous_handler)
            asyncio.run(self._serve())
        if self._error is not None:
            raise self._error

    def stop(self) -> None:
        """Make ``run`` take no more jobs, and return when the running ones have finished. Any thread may call this."""
        self._is_stopping = True

    def _sign_token(self) -> str:
        return self._backend.token(self._user, permissions={"consume": list(self._registrations)})

    async def _serve(self) -> None:
        from relay.client import connect  # Imported lazily, because a web process does not need the client.

        settings: dict[str, Any] = {"token": self._sign_token, "keep_trying": True, **self._settings}
        connecting = asyncio.create_task(connect(*self._urls, **settings))
        await _wait_until(lambda: connecting.done() or self._is_stopping)
        if not connecting.done():
            connecting.cancel()
            return

        async with connecting.result() as client:
            self._start_consumers(client)
            await _wait_until(lambda: self._is_stopping)
            await self._finish_jobs()

    def _start_consumers(self, client: Client) -> None:
        for queue, (handler, threads) in self._registrations.items():
            # Credits alone are no limit, because a new session gets new ones while earlier jobs are still running.
            handle = partial(self._handle, handler, asyncio.Semaphore(threads))
            self._consumers.append(client.consume(queue, handle, credits=threads, on_end=self._on_consumer_ended))

    def _on_consumer_ended(self, error: RelayError | None) -> None:
        if not self._is_stopping:
            self._error = error
            self.stop()

    async def _finish_jobs(self) -> None:
        # The node's confirmation is not awaited, because the node may be unreachable.
        for consumer in self._consumers:
            consumer._abandon()
        try:
            await asyncio.wait_for(_wait_until(lambda: self._running_count == 0), self._shutdown_s)
        except TimeoutError:
            _log.warning("%d jobs did not finish within shutdown_s, and will be retried", self._running_count)

    async def _handle(
        self, handler: Callable[[Job], object], free_threads: asyncio.Semaphore, delivery: Delivery
    ) -> None:
        job = Job(
            value=delivery.value,
            name=delivery.name,
            offset=delivery.offset,
            deliveries=delivery.deliveries,
            metadata=delivery.metadata,
        )
        async with free_threads:
            if self._is_stopping:
                await delivery.release()
                return

            outcome: Future[None] = Future()
            outcome.set_running_or_notify_cancel()
            context = contextvars.copy_context()
            run = partial(context.run, _run_job, handler, job, outcome)
            # Unlike an executor's threads, a daemon thread cannot keep the process alive after shutdown_s.
            threading.Thread(target=run, name=delivery.queue, daemon=True).start()
            self._running_count += 1
            try:
                await asyncio.wrap_future(outcome)
            except RuntimeError:
                # The client logs the failure in this task, which is the job's own. A tracker reads the variables then.
                for variable, value in context.items():
                    variable.set(value)
                raise
            finally:
                self._running_count -= 1


def _run_job(handler: Callable[[Job], object], job: Job, outcome: Future[None]) -> None:
    try:
        result = handler(job)
        if asyncio.iscoroutine(result):  # An ``async def`` handler has not done its work yet.
            asyncio.run(result)
    except BaseException as error:  # noqa: BLE001 - the client logs it and returns the job to its queue
        # It is wrapped, because asyncio treats some exceptions specially, such as SystemExit and StopIteration.
        failure = RuntimeError(f"the job failed with {error!r}")
        failure.__cause__ = error
        outcome.set_exception(failure)
    else:
        outcome.set_result(None)
    finally:
        django_db = sys.modules.get("django.db")
        if django_db is not None:
            django_db.connections.close_all()


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - a plain flag is safe to set from signal handlers and other threads
        await asyncio.sleep(_POLL_S)
