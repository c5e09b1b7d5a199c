"""The ``Backend`` class, which signs tokens and sends messages through the HTTP API."""

from __future__ import annotations

import logging
import math
import secrets
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Self

import jwt
import msgspec

from relay.backend.transport import HttpTransport, _is_text
from relay.errors import BadBody, ConfigError, DeadlineExceeded, RelayError
from relay.wire._masked_repr import masked_repr
from relay.wire.job_tracking import POLL_S, WAIT_S_MAX, JobHandle, JobStatus, StatusChanges, create_key, with_tracking
from relay.wire.job_tracking import Cancellation as Cancellation
from relay.wire.names import check_name, check_pattern
from relay.wire.pinned_errors import is_unknown_operation
from relay.wire.typed.stored_values import check_stored_value

TOKEN_LIFETIME_S: Final = 600.0
SECRET_BYTES_MIN: Final = 32
"""The minimum length of an HS256 secret that a node accepts."""

_log = logging.getLogger("relay.backend")


class LoggedOut(int):
    """The result of a logout. As an integer, it is the number of sessions that were closed.

    Attributes:
        missing: A description of each node that may not have the logout yet, and so may still serve the user.
        realm: The realm in which the user was logged out, or "*" for all. It is empty if the server does not say.
    """

    missing: tuple[str, ...] = ()
    realm: str = ""


class Published(msgspec.Struct, frozen=True):
    """The result of a publish.

    Attributes:
        reached: The number of sessions that received the message. With ``count=False``, or with a history in a
            cluster or in Redis, it covers only the process that took the request.
        offset: Its position in the channel's history, or 0 if the channel has none.
        epoch: The history's epoch. Offsets restart when it changes.
        repeated: Whether it duplicates an earlier message with the same ``idempotency_key``.
        unsure: The number of nodes that were unreachable or did not answer. Their clients may miss the message.
            With ``count=False``, it includes the nodes that were sent the message and not asked for a count.
    """

    reached: int = 0
    offset: int = 0
    epoch: str = ""
    repeated: bool = False
    unsure: int = 0


class Pushed(msgspec.Struct, frozen=True):
    """The result of a push.

    Attributes:
        addressed: The number of sessions that the message was addressed to.
        reached: The number of sessions that received it. With ``count=False``, this and ``addressed`` can leave out
            the sessions of other processes.
        offset: Its position in the user's inbox, or 0 if it was not stored.
        repeated: Whether it duplicates an earlier message with the same ``idempotency_key``.
        unsure: The number of nodes that were unreachable or did not answer. Their clients may miss the message.
            With ``count=False``, it includes the nodes that were sent the message and not asked for a count.
    """

    addressed: int = 0
    reached: int = 0
    offset: int = 0
    repeated: bool = False
    unsure: int = 0


class Enqueued(msgspec.Struct, frozen=True):
    """The result of an enqueue.

    Attributes:
        offset: The message's number in the queue.
        repeated: Whether it duplicates an earlier message with the same ``idempotency_key``.
    """

    offset: int = 0
    repeated: bool = False

    @property
    def handle(self) -> str:
        """The handle of a job that was enqueued with ``track``, or ""."""
        return ""


class _Tracked(Enqueued, frozen=True):
    """The result for a tracked job. A further field in the base class would break programs that unpack it."""

    handle: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "handle")


class CreatedRoom(msgspec.Struct, frozen=True):
    """The name and access code of a new game room.

    Attributes:
        room: The room's name.
        code: The access code of a private room, or "".
    """

    room: str
    code: str


class RoomSummary(msgspec.Struct, frozen=True):
    """A game room.

    Attributes:
        room: The room's name.
        players: The number of players, including disconnected ones.
        seats: The maximum number of players.
        spectators: The number of spectators.
        locked: Whether the room admits no more players.
        private: Whether joining needs the room's code.
        properties: The properties for matchmaking.
        set_aside: Why the room does not run, which is ``crashes`` or ``unrestorable``, or "" if it runs.
    """

    room: str
    players: int
    seats: int
    spectators: int
    locked: bool
    private: bool
    properties: dict[str, Any]
    set_aside: str = ""


class RoomList(list[RoomSummary]):
    """The rooms that ``list_rooms`` has found.

    Attributes:
        missing: A description of each node that did not respond. Unless it is empty, the list may lack rooms.
    """

    missing: tuple[str, ...] = ()


def _describe_missing_nodes(reply: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(f"node {entry['node']}: {entry['why']}" for entry in reply.get("missing", ()))


class Backend:
    """A back end's access to relay.

    Create one instance at start-up and reuse it. It is safe to share between threads and across ``fork``.

    A message's ``value`` is sent as text if it is a string, as raw bytes if it is bytes, and otherwise as JSON. A
    failed request raises a ``relay.errors.RelayError`` and is not retried.

    Args:
        url: The node's HTTP URL. Nothing connects to it until the first request.
        api_key: A key from ``relay init`` or ``relay key api``. It is needed for sending messages.
        secret: The ``secret`` of an ``auth.jwt`` entry, or a private key in PEM. It is needed for signing tokens.
        algorithm: One of that entry's ``algorithms``.
        audience: That entry's ``audience``, if it has one.
        issuer: That entry's ``issuer``, if it has one.
        timeout_s: The time limit for connecting, for sending a request, and for each read of the response.
        tls: For an ``https`` URL, a context with your own certificate authority or a client certificate.
    """

    def __init__(
        self,
        url: str = "http://127.0.0.1:8080",
        *,
        api_key: str = "",
        secret: str | bytes = "",
        algorithm: str = "HS256",
        audience: str = "",
        issuer: str = "",
        timeout_s: float = 5.0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._secret = secret.encode() if isinstance(secret, str) else secret
        if 0 < len(self._secret) < SECRET_BYTES_MIN:
            raise ConfigError(f"secret: it has {len(self._secret)} bytes, but at least {SECRET_BYTES_MIN} are needed")
        self._algorithm = algorithm
        self._claims = {name: value for name, value in (("aud", audience), ("iss", issuer)) if value}
        self._transport = HttpTransport(url, api_key, timeout_s, tls)
        self._api_key = api_key
        self._wait_s = min(WAIT_S_MAX, timeout_s / 2)

    def token(
        self,
        user: str,
        *,
        permissions: Mapping[str, Sequence[str] | Mapping[str, Sequence[str]]] | None = None,
        lifetime_s: float = TOKEN_LIFETIME_S,
        **claims: Any,
    ) -> str:
        """Sign a token with which a client connects as ``user``. This makes no request.

        Args:
            permissions: The name patterns that are allowed for each action, such as ``{"subscribe": ["team.42.**"]}``.
                They replace the permissions in the node's configuration, and have the same form, including sections
                such as ``{"deny": {"subscribe": ["team.42.staff"]}}``.
            claims: Other claims, such as ``realm`` or ``subscriptions``.
        """
        if not self._secret:
            raise ConfigError("signing a token needs Backend(secret=...), with the secret of the node's auth.jwt entry")
        if not isinstance(user, str) or not user:
            raise ConfigError(f"user: expected a non-empty string, not {user!r}; convert a numeric ID with str()")
        if permissions is not None:
            claims["permissions"] = _validate_permissions(permissions)

        now = time.time()
        # iat keeps its fraction, so that log_out can tell apart the tokens of one second.
        standard_claims = {"sub": user, "iat": now, "exp": int(now + lifetime_s), "jti": secrets.token_urlsafe(9)}
        try:
            return jwt.encode(standard_claims | self._claims | claims, self._secret, self._algorithm)
        except (jwt.PyJWTError, NotImplementedError, ValueError) as error:
            raise ConfigError(f"cannot sign with this secret and the algorithm {self._algorithm}: {error}") from None

    def subscription_token(
        self, user: str, channel: str, *, publish: bool = False, lifetime_s: float = TOKEN_LIFETIME_S, **claims: Any
    ) -> str:
        """Sign a token that admits ``user`` to one private channel, with its history and presence.

        Args:
            publish: Whether the user may also publish to the channel.
        """
        check_name(channel)
        permissions = {"publish": [channel]} if publish else None
        return self.token(user, permissions=permissions, lifetime_s=lifetime_s, channel=channel, **claims)

    def publish(self, channel: str, value: Any, **options: Any) -> Published:
        """Publish a message to a channel's subscribers.

        Args:
            options: Other fields of the API's ``publish``, such as ``idempotency_key``, ``tags`` or ``retained``.
                With ``count=False``, the node replies without waiting for other nodes to count their subscribers.
        """
        reply = self.request("publish", channel=channel, **_body_field(value), **options)
        if reply.get("offset") or options.get("retained"):
            check_stored_value(value)
        return msgspec.convert(reply, Published)

    def push(self, name: str, value: Any = b"", **options: Any) -> Pushed:
        """Send a direct message called ``name``, for example with ``user="ann"``.

        Args:
            options: Other fields of the API's ``push``: the target (``user``, ``device``, ``session`` or
                ``everybody``), ``level=1`` to store the message while the user is offline, ``count=False``, and so on.
        """
        reply = self.request("push", name=name, **_body_field(value), **options)
        if reply.get("offset"):
            check_stored_value(value)
        return msgspec.convert(reply, Pushed)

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
        fields = _enqueue_fields(queue, name, delay_s, deliver_at)
        operation = "push"  # Earlier versions of the server have no ``enqueue``.
        if cancel_key:
            operation = "enqueue"
            fields["cancel_key"] = cancel_key
        if track:
            # The handle is made here, and not by the node, so that a node of an earlier version can take the job.
            key = create_key(queue, options.get("idempotency_key"), handle_secret or self._api_key, secrets.token_bytes)
            options["metadata"] = with_tracking(options.get("metadata"), key, queue)

        reply = self.request(operation, **fields, **_body_field(value), **options)
        check_stored_value(value)
        if track:
            reply["handle"] = str(JobHandle(key, reply["offset"], queue))
        return msgspec.convert(reply, _Tracked if track else Enqueued)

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
        fields: dict[str, Any] = {"running": True} if running else {}  # Earlier servers reject the field.
        if node:
            fields["node"] = node
        if cancel_key is None:
            reply = self.request("queue.cancel", queue=queue, offset=offset, **fields)
        else:
            reply = self.request("queue.withdraw", queue=queue, offset=offset, cancel_key=cancel_key, **fields)
        return msgspec.convert(reply, Cancellation)

    def job_status(self, handle: str) -> JobStatus:
        """Return the current status of a tracked job. Raises ``Unavailable`` if its queue cannot be reached."""
        JobHandle.parse(handle)
        return msgspec.convert(self.request("job.status", handle=handle), JobStatus)

    def follow_job(self, handle: str, *, timeout_s: float | None = None) -> Iterator[JobStatus]:
        """Yield the status of a tracked job, at once and after each change, until the job has ended.

        This blocks, and goes on across restarts and failovers. While the queue cannot be reached, the state is
        ``unknown``.

        Args:
            timeout_s: Raise ``DeadlineExceeded`` if the job has not ended after about this long.
        """
        JobHandle.parse(handle)
        changes = StatusChanges()
        deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
        while (asked_at := time.monotonic()) < deadline:
            wait_s = min(self._wait_s, deadline - asked_at)
            status = changes.update(self._wait_for_change(handle, changes.version, wait_s))
            if status is None:
                time.sleep(max(0.0, min(asked_at + POLL_S, deadline) - time.monotonic()))
                continue
            yield status
            if status.ended:
                return
        raise DeadlineExceeded(f"the job has not ended within {timeout_s} s")

    def _wait_for_change(self, handle: str, version: str, wait_s: float) -> dict[str, Any] | None:
        """Return the next reply about a job, or None if its queue cannot be reached."""
        try:
            return self.request("job.status", handle=handle, version=version, wait_s=wait_s)
        except RelayError as error:
            # During an upgrade, some nodes behind the URL do not have the operation yet.
            if not error.temporary and not is_unknown_operation(error):
                raise
            return None

    def cancel_job(self, handle: str, *, running: bool = True) -> Cancellation:
        """Cancel a tracked job. If the outcome is ``stopping``, its status will tell whether it has finished first.

        Args:
            running: Whether to cancel the job even if a consumer has it.
        """
        JobHandle.parse(handle)
        return msgspec.convert(self.request("job.cancel", handle=handle, running=running), Cancellation)

    def log_out(self, user: str, *, realm: str = "") -> LoggedOut:
        """Revoke all tokens signed for ``user`` so far, close the user's sessions, and return their number.

        The API key needs ``may_log_out`` or the role ``operate``. A token that is signed afterwards works at once.

        Args:
            realm: The user's realm. The default is every realm that the API key may use.
        """
        fields = {"realm": realm} if realm else {}  # Earlier versions of the server reject the field.
        reply = self.request("token.revoke", user=user, issuer_time_us=time.time_ns() // 1000, **fields)
        result = LoggedOut(reply["sessions"])
        result.realm = reply.get("realm", "")
        result.missing = _describe_missing_nodes(reply)
        if result.missing:
            _log.warning("the logout of %r has not reached every node yet: %s", user, "; ".join(result.missing))
        return result

    def create_room(
        self, room: str, properties: Mapping[str, Any] | None = None, *, private: bool = False, wait_s: float = 60.0
    ) -> CreatedRoom:
        """Create a game room for players to join. Raises ``Conflict`` if the name is in use.

        Args:
            room: The room's name, or the pattern of its class, such as ``race.*``, for a random name.
            properties: The room's initial ``properties``: strings, numbers, Booleans or None.
            private: Whether players need the room's name and code.
            wait_s: How long the room waits for its first player before it closes.
        """
        reply = self.request(
            "room.create", room=room, properties=dict(properties or {}), private=private, wait_s=wait_s
        )
        return msgspec.convert(reply, CreatedRoom)

    def list_rooms(self, pattern: str = "") -> RoomList:
        """List the game rooms that match a name or pattern, or all of them. Private rooms are included.

        The API key needs the role ``read`` or ``operate``. The result's ``missing`` says if it may lack rooms.
        """
        rooms = RoomList()
        cursor = ""
        while True:
            page = self.request("room.list", pattern=pattern, after=cursor)
            rooms += msgspec.convert(page["rooms"], list[RoomSummary])
            rooms.missing = tuple(dict.fromkeys(rooms.missing + _describe_missing_nodes(page)))
            cursor = page["next"]
            if not cursor:
                return rooms

    def call_room(self, room: str, method: str, /, **arguments: Any) -> Any:
        """Call a method that a game room marks with ``@backend_method``, and return its result.

        Raises ``NotFound`` if there is no such room, or the ``RelayError`` that the method has raised.
        """
        return self.request("room.call", room=room, method=method, arguments=arguments)["result"]

    def close_room(self, room: str) -> None:
        """Close a game room, or raise ``NotFound``. The API key needs the role ``operate``."""
        self.request("room.close", room=room)

    def request(self, operation: str, /, **fields: Any) -> dict[str, Any]:
        """Run any operation in ``docs/reference/http-api.md``, such as ``broadcast``, and return its reply."""
        return self._transport.post(operation, fields)

    def close(self) -> None:
        """Close the idle connections. A later request opens a new one."""
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _enqueue_fields(queue: str, name: str, delay_s: float | None, deliver_at: int | datetime | None) -> dict[str, Any]:
    """Return the API fields that say where and when a job is delivered."""
    check_name(queue)  # Without a queue, the API would send the message to the procedure called ``name``.
    if delay_s is not None:
        if deliver_at is not None:
            raise BadBody("give either delay_s or deliver_at, not both")
        deliver_at = int((time.time() + delay_s) * 1000)
    elif isinstance(deliver_at, datetime):
        if deliver_at.utcoffset() is None:
            raise BadBody("deliver_at needs a time zone, as in datetime.now(UTC)")
        deliver_at = int(deliver_at.timestamp() * 1000)

    return {"queue": queue, "name": name or queue, "deliver_at": deliver_at or 0}


def _body_field(value: Any) -> dict[str, Any]:
    """Return the API field that carries ``value``."""
    if isinstance(value, bytes | bytearray | memoryview):
        return {"data": value}
    return {"text" if _is_text(value) else "body": value}


def _validate_permissions(permissions: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Check the patterns in ``permissions``. Only the node knows which lists exist, since it may be newer."""
    validated: dict[str, Any] = {}
    for name, value in permissions.items():
        if isinstance(value, Mapping):
            validated[name] = _validate_permissions(value, f"{prefix}{name}.")
        else:
            validated[name] = _validate_patterns(prefix + name, value)
    return validated


def _validate_patterns(action: str, patterns: Sequence[str]) -> list[str]:
    # A string is a sequence too: "room.*" would become one pattern per character, including "*".
    if isinstance(patterns, str):
        raise ConfigError(f"permissions: {action} needs a list of patterns, such as [{patterns!r}]")
    for pattern in patterns:
        check_pattern(pattern)
    return list(patterns)
