"""The ``AsyncBackend`` class, which is ``Backend`` for asyncio."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping
from datetime import datetime
from importlib.util import find_spec
from typing import Any, Self

from relay.backend import _operations
from relay.backend._http import HttpSettings
from relay.backend._operations import JobFollower, Operation
from relay.backend._tokens import TokenSigner
from relay.backend.batch import Batch, BatchSending, Result
from relay.backend.results import CreatedRoom, Enqueued, LoggedOut, Published, Pushed, RoomList
from relay.errors import ConfigError, RelayError
from relay.util.extras import install_hint
from relay.wire.job_tracking import WAIT_S_MAX, Cancellation, JobStatus


class AsyncBackend(TokenSigner):
    """A back end's access to relay from asyncio. It needs the extra ``async-backend``.

    It has the arguments, methods and errors of ``Backend``. Await every method except ``realm``, ``batch``, ``token``
    and ``subscription_token``, which make no request, and ``follow_job``, which is for ``async for``. A call that
    you cancel may still take effect.

    Create one instance and reuse it, even in several event loops. Each loop has its own connections, which are closed
    when ``asyncio.run`` ends. A loop sends up to 100 requests at once, not counting those for the status of jobs. A
    further one waits for up to ``timeout_s``, and then raises ``Unavailable``. A request to one URL may take three
    times ``timeout_s`` in all.
    """

    def __init__(
        self,
        url: str = "http://127.0.0.1:8080",
        *other_urls: str,
        api_key: str = "",
        secret: str | bytes = "",
        algorithm: str = "HS256",
        audience: str = "",
        issuer: str = "",
        timeout_s: float = 5.0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        if find_spec("aiohttp") is None:
            raise ConfigError(f"AsyncBackend needs aiohttp; {install_hint('async-backend')}")
        from relay.backend.async_transport import AsyncHttpTransport

        super().__init__(secret, algorithm, audience, issuer)
        self._transport = AsyncHttpTransport(HttpSettings((url, *other_urls), api_key, timeout_s, tls))
        self._api_key = api_key
        self._wait_s = min(WAIT_S_MAX, timeout_s / 2)

    async def publish(self, channel: str, value: Any, **options: Any) -> Published:
        """Publish a message to a channel's subscribers."""
        return await _run(self, _operations.publish(channel, value, options))

    async def push(self, name: str, value: Any = b"", **options: Any) -> Pushed:
        """Send a direct message called ``name``, for example with ``user="ann"``."""
        return await _run(self, _operations.push(name, value, options))

    async def call(self, name: str, value: Any = b"", **options: Any) -> Any:
        """Call a procedure, which a plugin, a client or an MQTT device provides, and return its result."""
        return await _run(self, _operations.call(name, value, options, self._transport.settings.timeout_s))

    async def enqueue(
        self,
        queue: str,
        value: Any = b"",
        *,
        name: str = "",
        delay_s: float | None = None,
        deliver_at: int | datetime | None = None,
        cancel_key: str = "",
        track: bool = False,
        handle_secret: str = "",
        **options: Any,
    ) -> Enqueued:
        """Add a message to a queue, and return once it is stored."""
        if track and not handle_secret:
            handle_secret = self._api_key
        operation = _operations.enqueue(
            queue, value, name, delay_s, deliver_at, cancel_key, track, handle_secret, options
        )
        return await _run(self, operation)

    def batch(self) -> Batch:
        """Return an empty batch, in which to collect many messages for ``send``."""
        return Batch(self._api_key, self.realm_name)

    async def send(self, batch: Batch) -> list[Result]:
        """Send the messages of a batch in order, and return their results. The batch is empty afterwards."""
        sending = BatchSending(batch, self.realm_name)
        for request in sending.requests():
            try:
                sending.read_reply(await self.request(request.operation, **request.fields))
            except RelayError as error:
                sending.fail(error)
        return sending.results()

    async def cancel(
        self, queue: str, offset: int, *, cancel_key: str | None = None, running: bool = False, node: str = ""
    ) -> Cancellation:
        """Cancel a job unless a consumer has it. The result is true if the job will not be delivered."""
        return await _run(self, _operations.cancel(queue, offset, cancel_key, running, node))

    async def job_status(self, handle: str) -> JobStatus:
        """Return the current status of a tracked job. Raises ``Unavailable`` if its queue cannot be reached."""
        return await _run(self, _operations.job_status(handle))

    async def follow_job(self, handle: str, *, timeout_s: float | None = None) -> AsyncIterator[JobStatus]:
        """Yield the status of a tracked job, at once and after each change, until the job has ended."""
        follower = JobFollower(handle, timeout_s, self._wait_s)
        while not follower.has_ended:
            request = follower.next_request()
            try:
                reply = await self.request(request.operation, **request.fields)
            except RelayError as error:
                if not error.temporary:
                    raise
                reply = None

            status = follower.read_change(reply)
            if status is None:
                await asyncio.sleep(follower.pause_s())
            else:
                yield status

    async def cancel_job(self, handle: str, *, running: bool = True) -> Cancellation:
        """Cancel a tracked job. If the outcome is ``stopping``, its status will tell whether it has finished first."""
        return await _run(self, _operations.cancel_job(handle, running))

    async def log_out(self, user: str, *, realm: str = "") -> LoggedOut:
        """Revoke all tokens signed for ``user`` so far, close the user's sessions, and return their number."""
        return await _run(self, _operations.log_out(user, realm))

    async def create_room(
        self, room: str, properties: Mapping[str, Any] | None = None, *, private: bool = False, wait_s: float = 60.0
    ) -> CreatedRoom:
        """Create a game room for players to join. Raises ``Conflict`` if the name is in use."""
        return await _run(self, _operations.create_room(room, properties, private, wait_s))

    async def list_rooms(self, pattern: str = "") -> RoomList:
        """List the game rooms that match a name or pattern, or all of them. Private rooms are included."""
        return await _run(self, _operations.list_rooms(pattern))

    async def call_room(self, room: str, method: str, /, **arguments: Any) -> Any:
        """Call a method that a game room marks with ``@backend_method``, and return its result."""
        return await _run(self, _operations.call_room(room, method, arguments))

    async def close_room(self, room: str) -> None:
        """Close a game room, or raise ``NotFound``. The API key needs the role ``operate``."""
        await _run(self, _operations.close_room(room))

    async def request(self, operation: str, /, **fields: Any) -> dict[str, Any]:
        """Run any operation in ``docs/reference/http-api.md``, such as ``broadcast``, and return its reply."""
        if self._signed_realms.unchecked:
            self._signed_realms.check(await self._transport.post("whoami", {}))
        return await self._transport.post(operation, self._in_realm(fields))

    async def close(self) -> None:
        """Close this event loop's connections, once no request is running. A later request opens a new one."""
        await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


async def _run[ResultT](backend: AsyncBackend, operation: Operation[ResultT]) -> ResultT:
    """Send an operation's requests, and return its result."""
    request = next(operation)
    while True:
        reply = await backend.request(request.operation, **request.fields)
        try:
            request = operation.send(reply)
        except StopIteration as end:
            result: ResultT = end.value
            return result
