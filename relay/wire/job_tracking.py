"""The handles and statuses of tracked jobs, which senders, followers and nodes share.

A handle is the text ``KEY:OFFSET:QUEUE``. The sender chooses the key, and puts only its digest into the job's metadata.
Whoever sees the job, such as a consumer or a subscriber to dead letters, therefore cannot derive the handle. The key
has the form of an API key, so that ``relay.util.redaction`` masks it in logs and traces.

A job in an outbox has no offset yet, so its handle has a *ticket* instead: ``FIRST_TICKET`` plus the Unix time in ms.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Any, Final, Literal, NamedTuple, SupportsFloat

import msgspec

from relay.errors import BadBody, LimitExceeded
from relay.wire.json_depth import is_deeper_than
from relay.wire.names import check_name

HANDLE_REQUESTS: Final = "$job"
"""The name of the ``queue`` frames that present a handle, instead of needing a permission."""
TRACKING_LABEL: Final = "job-handle-sha256"
"""The metadata key under which a tracked job carries the digest of its handle's key."""
JOBS_FEATURE: Final = "jobs"
"""In a welcome: the node tracks jobs, and knows ``extend`` in a renewal."""
MESSAGE_CHARS_MAX: Final = 400
RESULT_BYTES_MAX: Final = 65_536
PROGRESS_BYTES_MAX: Final = 4096
PROGRESS_DEPTH_MAX: Final = 900
"""Listing a job decodes its progress inside a reply, within Python's recursion limit of 1,000."""
SECRET_CHARS_MIN: Final = 16
WAIT_S_MAX: Final = 3.0
"""The longest time for which a request for a status waits for a change. It is below every default timeout."""
POLL_S: Final = 1.0
"""The shortest time between a follower's requests while it learns nothing new."""
FIRST_TICKET: Final = 8_000_000_000_000_000
"""No offset is as large, and every ticket is still exact as a floating-point number."""

_KEY_CHARS: Final = 43
_HANDLE: Final = re.compile(rf"(relay_[0-9A-F]{{{_KEY_CHARS}}}):([1-9][0-9]{{0,17}}):([^$].*)")

JobState = Literal[
    "waiting", "delayed", "running", "retrying", "stopping", "unknown", "done", "dead", "cancelled", "gone"
]
FINAL_STATES: Final = frozenset(("done", "dead", "cancelled", "gone"))


class JobStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about a tracked job.

    Attributes:
        state: ``waiting``, ``delayed``, ``running``, ``retrying`` or ``stopping``; ``unknown`` while the queue cannot
            be reached; and at the end ``done``, ``dead``, ``cancelled`` or ``gone``.
        progress: The value that the running attempt has reported last, or None.
        result: The handler's return value if the job is ``done``, or None.
        deliveries: The number of attempts so far, including a running one. It can go back after a node crashes.
        message: The message of the ``FailJob`` that has made the job ``dead``, or "".
    """

    state: JobState
    progress: Any = None
    result: Any = None
    deliveries: int = 0
    message: str = ""

    @property
    def ended(self) -> bool:
        """Whether this is the job's last status."""
        return self.state in FINAL_STATES


class Cancellation(msgspec.Struct, frozen=True):
    """The result of cancelling a job. It is true if the job was cancelled.

    Attributes:
        outcome: ``cancelled``; ``running`` if a consumer has the job and keeps it; ``stopping`` if a consumer has it,
            and may already have done the work, but it will not be retried; or ``gone`` if the queue has no such job.
        deliveries: How often a cancelled job had been delivered and had failed.
    """

    outcome: str
    deliveries: int = 0

    def __bool__(self) -> bool:
        return self.outcome == "cancelled"


class JobInterrupted(Exception):
    """Tells a job's handler to stop. Let it propagate.

    Attributes:
        reason: ``time limit``, ``cancelled``, ``shutdown``, or ``lease lost`` if the job is no longer this consumer's.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class FailJob(Exception):
    """Raise this in a handler to make its job a dead letter, without further attempts.

    Attributes:
        message: A text for the job's followers, who see its first 400 characters.
    """

    def __init__(self, message: str = "") -> None:
        if not isinstance(message, str):
            raise TypeError(f"message: expected a text that the job's followers may see, not {type(message).__name__}")
        super().__init__(message)
        self.message = message


class RetryJob(Exception):
    """Raise this in a handler to have its job retried after a delay of your choice.

    Attributes:
        delay_s: The delay, which replaces the queue's backoff.
        counts: Whether this attempt counts towards the queue's ``deliveries_max``.
    """

    def __init__(self, delay_s: float, *, counts: bool = True) -> None:
        if not isinstance(delay_s, SupportsFloat):
            kind = type(delay_s).__name__
            raise TypeError(f"delay_s: expected a number of seconds, not {kind}; convert a text with float()")
        if not 0 <= delay_s < math.inf:
            raise ValueError(f"delay_s: expected a finite number of seconds that is not negative, not {delay_s}")
        super().__init__(delay_s)
        self.delay_s = delay_s
        self.counts = counts

    def __str__(self) -> str:
        return f"retry after {self.delay_s} s"


class JobHandle(NamedTuple):
    """The parts of a handle."""

    key: str
    offset: int
    queue: str

    @classmethod
    def parse(cls, text: str) -> JobHandle:
        """Split a handle. Raises ``BadBody`` or ``BadName``."""
        match = _HANDLE.fullmatch(text) if isinstance(text, str) else None
        if match is None:
            raise BadBody("this is not a job's handle; enqueue the job with `track`, and pass the `handle` unchanged")
        key, offset, queue = match.groups()
        check_name(queue)
        return cls(key, int(offset), queue)

    def __str__(self) -> str:
        return f"{self.key}:{self.offset}:{self.queue}"


def create_key(queue: str, idempotency_key: str | None, secret: str, random_bytes: Callable[[int], bytes]) -> str:
    """Return the key for a new job's handle. A repeated request gets the same one. Raises ``BadBody``."""
    if not idempotency_key:
        seed = random_bytes(32).hex()
    elif len(secret) >= SECRET_CHARS_MIN:
        seed = f"{queue}\n{idempotency_key}\n{secret}"
    else:
        raise BadBody(
            f"a tracked job with an idempotency_key needs a handle_secret of at least {SECRET_CHARS_MIN} characters, "
            "so that a repeated request gets the same handle"
        )
    return f"relay_{key_digest(seed)[:_KEY_CHARS].upper()}"


def check_progress_depth(progress: bytes) -> None:
    """Raise ``LimitExceeded`` if the JSON text ``progress`` is nested too deeply for a node to list its job."""
    if is_deeper_than(progress, PROGRESS_DEPTH_MAX):
        raise LimitExceeded(f"the progress is nested more than {PROGRESS_DEPTH_MAX} levels deep; flatten it")


def key_digest(key: str) -> str:
    """Return the form in which a secret, such as a cancel key, is stored and sent to other nodes."""
    return sha256(key.encode()).hexdigest()


def handle_digest(key: str, queue: str) -> str:
    """Return a tracked job's label. It is worthless in another queue, to which a handler may copy the metadata."""
    return key_digest(f"{key}:{queue}")


def with_tracking(metadata: Mapping[str, str] | None, key: str, queue: str) -> dict[str, str]:
    """Return a job's metadata with the label that makes it a tracked job."""
    return {**(metadata or {}), TRACKING_LABEL: handle_digest(key, queue)}


class StatusChanges:
    """Reduces the replies that one follower gets to the changes that it passes on.

    Attributes:
        version: Identifies the latest reply. A request with it waits for a different one.
    """

    def __init__(self) -> None:
        self.version = ""
        self._latest: JobStatus | None = None

    def update(self, reply: Mapping[str, Any] | None) -> JobStatus | None:
        """Return the new status, or None if nothing has changed. ``reply`` is None if the queue was unreachable."""
        if reply is None:
            self.version = ""
            status = msgspec.structs.replace(self._latest or JobStatus(state="unknown"), state="unknown")
        else:
            self.version = reply["version"]
            status = msgspec.convert(reply, JobStatus)
        if status == self._latest:
            return None
        self._latest = status
        return status
