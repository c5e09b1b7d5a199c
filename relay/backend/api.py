"""The ``Backend`` class, which signs tokens and sends messages through the HTTP API."""

from __future__ import annotations

import ssl
import time
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Self

from relay.backend import _operations
from relay.backend._http import HttpSettings
from relay.backend._operations import JobFollower, Operation
from relay.backend._tokens import TokenSigner
from relay.backend.batch import Batch, BatchSending, Result
from relay.backend.results import CreatedRoom, Enqueued, LoggedOut, Published, Pushed, RoomList
from relay.backend.transport import HttpTransport
from relay.errors import RelayError
from relay.wire.job_tracking import WAIT_S_MAX, Cancellation, JobStatus


class Backend(TokenSigner):
    """A back end's access to relay.

    Create one instance at start-up and reuse it. It is safe to share between threads and across ``fork``.

    A message's ``value`` is sent as text if it is a string, as raw bytes if it is bytes, and otherwise as JSON. A
    failed request raises a ``relay.errors.RelayError`` and is not retried.

    Args:
        url: The node's HTTP URL. Nothing connects to it until the first request.
        other_urls: The URLs of further nodes. A request goes to the next URL only if no connection could be made, and
            later requests begin with the URL that worked. A URL that has not answered in time is tried last.
        api_key: A key from ``relay init`` or ``relay key api``. It is needed for sending messages.
        secret: The ``secret`` of an ``auth.jwt`` entry, or a private key in PEM. It is needed for signing tokens.
        algorithm: One of that entry's ``algorithms``.
        audience: That entry's ``audience``, if it has one.
        issuer: That entry's ``issuer``, if it has one.
        timeout_s: The time limit for connecting to each URL, for sending a request, and for each read of the response.
        tls: For an ``https`` URL, a context with your own certificate authority or a client certificate.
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
        super().__init__(secret, algorithm, audience, issuer)
        self._transport = HttpTransport(HttpSettings((url, *other_urls), api_key, timeout_s, tls))
        self._api_key = api_key
        self._wait_s = min(WAIT_S_MAX, timeout_s / 2)

    def publish(self, channel: str, value: Any, **options: Any) -> Published:
        """Publish a message to a channel's subscribers.

        Args:
            options: Other fields of the API's ``publish``, such as ``idempotency_key``, ``tags`` or ``retained``.
                With ``count=False``, the node replies without waiting for other nodes to count their subscribers.
        """
        return _run(self, _operations.publish(channel, value, options))

    def push(self, name: str, value: Any = b"", **options: Any) -> Pushed:
        """Send a direct message called ``name``, for example with ``user="ann"``.

        Args:
            options: Other fields of the API's ``push``: the target (``user``, ``device``, ``session`` or
                ``everybody``), ``level=1`` to store the message while the user is offline, ``count=False``, and so on.
        """
        return _run(self, _operations.push(name, value, options))

    def call(self, name: str, value: Any = b"", **options: Any) -> Any:
        """Call a procedure, which a plugin, a client or an MQTT device provides, and return its result.

        Raises ``NoProvider`` if nobody provides it, or the ``RelayError`` with which it has failed.

        Args:
            options: Other fields of the API's ``call``, such as ``user`` or ``metadata``. ``deadline_ms`` must be
                below ``timeout_s``, and is by default nine tenths of it.
        """
        return _run(self, _operations.call(name, value, options, self._transport.settings.timeout_s))

    def enqueue(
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
        """Add a message to a queue, and return once it is stored.

        Args:
            name: The message name that the consumer sees. The default is the queue's name.
            delay_s: Deliver the message no sooner than this many seconds from now.
            deliver_at: Deliver it no sooner than this time: an aware ``datetime``, or Unix time in milliseconds.
            cancel_key: A secret with which ``cancel`` can cancel the job, even with the role ``publish``.
            track: Return a ``handle``, with which anybody in the realm can follow and cancel the job.
            handle_secret: With ``track`` and an ``idempotency_key``, a secret of at least 16 characters, from which a
                repeated request derives the same handle. The default is the API key.
            options: Other fields of the API's ``push``, such as ``idempotency_key``, ``priority`` or ``ordering_key``.
        """
        if track and not handle_secret:
            handle_secret = self._api_key
        operation = _operations.enqueue(
            queue, value, name, delay_s, deliver_at, cancel_key, track, handle_secret, options
        )
        return _run(self, operation)

    def batch(self) -> Batch:
        """Return an empty batch, in which to collect many messages for ``send``."""
        return Batch(self._api_key, self.realm_name)

    def send(self, batch: Batch) -> list[Result]:
        """Send the messages of a batch in order, and return their results. The batch is empty afterwards.

        A large batch takes several requests. It is no transaction: if some messages fail, the others are sent, and
        this raises ``BatchError``, which has the outcome of each.
        """
        sending = BatchSending(batch, self.realm_name)
        for request in sending.requests():
            try:
                sending.read_reply(self.request(request.operation, **request.fields))
            except RelayError as error:
                sending.fail(error)
        return sending.results()

    def cancel(
        self, queue: str, offset: int, *, cancel_key: str | None = None, running: bool = False, node: str = ""
    ) -> Cancellation:
        """Cancel a job unless a consumer has it. The result is true if the job will not be delivered.

        Args:
            offset: The ``offset`` that ``enqueue`` returned.
            cancel_key: The key that was given to ``enqueue``. Without it, the API key needs the role ``operate``.
            running: Cancel the job even if a consumer has it. The outcome is then ``stopping``.
            node: The name of the node that has the job, if each node has its own queues. The default is the node
                that receives the request.
        """
        return _run(self, _operations.cancel(queue, offset, cancel_key, running, node))

    def job_status(self, handle: str) -> JobStatus:
        """Return the current status of a tracked job. Raises ``Unavailable`` if its queue cannot be reached."""
        return _run(self, _operations.job_status(handle))

    def follow_job(self, handle: str, *, timeout_s: float | None = None) -> Iterator[JobStatus]:
        """Yield the status of a tracked job, at once and after each change, until the job has ended.

        This blocks, and goes on across restarts and failovers. While the queue cannot be reached, the state is
        ``unknown``.

        Args:
            timeout_s: Raise ``DeadlineExceeded`` if the job has not ended after about this long.
        """
        follower = JobFollower(handle, timeout_s, self._wait_s)
        while not follower.has_ended:
            request = follower.next_request()
            try:
                reply = self.request(request.operation, **request.fields)
            except RelayError as error:
                if not error.temporary:
                    raise
                reply = None

            status = follower.read_change(reply)
            if status is None:
                time.sleep(follower.pause_s())
            else:
                yield status

    def cancel_job(self, handle: str, *, running: bool = True) -> Cancellation:
        """Cancel a tracked job. If the outcome is ``stopping``, its status will tell whether it has finished first.

        Args:
            running: Whether to cancel the job even if a consumer has it.
        """
        return _run(self, _operations.cancel_job(handle, running))

    def log_out(self, user: str, *, realm: str = "") -> LoggedOut:
        """Revoke all tokens signed for ``user`` so far, close the user's sessions, and return their number.

        The API key needs ``may_log_out`` or the role ``operate``. A token that is signed afterwards works at once.

        Args:
            realm: The user's realm. The default is this back end's, or else every realm that the API key may use.
        """
        return _run(self, _operations.log_out(user, realm))

    def create_room(
        self, room: str, properties: Mapping[str, Any] | None = None, *, private: bool = False, wait_s: float = 60.0
    ) -> CreatedRoom:
        """Create a game room for players to join. Raises ``Conflict`` if the name is in use.

        Args:
            room: The room's name, or the pattern of its class, such as ``race.*``, for a random name.
            properties: The room's initial ``properties``: strings, numbers, Booleans or None.
            private: Whether players need the room's code. Its name then gets a random part.
            wait_s: How long the room waits for its first player before it closes.
        """
        return _run(self, _operations.create_room(room, properties, private, wait_s))

    def list_rooms(self, pattern: str = "") -> RoomList:
        """List the game rooms that match a name or pattern, or all of them. Private rooms are included.

        The API key needs the role ``read`` or ``operate``. The result's ``missing`` says if it may lack rooms.
        """
        return _run(self, _operations.list_rooms(pattern))

    def call_room(self, room: str, method: str, /, **arguments: Any) -> Any:
        """Call a method that a game room marks with ``@backend_method``, and return its result.

        Raises ``NotFound`` if there is no such room, or the ``RelayError`` that the method has raised.
        """
        return _run(self, _operations.call_room(room, method, arguments))

    def close_room(self, room: str) -> None:
        """Close a game room, or raise ``NotFound``. The API key needs the role ``operate``."""
        _run(self, _operations.close_room(room))

    def request(self, operation: str, /, **fields: Any) -> dict[str, Any]:
        """Run any operation in ``docs/reference/http-api.md``, such as ``broadcast``, and return its reply."""
        if self._signed_realms.unchecked:
            self._signed_realms.check(self._transport.post("whoami", {}))
        return self._transport.post(operation, self._in_realm(fields))

    def close(self) -> None:
        """Close the idle connections. A later request opens a new one."""
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _run[ResultT](backend: Backend, operation: Operation[ResultT]) -> ResultT:
    """Send an operation's requests, and return its result."""
    request = next(operation)
    while True:
        reply = backend.request(request.operation, **request.fields)
        try:
            request = operation.send(reply)
        except StopIteration as end:
            result: ResultT = end.value
            return result
