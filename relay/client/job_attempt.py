"""Supervises one run of a queue's handler: enforces its time limit, sends its progress and passes on a cancellation.

A ``JobAttempt`` interrupts a handler that has asked for that with an option. A ``JobReporter`` talks to the node, and
needs no option: the handler's first call of ``progress`` or ``check`` creates it. Other jobs pay for neither.

    running ─┬─ the handler ends ──────────────────────────────────────▶ ack with its result, or nack
             └─ time limit or cancellation ─▶ interrupted ─┬─ it ends ─▶ nack with that reason
                                                           └─ it goes on for one lease beyond its limit ─▶ abandoned

An interrupted attempt fails even if its handler then returns normally, because the work may be incomplete. Its job is
returned only when the handler has ended, so that neither a retry nor the next job with the same ordering key overlaps
it. An abandoned handler is the exception. After a shutdown or a lost lease, the attempt is not counted.

Progress travels in a renewal of the lease, whose reply says whether the job was cancelled. The leader keeps progress
only in memory, so every renewal repeats it. After ``held_s_max``, the reports go on without extending the lease.

Waiting for a free thread does not count towards a time limit. After an interruption, ``FailJob`` and ``RetryJob`` take
effect only if that was a time limit. ``FailJob`` is not logged, but its cause is. A ``RetryJob`` beyond the queue's
``delay_s_max`` is reported, and fails the attempt like any exception. An error's text is cut to 200 characters.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.client.launcher import FINISHED
from relay.client.queue_leases import UNATTENDED, ExpiredLeases
from relay.errors import BadBody, ConfigError, LimitExceeded, RelayError
from relay.wire import handshake, kinds
from relay.wire.bodies import encode_body
from relay.wire.job_tracking import JobInterrupted
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.client.consumption import Delivery
    from relay.client.driver import Driver
    from relay.client.job_results import JobResults
    from relay.client.runtime import Task

PROGRESS_S: Final = 0.2
"""The shortest time between two reports. Only the latest progress is sent."""
REPORT_S: Final = 1.0
"""The time between two reports if the progress has not changed."""
ENVELOPE_BYTES: Final = 512
"""An upper bound for the size of an acknowledgement without its result."""

TIME_LIMIT: Final = "time limit"
CANCELLED: Final = "cancelled"
LEASE_LOST: Final = "lease lost"
SHUTDOWN: Final = "shutdown"


class JobPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """What a handler has opted into. ``Client.consume`` explains the first three attributes.

    Attributes:
        threads: If not 0, the handler runs this many jobs at once, in threads unless it clears
            ``JobAttempt.is_in_thread``. It calls ``JobAttempt.start_clock`` itself when a job's turn has come.
        results: Prepares the results of tracked jobs, unless the handler does that in its thread.
    """

    time_limit_s: float | None = None
    track: bool = False
    cancellable: bool = False
    threads: int = 0
    results: JobResults | None = None

    def __post_init__(self) -> None:
        if self.time_limit_s is not None and not 0 < self.time_limit_s < math.inf:
            raise ConfigError(f"time_limit_s: expected a positive number of seconds or None, not {self.time_limit_s}")

    @property
    def needs_supervision(self) -> bool:
        """Whether the handler has opted into anything."""
        return self.time_limit_s is not None or self.track or self.cancellable


def encode_report(driver: Driver, what: str, value: Any, bytes_max: int) -> bytes:
    """Return a job's progress or result as JSON. Raises ``BadBody`` or ``LimitExceeded``."""
    try:
        encoded = encode_body(value, kinds.JSON)
    except BadBody as error:
        raise BadBody(f"the job's {what} must be a JSON value: {error}") from None
    frame_bytes_max = driver.core.outbound.frame_bytes_max
    if frame_bytes_max:
        bytes_max = min(bytes_max, frame_bytes_max - ENVELOPE_BYTES)
    if len(encoded) > bytes_max:
        raise LimitExceeded(
            f"the job's {what} has {len(encoded)} bytes; at most {bytes_max} are allowed, so store it elsewhere"
        )
    return encoded


class JobAttempt:
    """One supervised run of a handler. Any thread may call ``check``.

    Args:
        abandon: Is called with the delivery if its handler ignores the time limit.

    Attributes:
        task: The handler's task, which an interruption cancels.
        is_in_thread: Whether that task only waits for a thread, and is therefore not cancelled.
    """

    def __init__(
        self, driver: Driver, delivery: Delivery, policy: JobPolicy, abandon: Callable[[Delivery], None]
    ) -> None:
        self._runtime = driver.runtime
        self._delivery = delivery
        self._abandon = abandon
        self.policy = policy
        self.task: Task = FINISHED
        self.is_in_thread = bool(policy.threads)
        self._deadline = math.inf
        self._limit_timer: Task = FINISHED
        self.has_ended = False
        self._interruption = ""
        self._was_noticed = False

        if policy.cancellable:
            delivery._reporter = JobReporter(driver, delivery, is_watching=True)
            delivery._reporter.start()
        if not policy.threads:
            self.start_clock()

    # --- for the handler ----------------------------------------------------------------------------------------------

    def read_interruption(self) -> str:
        """Return why the handler should stop, or "". A thread that has learnt this may leave its work incomplete."""
        # The clock is read here, because a handler that blocks the event loop also blocks the timer.
        reason = self._interruption or (TIME_LIMIT if self._runtime.now() >= self._deadline else "")
        if reason:
            self._was_noticed = True
        return reason

    def check(self) -> None:
        """Raise ``JobInterrupted`` if the handler should stop."""
        reason = self.read_interruption()
        if reason:
            raise JobInterrupted(reason)

    # --- for the consumer ---------------------------------------------------------------------------------------------

    def start_clock(self) -> None:
        """Start counting towards the time limit."""
        if self.policy.time_limit_s is not None:
            self._deadline = self._runtime.now() + self.policy.time_limit_s
            self._limit_timer = self._runtime.call_at(self._deadline, self._limit_reached)

    def end(self) -> str:
        """Stop supervising, and return why the attempt was interrupted, or "". Further calls return ""."""
        if self.has_ended:
            return ""
        self.has_ended = True
        self._limit_timer.cancel()
        # All of these lead back to this attempt, and would keep the job's body until a full collection.
        self.task = self._limit_timer = FINISHED
        del self._delivery
        if self._was_noticed and self._interruption:
            return self._interruption
        # A thread that never learned of a cancellation has done all of its work.
        return TIME_LIMIT if self._runtime.now() >= self._deadline else ""

    # --- interruptions ------------------------------------------------------------------------------------------------

    def _limit_reached(self) -> None:
        now = self._runtime.now()
        self._deadline = min(self._deadline, now)  # A timer can fire slightly early.
        lease_s = self._delivery.message.get(kinds.LEASE_MS, 0) / 1000
        self._limit_timer = self._runtime.call_at(now + lease_s, lambda: self._abandon(self._delivery))
        self.interrupt(TIME_LIMIT)

    def interrupt(self, reason: str) -> None:
        """Make ``check`` raise, and cancel the handler unless it is in a thread. The first reason is kept."""
        self._interruption = self._delivery._interruption = self._interruption or reason
        if not self.is_in_thread:
            self._was_noticed = True
            self.task.cancel()


class JobReporter:
    """Sends a job's progress to the node, and learns whether it was cancelled, until the job is settled.

    Any thread may create it and set its attributes. Its methods belong to the event loop.

    Attributes:
        progress: The JSON that the next report sends.
        is_watching: Whether to report every ``REPORT_S`` even without progress, to learn of a cancellation.
        interruption: Why the job is no longer wanted, or "". This alone interrupts nothing.
    """

    def __init__(self, driver: Driver, delivery: Delivery, is_watching: bool = False) -> None:
        self._driver = driver
        self._runtime = driver.runtime
        self._delivery = delivery
        self.progress = b""
        self.is_watching = is_watching
        self.interruption = ""
        self._timer: Task = FINISHED
        self._is_stopped = False
        self._reported_progress = b""
        self._reported_at = delivery.since
        self._reported_generation = delivery.generation

    def start(self) -> None:
        """Begin to report, unless the job has ended meanwhile."""
        if self._is_stopped or self._delivery.settled:
            self.stop()
        else:
            self._schedule_report()

    def stop(self) -> None:
        """Send no further reports."""
        if self._is_stopped:
            return
        self._is_stopped = True
        self._timer.cancel()
        # Both lead back to this reporter, and would keep the job's body until a full collection.
        self._timer = FINISHED
        del self._delivery

    def _schedule_report(self) -> None:
        self._timer = self._runtime.call_at(self._runtime.now() + PROGRESS_S, self._report_if_due)

    def _report_if_due(self) -> None:
        core = self._driver.core
        now = self._runtime.now()
        delivery = self._delivery
        has_lapsed = delivery.stage == UNATTENDED and now >= delivery.until
        if delivery.settled or has_lapsed or self._driver.closed is not None:
            self.stop()
            return

        needs_repeating = (self.progress or self.is_watching) and now - self._reported_at >= REPORT_S
        is_due = self.progress != self._reported_progress or needs_repeating
        if is_due and core.link.state == "ready":
            self._driver.run(self._send_report)
        else:
            self._schedule_report()

    def _may_renew(self, now: float) -> bool:
        delivery = self._delivery
        return delivery.stage != UNATTENDED and delivery._consumption.holdings.may_renew(delivery, now)

    def _is_in_new_session(self) -> bool:
        return self._delivery.generation != self._delivery._consumption.entry.generation

    def _send_report(self, now: float) -> None:
        progress = self._reported_progress = self.progress
        self._reported_at = now
        report: dict[str, Any] = {}
        # Until a new session has got this job again, the offset may be that of another job.
        if progress and not self._is_in_new_session():
            report["progress"] = msgspec.Raw(progress)
        if not self._may_renew(now) or self._is_in_new_session():
            report["extend"] = False
        if self.is_watching and self._is_in_new_session():
            report["locate"] = True

        body = msgspec.json.encode(report)
        delivery = self._delivery
        self._reported_generation = delivery.generation
        message = Message(kinds.RENEW, delivery.queue, body, kinds.JSON, fields={kinds.OFFSET: delivery.offset})
        self._driver.core.requests.ask(message, None, now, fate="done", forced=True, answer=self._report_answered)

    def _report_answered(self, reply: Message | RelayError, now: float) -> None:
        # This is called inside the protocol's state machine, where the application's code must not run.
        if not self._is_stopped:
            self._timer = self._runtime.call_at(now, lambda: self._handle_reply(reply))

    def _handle_reply(self, reply: Message | RelayError) -> None:
        self._schedule_report()  # It also makes up for this one if that has failed.
        delivery = self._delivery
        if not isinstance(reply, Message) or self.interruption or delivery._interruption or delivery.settled:
            return

        leases = handshake.read(reply, ExpiredLeases)
        # A new session usually gets the job again, and the attempt then simply goes on.
        may_return = self._is_in_new_session() and not leases.lost and self._runtime.now() < delivery.until
        has_returned = delivery.generation != self._reported_generation
        if leases.cancelled:
            self._interrupt(CANCELLED)
        elif self.is_watching and leases.missing and not may_return and not has_returned:
            self._interrupt(LEASE_LOST)

    def _interrupt(self, reason: str) -> None:
        self.interruption = reason
        attempt = self._delivery._attempt
        if attempt is not None and attempt.policy.cancellable and not attempt.has_ended:
            attempt.interrupt(reason)
