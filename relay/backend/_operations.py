"""Builds the requests of both back ends, and reads the replies, without any I/O.

An operation is a generator that yields each request, is sent its reply, and returns the result. The method of
``Backend`` with the same name documents it. A back end passes every request to its public ``request`` method, because
applications override that to add retries or to record calls.
"""

from __future__ import annotations

import base64
import logging
import math
import secrets
import time
from collections.abc import Generator, Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple

import msgspec

from relay.backend import _options
from relay.backend._http import encode_request, is_text
from relay.backend.results import CreatedRoom, Enqueued, LoggedOut, Published, Pushed, RoomList, RoomSummary, _Tracked
from relay.errors import BadBody, DeadlineExceeded
from relay.wire import kinds
from relay.wire.bodies import decode_body, refuse_masked_secrets
from relay.wire.job_tracking import POLL_S, Cancellation, JobHandle, JobStatus, StatusChanges, create_key, with_tracking
from relay.wire.names import check_name

_DEADLINE_FRACTION: Final = 0.9

_log = logging.getLogger("relay.backend")


class Request(NamedTuple):
    """A request to the HTTP API."""

    operation: str
    fields: dict[str, Any]


type Operation[ResultT] = Generator[Request, dict[str, Any], ResultT]


def _request(operation: str, /, **fields: Any) -> Request:
    return Request(operation, fields)


def publish(channel: str, value: Any, options: dict[str, Any]) -> Operation[Published]:
    _options.check_options("publish", options, _options.PUBLISH)
    reply = yield _request("publish", channel=channel, **body_field(value), **options)
    return msgspec.convert(reply, Published)


def push(name: str, value: Any, options: dict[str, Any]) -> Operation[Pushed]:
    _options.check_options("push", options, _options.PUSH)
    reply = yield _request("push", name=name, **body_field(value), **options)
    return msgspec.convert(reply, Pushed)


def call(name: str, value: Any, options: dict[str, Any], timeout_s: float) -> Operation[Any]:
    _options.check_options("call", options, _options.CALL)
    if options.get("deadline_ms", 0) >= timeout_s * 1000:
        raise BadBody(f"deadline_ms must be below the back end's timeout_s, which is {timeout_s:g} s; raise that")
    # The node must give up first, so that the provider learns of it, and the caller gets the reason.
    deadline_ms = options.pop("deadline_ms", 0) or math.ceil(timeout_s * 1000 * _DEADLINE_FRACTION)

    reply = yield _request("call", name=name, deadline_ms=deadline_ms, **job_body_field(value), **options)
    if "body" in reply or "text" in reply:
        return reply.get("body", reply.get("text"))
    codec = kinds.CODEC_NUMBERS.get(reply.get("codec", "raw"), kinds.RAW)
    return decode_body(base64.b64decode(reply.get("data", "")), codec)


def enqueue(
    queue: str,
    value: Any,
    name: str,
    delay_s: float | None,
    deliver_at: int | datetime | None,
    cancel_key: str,
    track: bool,
    handle_secret: str,
    options: dict[str, Any],
) -> Operation[Enqueued]:
    _options.check_options("enqueue", options, _options.ENQUEUE | {"level", "count"})
    fields = enqueue_fields(queue, name, delay_s, deliver_at)
    operation = "push"  # Only ``push`` has ``level`` and ``count``, and only ``enqueue`` has ``cancel_key``.
    if cancel_key:
        operation = "enqueue"
        fields["cancel_key"] = cancel_key
    if track:
        # The handle is made here, and not by the node, so that ``handle_secret`` does not leave this process.
        key = create_key(queue, options.get("idempotency_key"), handle_secret, secrets.token_bytes)
        options["metadata"] = with_tracking(options.get("metadata"), key, queue)

    reply = yield _request(operation, **fields, **job_body_field(value), **options)
    if track:
        reply["handle"] = str(JobHandle(key, reply["offset"], queue))
    return msgspec.convert(reply, _Tracked if track else Enqueued)


def cancel(queue: str, offset: int, cancel_key: str | None, running: bool, node: str) -> Operation[Cancellation]:
    fields = {"queue": queue, "offset": offset, "running": running, "node": node}
    if cancel_key is None:
        reply = yield _request("queue.cancel", **fields)
    else:
        reply = yield _request("queue.withdraw", cancel_key=cancel_key, **fields)
    return msgspec.convert(reply, Cancellation)


def job_status(handle: str) -> Operation[JobStatus]:
    JobHandle.parse(handle)
    reply = yield _request("job.status", handle=handle)
    return msgspec.convert(reply, JobStatus)


def cancel_job(handle: str, running: bool) -> Operation[Cancellation]:
    JobHandle.parse(handle)
    reply = yield _request("job.cancel", handle=handle, running=running)
    return msgspec.convert(reply, Cancellation)


def log_out(user: str, realm: str) -> Operation[LoggedOut]:
    reply = yield _request("token.revoke", user=user, realm=realm, issuer_time_us=time.time_ns() // 1000)
    result = LoggedOut(reply["sessions"])
    result.realm = reply.get("realm", "")
    result.realms = tuple(reply.get("realms", ()))
    result.missing = _describe_missing_nodes(reply)
    if result.missing:
        _log.warning("the logout of %r has not reached every node yet: %s", user, "; ".join(result.missing))
    return result


def create_room(
    room: str, properties: Mapping[str, Any] | None, private: bool, wait_s: float
) -> Operation[CreatedRoom]:
    reply = yield _request("room.create", room=room, properties=dict(properties or {}), private=private, wait_s=wait_s)
    return msgspec.convert(reply, CreatedRoom)


def list_rooms(pattern: str) -> Operation[RoomList]:
    rooms = RoomList()
    cursor = ""
    while True:
        page = yield _request("room.list", pattern=pattern, after=cursor)
        rooms += msgspec.convert(page["rooms"], list[RoomSummary])
        rooms.missing = tuple(dict.fromkeys(rooms.missing + _describe_missing_nodes(page)))
        cursor = page["next"]
        if not cursor:
            return rooms


def call_room(room: str, method: str, arguments: dict[str, Any]) -> Operation[Any]:
    refuse_masked_secrets(arguments, encode_request(arguments))
    reply = yield _request("room.call", room=room, method=method, arguments=arguments)
    return reply["result"]


def close_room(room: str) -> Operation[None]:
    yield _request("room.close", room=room)


class JobFollower:
    """The state of one call of ``follow_job``.

    Args:
        timeout_s: How long to follow the job, or None for no limit.
        wait_s: How long the node may hold each request while the job does not change.
    """

    def __init__(self, handle: str, timeout_s: float | None, wait_s: float) -> None:
        JobHandle.parse(handle)
        self.has_ended = False
        self._handle = handle
        self._timeout_s = timeout_s
        self._wait_s = wait_s
        self._changes = StatusChanges()
        self._asked_at = time.monotonic()
        self._deadline = math.inf if timeout_s is None else self._asked_at + timeout_s

    def next_request(self) -> Request:
        """Return the request that waits for the next change. Raises ``DeadlineExceeded`` if the time is up."""
        self._asked_at = time.monotonic()
        if self._asked_at >= self._deadline:
            raise DeadlineExceeded(f"the job has not ended within {self._timeout_s} s")
        wait_s = min(self._wait_s, self._deadline - self._asked_at)
        return _request("job.status", handle=self._handle, version=self._changes.version, wait_s=wait_s)

    def read_change(self, reply: dict[str, Any] | None) -> JobStatus | None:
        """Return the job's status if it has changed. ``reply`` is None if the queue could not be reached."""
        status = self._changes.update(reply)
        self.has_ended = status is not None and status.ended
        return status

    def pause_s(self) -> float:
        """Return how long to sleep after a request that has brought no change."""
        next_request_at = min(self._asked_at + POLL_S, self._deadline)
        return max(0.0, next_request_at - time.monotonic())


def enqueue_fields(queue: str, name: str, delay_s: float | None, deliver_at: int | datetime | None) -> dict[str, Any]:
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


def body_field(value: Any) -> dict[str, Any]:
    """Return the API field that carries ``value``."""
    if isinstance(value, bytes | bytearray | memoryview):
        return {"data": value}
    return {"text" if is_text(value) else "body": value}


def job_body_field(value: Any) -> dict[str, Any]:
    """Return the API field that carries a job's ``value``. Raises ``BadBody`` if the job would lose a secret."""
    field = body_field(value)
    if "body" in field:
        refuse_masked_secrets(value, encode_request(field))
    return field


def _describe_missing_nodes(reply: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(f"node {entry['node']}: {entry['why']}" for entry in reply.get("missing", ()))
