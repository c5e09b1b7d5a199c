"""The ``Worker`` class, which runs job handlers.

An asyncio client in the calling thread receives the jobs and renews their leases. With ``serve``, coroutines run on
that client's loop, and other handlers in pooled threads. With ``run``, each job has a new thread, and a new loop
if it needs one.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
import sys
import weakref
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, ExitStack, closing, nullcontext, suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from relay.backend._all_realms import WARNING_INTERVAL_S, AllRealms, Requester
from relay.backend._signals import is_sigterm_taken, stopping_on_signals
from relay.backend._threads import FreshThreads, PooledThreads
from relay.backend.api import Backend
from relay.backend.async_api import AsyncBackend
from relay.errors import ConfigError, DeadlineExceeded, RelayError
from relay.util.decimal_context import call_with_own_decimal_context
from relay.util.error_text import format_message
from relay.util.retired_arguments import check_retired_argument
from relay.wire.bodies import body_of, decode_body
from relay.wire.job_tracking import FailJob, JobInterrupted, RetryJob
from relay.wire.names import EVERY_REALM, check_name

if TYPE_CHECKING:
    from relay.client import Changed, Client, Consumption, Delivery
    from relay.client.job_attempt import JobAttempt, JobPolicy
    from relay.client.job_results import JobResults

_POLL_S: Final = 0.05
_EMPTY_VISIT_S: Final = 0.25
"""How long a worker for all realms waits for the job that it was sent to, which another worker may have taken."""
_LOOP_ERRORS: Final = ("Event loop is closed", "attached to a different loop", "bound to a different event loop")
"""asyncio has no exception class for these."""
_LOOP_ADVICE: Final = "run() gives each job a new event loop; to share clients, use asyncio.run(worker.serve())"


_log = logging.getLogger("relay.backend")


class Job(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A queue message, as passed to a ``Worker``'s handler.

    Attributes:
        value: The decoded body.
        name: The message's name, which by default is that of the queue.
        offset: The message's number in the queue. It stays the same on a retry.
        deliveries: How many times the job has been delivered, including this time.
        metadata: The sender's metadata.
        realm: The realm in which the job was enqueued.
    """

    value: Any
    name: str = ""
    offset: int = 0
    deliveries: int = 1
    metadata: Mapping[str, str] = {}
    realm: str = "default"

    @property
    def interruption(self) -> str:
        """Why the handler should stop: ``time limit``, ``cancelled``, ``lease lost`` or ``shutdown``; otherwise ""."""
        delivery: Delivery | None = getattr(self, "_delivery", None)
        return "" if delivery is None else delivery.interruption

    def decode[T](self, type: type[T]) -> T:
        """Return the body as ``type``: a generated Protobuf class, or any type that msgspec or pydantic supports.

        Raises ``BadBody`` if the body does not fit.
        """
        delivery: Delivery | None = getattr(self, "_delivery", None)
        if delivery is not None:
            return delivery.decode(type)
        value: T = decode_body(*body_of(self.value), type)  # A test has constructed this job, or it was pickled.
        return value

    def progress(self, value: Any) -> None:
        """Show a JSON value of up to 4 KiB to the job's followers, who then get the handler's return value too."""
        delivery: Delivery | None = getattr(self, "_delivery", None)
        if delivery is not None:
            delivery.progress(value)

    def check(self) -> None:
        """Raise ``JobInterrupted`` if the job was cancelled, is past its time limit, or is no longer this worker's.

        Call this between the steps of a job. It does not wait: the worker starts to watch for a cancellation at the
        first call, or with ``cancellable`` at the start of the job.
        """
        delivery: Delivery | None = getattr(self, "_delivery", None)
        if delivery is not None:
            delivery.check()


class _Registration(NamedTuple):
    handler: Callable[[Job], object]
    policy: JobPolicy


class _Runner(NamedTuple):
    """Runs the handler of one queue.

    Attributes:
        turns: Limits its running jobs. Credits alone do not, because a new session gets new ones.
        shares_loop: Whether its coroutines run on the worker's loop.
        needs_thread: Whether calling it may block.
    """

    handler: Callable[[Job], object]
    results: JobResults
    threads: FreshThreads | PooledThreads
    turns: asyncio.Semaphore
    shares_loop: bool
    needs_thread: bool

    async def run(self, job: Job, delivery: Delivery) -> object:
        """Return what the job's followers get of the handler's result, or raise the handler's error."""
        if self.needs_thread:
            result = await self._call_in_thread(job, delivery)
        else:
            result = call_with_own_decimal_context(self.handler, job)
        if not inspect.iscoroutine(result):
            return result

        try:
            if delivery._attempt is not None:
                delivery._attempt.is_in_thread = False
                delivery._attempt.check()  # It may have been interrupted while a decorator ran in a thread.
            value = await result
        except SystemExit as error:  # asyncio would end all other jobs too.
            raise _wrap(error) from error
        finally:
            result.close()
        return self.prepare_result(value, delivery)

    def prepare_result(self, value: object, delivery: Delivery) -> object:
        """Return what the job's followers get of the handler's return value."""
        if value is None or not delivery.tracked:
            return None
        return self.results.prepare(value, delivery._has_reported_progress())

    async def _call_in_thread(self, job: Job, delivery: Delivery) -> object:
        outcome = asyncio.get_running_loop().create_future()
        context = contextvars.copy_context()
        # The future will hold the job's error, so no frame in that error's traceback may keep the future.
        complete = partial(_complete_from_thread, weakref.ref(outcome))
        run_job = partial(_run_job, self, job, delivery, complete)
        self.threads.submit(partial(context.run, call_with_own_decimal_context, run_job))
        try:
            result = await outcome
        except RuntimeError, FailJob:
            # The client logs the failure in this task, which is the job's own. A tracker reads the variables then.
            _adopt_variables(context)
            raise
        finally:
            del outcome
        if inspect.iscoroutine(result):
            _adopt_variables(context)
        return result


class Worker:
    """Consumes queues with coroutines, or with ordinary functions, which may block and use an ORM.

    A job is acknowledged when its handler returns, and retried with the queue's backoff if the handler raises. Its
    lease is renewed while the handler runs: up to its time limit, or without one for an hour (``held_s_max``). Django's
    database connections are closed after each job.

    Args:
        backend: Signs the worker's tokens, so it needs a ``secret``. The worker works in its realm. With
            ``backend.realm("*")``, it serves all realms in turn, which needs an API key with ``realm: "*"``.
        urls: The nodes' client addresses, as further positional arguments. The default is the WebSocket at ``/ws``
            below each of the back end's URLs.
        user: The worker's user name. Choose one that none of your users can have.
        shutdown_s: How long running jobs may continue after ``stop``. Unfinished ones then return to their queues,
            without counting as failures.
        settings: Other arguments of ``relay.client.connect``, such as ``options`` or a ``token`` of your own.
    """

    def __init__(
        self,
        backend: Backend | AsyncBackend,
        *urls: str,
        user: str = "relay:worker",
        shutdown_s: float = 20.0,
        **settings: Any,
    ) -> None:
        if "urls" in settings:
            raise ConfigError("give the URLs as positional arguments: Worker(backend, url, other_url)")
        if "token" in settings and backend.realm_name == EVERY_REALM:
            raise ConfigError("token: no token is for all realms; omit it, and give the back end a secret")

        self._backend = backend
        self._urls = urls
        self._user = user
        self._shutdown_s = shutdown_s
        self._settings = settings
        self._registrations: dict[str, _Registration] = {}
        self._consumers: set[Consumption] = set()
        self._all_realms: AllRealms | None = None
        self._running_count = 0
        self._is_stopping = False
        self._error: BaseException | None = None

    def job[Handler: Callable[[Job], object]](
        self,
        queue: str,
        *,
        threads: int = 4,
        time_limit_s: float | None = None,
        track: bool = False,
        cancellable: bool = False,
        validate_results: bool = True,
    ) -> Callable[[Handler], Handler]:
        """Return a decorator that registers the handler of ``queue``. Up to ``threads`` of its jobs run at once.

        Args:
            time_limit_s: How long each attempt may take. ``Job.check`` then raises, and the attempt fails.
            track: Send the handler's return value to the followers of a tracked job. That needs no option if the
                handler declares its return type, or has called ``Job.progress``.
            cancellable: Cancel a coroutine when its job is cancelled, or is no longer this worker's. Without this, only
                ``Job.check`` interrupts a handler.
            validate_results: Has no effect, because a result is always filtered by the handler's return annotation.
                False is an error.
        """
        from relay.client.job_attempt import JobPolicy  # Imported lazily, like the rest of the client.

        check_retired_argument("validate_results", validate_results)
        check_name(queue)
        if threads < 1:
            raise ConfigError(f"threads: expected at least 1, not {threads}")
        policy = JobPolicy(time_limit_s=time_limit_s, track=track, cancellable=cancellable, threads=threads)

        def register(handler: Handler) -> Handler:
            if queue in self._registrations:
                raise ConfigError(f"the queue {queue} already has a handler")
            self._registrations[queue] = _Registration(handler, policy)
            return handler

        return register

    async def serve(self) -> None:
        """Process jobs until ``stop`` is called, the task is cancelled, or the process gets SIGTERM or SIGINT.

        Coroutines run on the current event loop, so they can share clients, and must not block. Other handlers run in
        pooled threads. If the program handles SIGTERM itself, both signals are left to it.

        The worker waits for a node that is unreachable, and reconnects by itself.

        Raises:
            RelayError: If the node rejects the worker's token or one of its queues.
            DeadlineExceeded: If all threads of a queue ignore their time limit. Exit, and let a supervisor restart.
        """
        with nullcontext() if is_sigterm_taken() else stopping_on_signals(self.stop):
            await self._serve(shares_loop=True)

    def run(self) -> None:
        """Process jobs like ``serve``, but give each job a new thread, and each coroutine a new event loop in it.

        Coroutines may therefore block, but cannot share clients. In the main thread, this always takes the signals.
        The worker waits for a node that is unreachable, and reconnects by itself.

        Raises:
            RelayError: If the node rejects the worker's token or one of its queues.
            DeadlineExceeded: If all threads of a queue ignore their time limit. Exit, and let a supervisor restart.
        """
        with stopping_on_signals(self.stop):
            asyncio.run(self._serve(shares_loop=False))

    def stop(self) -> None:
        """Make the worker take no more jobs, and end when the running ones have finished. Any thread may call this."""
        self._is_stopping = True

    def _sign_token(self, realm: str) -> str:
        backend = self._backend.realm(realm) if realm else self._backend
        return backend.token(self._user, permissions={"consume": list(self._registrations)})

    async def _serve(self, shares_loop: bool) -> None:
        if not self._registrations:
            raise ConfigError("the worker has no handlers; register one with @worker.job(QUEUE)")
        # A worker for all realms logs in once too, so that a wrong secret fails now, and not with each tenant's job.
        serves_all_realms = self._backend.realm_name == EVERY_REALM
        first_realm = "default" if serves_all_realms else self._backend.realm_name
        if "token" not in self._settings:
            self._sign_token(first_realm)  # The client would retry for ever if the secret were missing.
        client = await self._connect_unless_stopped(first_realm)
        if client is None:
            return

        async with AsyncExitStack() as cleanup:
            threads = cleanup.enter_context(ExitStack())  # They are closed after the clients.
            await cleanup.enter_async_context(client)
            clients = {client}
            if serves_all_realms:
                await client.close()
                self._all_realms = AllRealms(self._backend, self._backend._wait_s, self._connect, self._fail)
                cleanup.push_async_callback(self._all_realms.close)
                clients = self._all_realms.clients
            elif self._backend._api_key and "token" not in self._settings:
                await self._check_realm_of_key()
            self._start_consumers(client, shares_loop, threads)
            try:
                await _wait_until(lambda: self._is_stopping)
            finally:
                self.stop()  # A cancellation is an orderly stop too.
                await self._finish_jobs(clients, interrupts=shares_loop)
        if self._error is not None:
            raise self._error

    async def _check_realm_of_key(self) -> None:
        """Raise ``ConfigError`` if the back end's jobs go to another realm than the one that it has signed for."""
        try:
            with closing(Requester(self._backend)) as api:
                await api.request("whoami")  # Any request after a token makes the back end compare the two.
        except ConfigError:
            raise
        except RelayError as error:  # A worker needs no access to the HTTP API.
            _log.warning("the worker cannot check that its API key is for the realm in which it works: %s", error)

    async def _connect(self, realm: str, **defaults: Any) -> Client:
        from relay.client import connect  # Imported lazily, because a web process does not need the client.

        settings: dict[str, Any] = {"token": partial(self._sign_token, realm), "realm": realm, "keep_trying": True}
        settings |= defaults | self._settings
        urls = self._urls or [endpoint.websocket_url for endpoint in self._backend._transport.settings.endpoints]
        return await connect(*urls, **settings)

    async def _connect_unless_stopped(self, realm: str) -> Client | None:
        connecting = asyncio.create_task(self._connect(realm, on_state=_ConnectionLog()))
        try:
            await _wait_until(lambda: connecting.done() or self._is_stopping)
        except asyncio.CancelledError:
            if not connecting.cancel() and not connecting.cancelled() and connecting.exception() is None:
                await connecting.result().close()
            raise
        if connecting.done():
            return connecting.result()
        connecting.cancel()
        return None

    def _start_consumers(self, client: Client, shares_loop: bool, cleanup: ExitStack) -> None:
        from relay.client.job_results import JobResults  # Imported lazily, like the rest of the client.

        for queue, (handler, policy) in self._registrations.items():
            results = JobResults(handler, policy.track, client._driver.callbacks.warn)
            threads = PooledThreads(queue, policy.threads) if shares_loop else FreshThreads(queue)
            cleanup.callback(threads.close)
            needs_thread = not (shares_loop and inspect.iscoroutinefunction(handler))
            runner = _Runner(handler, results, threads, asyncio.Semaphore(policy.threads), shares_loop, needs_thread)
            if self._all_realms is not None:
                self._all_realms.consume(queue, policy.threads, partial(self._run_one_job, queue, runner, set()))
            else:
                handle = partial(self._handle, runner, client.welcome.realm)
                self._consumers.add(client._consume(queue, handle, policy, policy.threads, self._fail))

    async def _run_one_job(self, queue: str, runner: _Runner, stuck: set[Consumption], client: Client) -> None:
        """Consume until one job has ended. ``stuck`` has the queue's consumers whose handlers ignore a time limit."""
        policy = self._registrations[queue].policy
        # A new session after a reconnection has a new credit, so a second job can arrive while the first one runs.
        running: set[Delivery] = set()
        has_finished = asyncio.Event()

        async def handle(delivery: Delivery) -> object:
            running.add(delivery)
            try:
                return await self._handle(runner, client.welcome.realm, delivery)
            finally:
                consumer._abandon()  # This precedes the ack, which would make room for the realm's next job.
                running.remove(delivery)
                if not running:
                    has_finished.set()

        def on_end(error: RelayError | None) -> None:
            if running and isinstance(error, DeadlineExceeded):
                stuck.add(consumer)
                if len(stuck) >= policy.threads:
                    text = f"{len(stuck)} handlers of queue {queue} ignore their time limit; restart the worker"
                    self._fail(DeadlineExceeded(text))

        consumer = client._consume(queue, handle, msgspec.structs.replace(policy, threads=1), 1, on_end)
        self._consumers.add(consumer)
        try:
            await consumer
            with suppress(TimeoutError):
                await asyncio.wait_for(has_finished.wait(), _EMPTY_VISIT_S)
            if running:
                await has_finished.wait()
            consumer._abandon()
        finally:
            self._consumers.remove(consumer)
            stuck.discard(consumer)

    def _fail(self, error: BaseException | None) -> None:
        if not self._is_stopping:
            self._error = error
            self.stop()

    async def _finish_jobs(self, clients: set[Client], interrupts: bool) -> None:
        for client in clients:
            client._driver.running_jobs.releases_at_close = self._error is None
        if self._all_realms is not None:
            self._all_realms.stop()
        # The node's confirmation is not awaited, because the node may be unreachable.
        for consumer in self._consumers:
            consumer._abandon()
        try:
            await asyncio.wait_for(_wait_until(lambda: self._running_count == 0), self._shutdown_s)
        except TimeoutError:
            _log.warning("%d jobs did not finish within shutdown_s, and will be retried", self._running_count)
        finally:
            if interrupts:  # Closing the client then gives them ``close_timeout_s`` to clean up.
                for client in clients:
                    client._driver.running_jobs.interrupt_all()

    async def _handle(self, runner: _Runner, realm: str, delivery: Delivery) -> object:
        attempt = delivery._attempt
        job = Job(
            value=delivery.value,
            name=delivery.name,
            offset=delivery.offset,
            deliveries=delivery.deliveries,
            metadata=delivery.metadata,
            realm=realm,
        )
        vars(job)["_delivery"] = delivery  # As a field, it would be pickled and compared.
        async with runner.turns:
            if self._is_stopping:
                await delivery.release()
                return None
            if attempt is not None:
                attempt.check()  # The job may have been cancelled while it waited for a thread.
                attempt.start_clock()

            self._running_count += 1
            try:
                return await runner.run(job, delivery)
            finally:
                self._running_count -= 1


def _adopt_variables(context: contextvars.Context) -> None:
    for variable, value in context.items():
        variable.set(value)


class _ConnectionLog:
    """Logs the state of a worker's connection.

    A lost connection is routine. A failure to connect is a warning, which Python shows even if logging is not set up.
    """

    def __init__(self) -> None:
        self._was_connected = False
        self._next_warning_s = 0.0

    def __call__(self, change: Changed) -> None:
        if change.state == "ready":
            _log.info("the worker is connected")
        elif change.state == "waiting":
            level = logging.INFO
            if not self._was_connected and monotonic() >= self._next_warning_s:
                level = logging.WARNING
                self._next_warning_s = monotonic() + WARNING_INTERVAL_S
            _log.log(level, "the worker has no connection, and will try again: %s", change.reason)
        self._was_connected = change.state == "ready"


def _run_job(runner: _Runner, job: Job, delivery: Delivery, complete: Callable[..., None]) -> None:
    try:
        result = runner.handler(job)
        if runner.shares_loop and inspect.iscoroutine(result):  # A decorator has hidden an ``async def`` handler.
            complete(asyncio.Future.set_result, result)
            return
        if asyncio.iscoroutine(result):  # An ``async def`` handler has not done its work yet.
            attempt = delivery._attempt
            result = asyncio.run(result if attempt is None else _cancel_if_interrupted(result, attempt))
        # This must happen in the job's thread, because reading the attributes of an ORM's row can run queries. A value
        # that nobody gets also stays in this thread, where its finalizer may have to run, as a cursor's does.
        reported = runner.prepare_result(result, delivery)
    except (JobInterrupted, FailJob, RetryJob) as ending:
        complete(asyncio.Future.set_exception, ending)
    except BaseException as error:  # noqa: BLE001 - the client logs it and returns the job to its queue
        complete(asyncio.Future.set_exception, _wrap(error, has_own_loop=not runner.shares_loop))
    else:
        complete(asyncio.Future.set_result, reported)
    finally:
        _close_django_connections()


def _wrap(error: BaseException, has_own_loop: bool = False) -> RuntimeError:
    """Wrap a job's error, because asyncio treats some exceptions specially, such as SystemExit and StopIteration."""
    text = f"the job failed with {format_message(error, repr)}"
    if has_own_loop and any(symptom in text for symptom in _LOOP_ERRORS):
        text = f"{text}; {_LOOP_ADVICE}"
    failure = RuntimeError(text)
    failure.__cause__ = error
    return failure


def _close_django_connections() -> None:
    django_db = sys.modules.get("django.db")
    if django_db is None:
        return
    try:
        django_db.connections.close_all()
    except Exception:  # noqa: BLE001 - a pooled thread must survive this
        _log.exception("Django's database connections could not be closed after a job")


def _complete_from_thread(
    future_ref: weakref.ref[asyncio.Future[object]], setter: Callable[..., None], value: object
) -> None:
    """Call ``setter(future, value)`` in the future's loop, unless the worker has stopped waiting for the job."""
    future = future_ref()
    if future is None:
        return

    def complete() -> None:
        if not future.cancelled():
            setter(future, value)

    with suppress(RuntimeError):  # The loop is closed if the job has outlasted shutdown_s.
        future.get_loop().call_soon_threadsafe(complete)


async def _cancel_if_interrupted(coroutine: Coroutine[Any, Any, object], attempt: JobAttempt) -> object:
    """Run an ``async def`` handler. If the check raises, ``asyncio.run`` cancels the handler and waits for it."""
    task = asyncio.create_task(coroutine)
    while not task.done():
        attempt.check()
        await asyncio.wait([task], timeout=_POLL_S)
    return task.result()


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - a plain flag is safe to set from signal handlers and other threads
        await asyncio.sleep(_POLL_S)
