"""Lets a ``Worker`` serve its queues in all realms.

For each free thread, the worker asks the API in which realm a job is ready. It then *visits* that realm: it takes one
job as an ordinary consumer, in a session whose token is for that realm alone. So it holds no job that it cannot start,
and needs nothing for an idle realm. ``relay.core.queues.ready_realms`` makes the realms take turns.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from relay.backend.api import Backend
from relay.backend.async_api import AsyncBackend
from relay.errors import RelayError

if TYPE_CHECKING:
    from relay.client import Client

POLL_S: Final = 1.0
"""The longest time between two requests for a queue, and the pause after one has failed."""
IDLE_SESSION_S: Final = 0.25
"""A session is kept for a realm's next job only if that follows at once, as in a backlog."""
IDLE_SESSIONS_MAX: Final = 64
WARNING_INTERVAL_S: Final = 60.0

_log = logging.getLogger("relay.backend")


class _IdleSession(NamedTuple):
    client: Client
    realm: str
    expires_at_s: float


class _Queue(NamedTuple):
    name: str
    run_one_job: Callable[[Client], Awaitable[None]]
    free_threads: asyncio.Semaphore


class Requester:
    """Makes the requests of either kind of back end from the worker's loop, one at a time."""

    def __init__(self, backend: Backend | AsyncBackend) -> None:
        self._backend = backend
        self._thread = ThreadPoolExecutor(1, "relay-worker")  # The loop's own executor belongs to the application.

    async def request(self, operation: str, **fields: Any) -> dict[str, Any]:
        """Run an operation, and return its reply."""
        if isinstance(self._backend, AsyncBackend):
            return await self._backend.request(operation, **fields)
        return await asyncio.wrap_future(self._thread.submit(self._backend.request, operation, **fields))

    def close(self) -> None:
        """Let the thread end when its request has."""
        self._thread.shutdown(wait=False)


class AllRealms:
    """Finds the realms that have jobs for a worker, and keeps its sessions.

    Args:
        wait_s: How long the node may hold a request, given the back end's timeout.
        connect: Opens a session in a realm.
        fail: Ends the worker with an error.

    Attributes:
        clients: The sessions that are visiting a realm.
    """

    def __init__(
        self,
        backend: Backend | AsyncBackend,
        wait_s: float,
        connect: Callable[[str], Awaitable[Client]],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._backend = backend
        self._wait_s = min(wait_s, POLL_S)
        self._connect = connect
        self._fail = fail
        self.clients: set[Client] = set()
        self._idle: list[_IdleSession] = []
        self._polls: set[asyncio.Task[None]] = set()
        self._visits: set[asyncio.Task[None]] = set()
        self._closes: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        self._next_warning_s = 0.0

    def consume(self, name: str, threads: int, run_one_job: Callable[[Client], Awaitable[None]]) -> None:
        """Start calling ``run_one_job`` with a session in each realm in which the queue has a ready job."""
        queue = _Queue(name, run_one_job, asyncio.Semaphore(threads))
        self._spawn(self._polls, self._poll(queue))

    def stop(self) -> None:
        """Begin no further visits."""
        self._is_stopping = True
        for task in self._polls:
            task.cancel()

    async def close(self) -> None:
        """Close all sessions."""
        for task in self._visits:
            task.cancel()
        await asyncio.gather(*self._polls, *self._visits, return_exceptions=True)
        clients = [*self.clients, *(session.client for session in self._idle)]
        await asyncio.gather(*self._closes, *(client.close() for client in clients))

    def _spawn(self, tasks: set[asyncio.Task[None]], work: Coroutine[Any, Any, None]) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            tasks.remove(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                self._fail(error)

        task = asyncio.create_task(work)
        tasks.add(task)
        task.add_done_callback(on_done)

    async def _poll(self, queue: _Queue) -> None:
        with closing(Requester(self._backend)) as api:
            while True:
                self._close_idle_sessions()
                try:
                    async with asyncio.timeout(POLL_S):
                        await queue.free_threads.acquire()
                except TimeoutError:
                    await self._ask_for_realm(api, queue.name, busy=True)
                    continue
                realm = await self._ask_for_realm(api, queue.name, busy=False)
                if realm:
                    self._spawn(self._visits, self._visit(queue, realm))
                else:
                    queue.free_threads.release()

    async def _ask_for_realm(self, api: Requester, queue: str, busy: bool) -> str:
        try:
            reply = await api.request("queue.turn", queue=queue, busy=busy, wait_s=self._wait_s)
        except RelayError as error:
            if not error.temporary and error.outcome != "unknown":
                raise
            self._warn(f"cannot ask for the jobs of {queue}", error)
            await asyncio.sleep(POLL_S)
            return ""
        return str(reply["ready_realm"])

    async def _visit(self, queue: _Queue, realm: str) -> None:
        client = self._take_idle_session(realm)
        try:
            client = client or await self._connect(realm)
            self.clients.add(client)
            if not self._is_stopping:
                await queue.run_one_job(client)
        except RelayError as error:
            # One tenant's refusal must not stop the jobs of the others. Its realm gets another turn.
            self._warn(f"cannot take a job of {queue.name} in the realm {realm}", error)
        queue.free_threads.release()
        if client is not None:
            self.clients.remove(client)
            self._idle.append(_IdleSession(client, realm, monotonic() + IDLE_SESSION_S))

    def _take_idle_session(self, realm: str) -> Client | None:
        for session in reversed(self._idle):
            if session.realm == realm and session.client.state != "closed":
                self._idle.remove(session)
                return session.client
        return None

    def _close_idle_sessions(self) -> None:
        idle = self._idle
        while idle and (len(idle) > IDLE_SESSIONS_MAX or idle[0].expires_at_s < monotonic()):
            self._spawn(self._closes, idle.pop(0).client.close())

    def _warn(self, failure: str, error: RelayError) -> None:
        if self._is_stopping:
            return
        level = logging.INFO
        if monotonic() >= self._next_warning_s:
            level = logging.WARNING
            self._next_warning_s = monotonic() + WARNING_INTERVAL_S
        _log.log(level, "the worker %s, and will try again: %s", failure, error)
