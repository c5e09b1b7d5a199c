"""Supervises one run of a queue's handler: enforces its time limit, sends its progress and passes on a cancellation.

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
from relay.client.queue_leases import ExpiredLeases
from relay.errors import BadBody, ConfigError, LimitExceeded, RelayError
from relay.wire import handshake, kinds
from relay.wire.bodies import encode_body
from relay.wire.job_tracking import PROGRESS_BYTES_MAX, RESULT_BYTES_MAX, JobInterrupted, check_progress_depth
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.client.consumption import Delivery
    from relay.client.driver import Driver
    from relay.client.runtime import Task
    from relay.wire.typed.results.converter import ResultConverter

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
        results: Applies the handler's return annotation, unless the handler does that in its thread.
    """

    time_limit_s: float | None = None
    track: bool = False
    cancellable: bool = False
    threads: int = 0
    results: ResultConverter | None = None

    def __post_init__(self) -> None:
        if self.time_limit_s is not None and not 0 < self.time_limit_s < math.inf:
            raise ConfigError(f"time_limit_s: expected a positive number of seconds or None, not {self.time_limit_s}")

    @property
    def needs_supervision(self) -> bool:
        """Whether the handler has opted into anything."""
        return self.time_limit_s is not None or self.track or self.cancellable


class JobAttempt:
    """One supervised run of a handler. Any thread may call ``check`` and ``set_progress``.

    Args:
        abandon: Is called with the delivery if its handler ignores the time limit.

    Attributes:
        task: The handler's task, which an interruption cancels.
        is_in_thread: Whether that task only waits for a thread, and is therefore not cancelled.
    """

    def __init__(
        self, driver: Driver, delivery: Delivery, policy: JobPolicy, abandon: Callable[[Delivery], None]
    ) -> None:
        self._driver = driver
        self._runtime = driver.runtime
        self._delivery = delivery
        self._abandon = abandon
        self.policy = policy
        self.task: Task = FINISHED
        self.is_in_thread = bool(policy.threads)
        self._deadline = math.inf
        self._limit_timer: Task = FINISHED
        self._report_timer: Task = FINISHED
        self._has_ended = False
        self._interruption = ""
        self._was_noticed = False
        self._progress = self._reported_progress = b""
        self._reported_at = self._runtime.now()
        self._reported_generation = delivery.generation

        self._is_tracked = policy.track and delivery.tracked
        if self._is_tracked or policy.cancellable:
            self._schedule_report()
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

    def set_progress(self, value: Any) -> None:
        """Replace the progress that the next report sends. Raises ``BadBody`` or ``LimitExceeded``."""
        progress = self._encode("progress", value, PROGRESS_BYTES_MAX)
        if self._is_tracked:
            check_progress_depth(progress)
            self._progress = progress

    # --- for the consumer ---------------------------------------------------------------------------------------------

    def start_clock(self) -> None:
        """Start counting towards the time limit."""
        if self.policy.time_limit_s is not None:
            self._deadline = self._runtime.now() + self.policy.time_limit_s
            self._limit_timer = self._runtime.call_at(self._deadline, self._limit_reached)

    def end(self) -> str:
        """Stop supervising, and return why the attempt was interrupted, or "". Further calls return ""."""
        if self._has_ended:
            return ""
        self._has_ended = True
        self._limit_timer.cancel()
        self._report_timer.cancel()
        # All of these lead back to this attempt, and would keep the job's body until a full collection.
        self.task = self._limit_timer = self._report_timer = FINISHED
        del self._delivery
        if self._was_noticed and self._interruption:
            return self._interruption
        # A thread that never learned of a cancellation has done all of its work.
        return TIME_LIMIT if self._runtime.now() >= self._deadline else ""

    def acknowledgement_body(self, result: Any) -> bytes:
        """Return the body of the ack for a handler's return value. Raises ``BadBody`` or ``LimitExceeded``."""
        if result is None or not self._is_tracked:
            return b""
        if self.policy.results is not None:
            try:
                result = self.policy.results.convert(result)
            except Exception as error:
                raise BadBody(f"the job's result must be a JSON value: {error}") from error
        return b'{"result":%b}' % self._encode("result", result, RESULT_BYTES_MAX)

    def _encode(self, what: str, value: Any, bytes_max: int) -> bytes:
        try:
            encoded = encode_body(value, kinds.JSON)
        except BadBody as error:
            raise BadBody(f"the job's {what} must be a JSON value: {error}") from None
        frame_bytes_max = self._driver.core.outbound.frame_bytes_max
        if frame_bytes_max:
            bytes_max = min(bytes_max, frame_bytes_max - ENVELOPE_BYTES)
        if len(encoded) > bytes_max:
            raise LimitExceeded(
                f"the job's {what} has {len(encoded)} bytes; at most {bytes_max} are allowed, so store it elsewhere"
            )
        return encoded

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

    # --- reports ------------------------------------------------------------------------------------------------------

    def _schedule_report(self) -> None:
        self._report_timer = self._runtime.call_at(self._runtime.now() + PROGRESS_S, self._report_if_due)

    def _report_if_due(self) -> None:
        core = self._driver.core
        now = self._runtime.now()
        if self._delivery.settled or self._driver.closed is not None:
            return

        needs_repeating = (self._progress or self.policy.cancellable) and now - self._reported_at >= REPORT_S
        is_due = self._progress != self._reported_progress or needs_repeating
        # A node without the feature would take any report for a renewal.
        may_report = core.consumers.has_jobs_feature or self._may_renew(now)
        if is_due and may_report and core.consumers.renews and core.link.state == "ready":
            self._driver.run(self._send_report)
        else:
            self._schedule_report()

    def _may_renew(self, now: float) -> bool:
        return self._delivery._consumption.holdings.may_renew(self._delivery, now)

    def _is_in_new_session(self) -> bool:
        return self._delivery.generation != self._delivery._consumption.entry.generation

    def _send_report(self, now: float) -> None:
        progress = self._reported_progress = self._progress
        self._reported_at = now
        report: dict[str, Any] = {}
        # Until a new session has got this job again, the offset may be that of another job.
        if progress and not self._is_in_new_session():
            report["progress"] = msgspec.Raw(progress)
        if not self._may_renew(now) or self._is_in_new_session():
            report["extend"] = False
        if self.policy.cancellable and self._is_in_new_session():
            report["locate"] = True

        body = msgspec.json.encode(report)
        delivery = self._delivery
        self._reported_generation = delivery.generation
        message = Message(kinds.RENEW, delivery.queue, body, kinds.JSON, fields={kinds.OFFSET: delivery.offset})
        self._driver.core.requests.ask(message, None, now, fate="done", forced=True, answer=self._report_answered)

    def _report_answered(self, reply: Message | RelayError, now: float) -> None:
        # This is called inside the protocol's state machine, where the application's code must not run.
        if not self._has_ended:
            self._report_timer = self._runtime.call_at(now, lambda: self._handle_reply(reply))

    def _handle_reply(self, reply: Message | RelayError) -> None:
        self._schedule_report()  # It also makes up for this one if that has failed.
        delivery = self._delivery
        if not isinstance(reply, Message) or not self.policy.cancellable or self._interruption or delivery.settled:
            return

        leases = handshake.read(reply, ExpiredLeases)
        # A new session usually gets the job again, and the attempt then simply goes on.
        may_return = self._is_in_new_session() and not leases.lost and self._runtime.now() < delivery.until
        has_returned = delivery.generation != self._reported_generation
        if leases.cancelled:
            self.interrupt(CANCELLED)
        elif leases.missing and not may_return and not has_returned:
            self.interrupt(LEASE_LOST)
