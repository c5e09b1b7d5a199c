"""Queue consumers and the messages that they receive.

client ──deliver──▶ Consumption ─┬─▶ handler ─▶ ack, or nack if it raises
                                 └─▶ buffer ──▶ async for
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import ref

from relay.client.events import Event
from relay.client.job_attempt import LEASE_LOST, SHUTDOWN, JobAttempt, JobPolicy, JobReporter, encode_report
from relay.client.message_iterator import MessageIterator
from relay.client.protocol.consumers import ConsumerState, build_ack, build_nack
from relay.client.queue_leases import PROCESSING, UNATTENDED, WAITING, YIELDED, LeaseTracker
from relay.client.queue_worker import QueueWorker, Worker, is_verdict
from relay.client.runtime import Waiter
from relay.client.subscriptions import Confirmable, ConfirmableStream
from relay.client.supervised_worker import SupervisedWorker
from relay.errors import BadBody, ConfigError, NotFound, RelayError
from relay.util.cycles import weak_proxy
from relay.util.error_text import encodable
from relay.wire import kinds
from relay.wire.job_tracking import (
    MESSAGE_CHARS_MAX,
    PROGRESS_BYTES_MAX,
    TRACKING_LABEL,
    FailJob,
    JobInterrupted,
    RetryJob,
    check_progress_depth,
)
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.client.driver import Driver

REASON_CHARS_MAX: Final = 200
_DELAY_MS_MAX: Final = 2**53
"""The largest integer that every encoding of a frame can carry."""
_REPORTER_LOCK: Final = threading.Lock()
"""Keeps two threads of one job from each creating a reporter."""


class Delivery(Event):
    """A message delivered from a queue.

    Every delivery must be *settled* exactly once, by calling either :meth:`ack` or :meth:`nack`. Alternatively, use the
    delivery in an ``async with`` block. The block acknowledges the message on success, and returns it to the queue on
    an exception.
    """

    __slots__ = (
        "_attempt",
        "_consumption",
        "_has_failed",
        "_interruption",
        "_is_overdue",
        "_reporter",
        "_was_stopped_by_check",
        "generation",
        "settled",
        "since",
        "stage",
        "until",
    )

    def __init__(self, message: Message, consumption: Consumption) -> None:
        super().__init__(message)
        self._consumption = consumption
        self._attempt: JobAttempt | None = None
        self._reporter: JobReporter | None = None
        self._interruption = ""
        self._was_stopped_by_check = False
        self.settled = False
        # Used by relay.client.queue_leases to track the message's session, arrival time and lease expiry.
        self.generation = consumption.entry.generation
        self.stage = WAITING
        self.since = self.until = 0.0
        self._is_overdue = False
        self._has_failed = False

    @property
    def queue(self) -> str:
        """The name of the queue."""
        return str(self.message.get(kinds.QUEUE, ""))

    @property
    def offset(self) -> int:
        """The message's sequence number in the queue."""
        return int(self.message.get(kinds.OFFSET, 0))

    @property
    def deliveries(self) -> int:
        """How many times the message has been delivered, including this time."""
        return int(self.message.get(kinds.DELIVERIES, 1))

    @property
    def accepted_at(self) -> int:
        """When the message was enqueued, as Unix time in ms."""
        return int(self.message.get(kinds.ACCEPTED_AT, 0))

    @property
    def tracked(self) -> bool:
        """Whether the sender has a handle for this job."""
        return TRACKING_LABEL in self.message.get(kinds.METADATA, ())

    @property
    def interruption(self) -> str:
        """Why the handler should stop: ``time limit``, ``cancelled``, ``lease lost`` or ``shutdown``; otherwise ""."""
        reason = "" if self._attempt is None else self._attempt.read_interruption()
        return reason or self._interruption

    def progress(self, value: Any) -> None:
        """Show a JSON value of up to 4 KiB to the job's followers, who then get the handler's return value too.

        This does not wait, so any thread may call it, and as often as it likes.
        """
        progress = encode_report(self._consumption._driver, "progress", value, PROGRESS_BYTES_MAX)
        if self.tracked:
            check_progress_depth(progress)
            self._ensure_reporter().progress = progress

    def check(self) -> None:
        """Raise ``JobInterrupted`` if the job was cancelled, is past its time limit, or is no longer this consumer's.

        Call this between the steps of a job, from any thread. It does not wait: the client starts to watch for a
        cancellation at the first call, or with ``cancellable`` at the start of the job.
        """
        if self._attempt is not None:
            self._attempt.check()
        reporter = self._ensure_reporter()
        reporter.is_watching = True
        reason = self._interruption or reporter.interruption
        if reason:
            self._interruption = reason
            self._was_stopped_by_check = True
            raise JobInterrupted(reason)

    def _ensure_reporter(self) -> JobReporter:
        if self._reporter is None:
            driver = self._consumption._driver
            with _REPORTER_LOCK:
                if self._reporter is None:
                    self._reporter = JobReporter(driver, self)
                    driver.schedule_cleanup(self._reporter.start)  # This may be another thread.
        return self._reporter

    def _has_reported_progress(self) -> bool:
        return self._reporter is not None and bool(self._reporter.progress)

    async def ack(self, *, wait: bool = True) -> None:
        """Acknowledge the message, which removes it from the queue.

        Args:
            wait: Wait until the server has stored the acknowledgement. If False, the message may be redelivered
                after a lost connection.

        Raises:
            NotFound: If the lease has expired and another consumer has the message.
            ConnectionClosed: If the outcome is unknown.
            ConfigError: If the message has already been settled.
        """
        await self._settle(Message(kinds.ACK, self.queue, fields={kinds.OFFSET: self.offset}), wait)

    async def nack(
        self,
        delay_s: float | None = None,
        *,
        dead: bool = False,
        counts: bool = True,
        reason: str = "",
        wait: bool = True,
    ) -> None:
        """Return the message to the queue for redelivery. Raises the same errors as :meth:`ack`.

        Args:
            delay_s: How long to wait before redelivery. The default is the queue's backoff, or no delay if
                ``counts`` is False.
            dead: Move the message to the dead letters instead of redelivering it.
            counts: Whether this delivery counts towards the queue's ``deliveries_max``. Pass False if the message
                did not cause the failure.
            reason: A description of the failure, truncated to 200 characters.
            wait: Wait for the server's response.
        """
        body: dict[str, Any] = {}
        if not counts:
            body["released"] = True
        if delay_s is not None:
            body["delay_ms"] = int(delay_s * 1000)
        if dead:
            body["dead"] = True
        if reason:
            body["reason"] = encodable(reason, REASON_CHARS_MAX)

        await self._settle(build_nack(self.queue, self.offset, body), wait)

    async def release(self) -> None:
        """Put the message back in the queue for immediate redelivery.

        This delivery does not count towards ``deliveries_max``. The method does not wait for the server's response.
        """
        await self._settle(build_nack(self.queue, self.offset, {"released": True}), wait=False)

    async def renew(self) -> None:
        """Renew the message's lease (ack timeout).

        The client renews the lease automatically while a handler runs or an ``async with`` block is active. If you got
        the message from an iterator, the client renews the lease until you request the next message. Call this method
        if you need to keep a message for longer.

        Raises:
            NotFound: If another consumer has the message.
        """
        await self._consumption.holdings.renew(self)

    async def _settle(self, message: Message, wait: bool) -> None:
        self._consumption._driver.check_caller()
        if self.settled:
            raise ConfigError("this message has already been acknowledged or returned")
        self.settled = True
        await self._consumption.settle(self, message, wait)

    def _is_blameless(self, error: BaseException | None = None) -> bool:
        """Return whether relay has cut the handler short, so that the attempt must not count."""
        if self._interruption:
            return self._interruption in (SHUTDOWN, LEASE_LOST)
        return error is not None and self._consumption._driver.callbacks.is_caused_by_stop(error)

    async def __aenter__(self) -> Self:
        self.stage = PROCESSING
        self._consumption.holdings.track_again(self)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self.settled:
            return
        if error is None:
            await self.ack()
        elif self._is_blameless(error):
            self._consumption._release(self)
        elif is_verdict(error):
            self._consumption._apply_verdict(self, error)
        else:
            await self.nack(reason=self._consumption._note_failure(error), wait=False)


class Consumption(ConfirmableStream[Delivery]):
    """A consumer of one queue, as returned by ``Client.consume``.

    Await it to wait for the server's confirmation. If it has no handler, iterate over it to receive the messages. The
    server delivers at most ``credits`` messages that have not been acknowledged or returned yet, so a slow consumer is
    not flooded.

    When you stop reading, for example by leaving an ``async for`` loop, deliveries stop and the buffered messages go
    back to the queue without counting as failures. If you have kept the consumer, reading it again restarts them.
    """

    def __init__(
        self,
        driver: Driver,
        queue: str,
        handler: Worker | None,
        explicit: bool,
        on_end: Callable[[RelayError | None], Any] | None,
        policy: JobPolicy | None = None,
    ) -> None:
        MessageIterator.__init__(self, driver)
        Confirmable.__init__(self, driver)
        self.queue = queue
        self.entry: ConsumerState = ConsumerState(queue, None, {})
        # The tracker needs this object only while it has a delivery, which keeps it alive.
        self.holdings = LeaseTracker(driver, weak_proxy(self))
        self._worker: QueueWorker | None = None
        if handler is not None and policy is not None and policy.needs_supervision:
            self._worker = SupervisedWorker(driver, self, handler, explicit, policy)
        elif handler is not None:
            self._worker = QueueWorker(driver, self, handler, explicit, None if policy is None else policy.results)
        self._on_end = on_end
        self._iterator_ref: ref[_LoopIterator] | None = None

    # --- called by the driver ---------------------------------------------------------------------------------------

    def deliver(self, event: Event) -> None:
        """Pass a message to the handler or the iterator, unless it is a duplicate."""
        if self.holdings.again(event.message):
            return

        delivery = Delivery(event.message, self)
        self.holdings.add(delivery)
        core = self._driver.core
        if self._ended or self.entry.is_paused or core.closing or core.consumers.is_suspended:
            self._release(delivery)  # It was in flight when the application stopped consuming.
        elif self._worker is None:
            self._items.append(delivery)
            self._wake()
        else:
            self._worker.take(delivery)

    def fail(self, error: RelayError) -> None:
        """End the consumer because the server rejected it."""
        self.end(error)
        super().fail(error)

    def end(self, error: RelayError | None) -> None:
        """End the consumer. ``error`` is the cause, or None if the application requested it."""
        if self._ended:
            return
        self._ended = True
        self._error = error
        self.entry.listener = weak_proxy(self._original)  # The entry is still needed for settling.
        self._wake()

        if self._on_end is not None:
            self._driver.callbacks.call(self._on_end, error)
        elif error is not None and self._worker is not None:
            self._driver.callbacks.report(f"{self!r} has ended", error)

    # --- settling -------------------------------------------------------------------------------------------------

    def acknowledge(self, delivery: Delivery, body: bytes = b"") -> None:
        """Acknowledge a message without waiting for the response. ``body`` carries a tracked job's result."""
        if not delivery.settled:
            delivery.settled = True
            self._send_settlement(delivery, build_ack(self.queue, delivery.offset, body))

    def _note_failure(self, error: BaseException) -> str:
        """Note that handling a message has failed, and return the reason to store with it."""
        return self._driver.callbacks.note_failed_job(self.queue, error, propagates=True)

    def give_back(self, delivery: Delivery, reason: str, error: BaseException | None = None) -> None:
        """Put a message back in the queue because its handler has not succeeded. This does not wait for a response."""
        if delivery._is_blameless(error):
            self._release(delivery)
        else:
            self._nack(delivery, {"reason": encodable(reason, REASON_CHARS_MAX)})

    def _apply_verdict(self, delivery: Delivery, verdict: FailJob | RetryJob) -> None:
        """Settle a job as its handler's exception asks. That is no error of the application, but its cause may be."""
        callbacks = self._driver.callbacks
        reason = type(verdict).__name__
        if isinstance(verdict, RetryJob):
            self._retry_later(delivery, verdict, encodable(reason, REASON_CHARS_MAX))
            return

        message = encodable(callbacks.mask(verdict.message), MESSAGE_CHARS_MAX)
        if verdict.__cause__ is not None:
            reason = callbacks.note_failed_job(self.queue, verdict.__cause__)
            callbacks.log_error(f"the handler of {self!r} has given up on a job", verdict.__cause__)
        self._nack(
            delivery, {"dead": True, "reason": encodable(message or reason, REASON_CHARS_MAX), "message": message}
        )

    def _retry_later(self, delivery: Delivery, verdict: RetryJob, reason: str) -> None:
        if delivery.settled:
            return
        delay_ms = int(min(verdict.delay_s * 1000, _DELAY_MS_MAX))
        body = {"reason": reason, "delay_ms": delay_ms, "released": not verdict.counts}
        nack = build_nack(self.queue, delivery.offset, body)
        fallback = build_nack(self.queue, delivery.offset, {"reason": reason})
        delivery.settled = True
        self.holdings.drop(delivery, done=False)
        if delivery.generation == self.entry.generation and self._driver.closed is None:
            self._driver.run(lambda now: self._driver.core.consumers.retry_later(nack, fallback, now))

    def _dead_letter(self, delivery: Delivery, reason: str) -> None:
        self._nack(delivery, {"dead": True, "reason": encodable(reason, REASON_CHARS_MAX)})

    def _release(self, delivery: Delivery) -> None:
        body = {"released": True}
        if delivery._interruption == SHUTDOWN:
            body["shutdown"] = True
        self._nack(delivery, body)

    def _nack(self, delivery: Delivery, body: dict[str, Any]) -> None:
        if not delivery.settled:
            delivery.settled = True
            self._send_settlement(delivery, build_nack(self.queue, delivery.offset, body))

    def _send_settlement(self, delivery: Delivery, message: Message) -> None:
        core = self._driver.core
        self.holdings.drop(delivery, done=message.kind == kinds.ACK, ack_body=message.body)
        if core.requests.closed is None or core.closing:
            generation = delivery.generation
            self._driver.run(lambda now: core.consumers.settle(self.entry, generation, message, None, now))

    async def settle(self, delivery: Delivery, message: Message, wait: bool) -> None:
        """Send the ack or nack ``message`` for a delivery, and wait for the response if ``wait`` is true."""
        consumers = self._driver.core.consumers
        generation = delivery.generation
        is_acknowledged = message.kind == kinds.ACK
        if not (wait and is_acknowledged):  # A nacked message may be redelivered before the response arrives.
            self.holdings.drop(delivery, is_acknowledged)
        if not wait:
            self._driver.run(lambda now: consumers.settle(self.entry, generation, message, None, now))
            return

        delivery.stage = PROCESSING  # Keep renewing the lease until the outcome is known.
        try:
            await self._request_settlement(delivery, message)
        except BaseException:
            is_acknowledged = False
            raise
        finally:
            self.holdings.drop(delivery, is_acknowledged)

    async def _request_settlement(self, delivery: Delivery, message: Message) -> None:
        """Send an ack or nack. An ack whose session is lost first is sent only if the next one gets the same job."""

        def send(waiter: Waiter, now: float) -> None:
            self._driver.core.consumers.settle(self.entry, delivery.generation, message, waiter, now)

        generation = self.entry.generation
        try:
            await self._driver.wait(send)
        except NotFound:
            if message.kind != kinds.ACK or self.entry.generation == generation:
                raise
            await self.holdings.await_redelivery(delivery)
            await self._driver.wait(send)

    # --- for the application --------------------------------------------------------------------------------------

    def set_credits(self, credits: int) -> None:
        """Change how many unsettled messages this consumer may hold, without waiting for the server's response.

        The number also applies after a reconnect. Lowering it takes back no message that has been delivered.
        """
        self._driver.check_caller()
        if credits < 1:
            raise BadBody("credits: expected at least 1")
        self._driver.run(lambda now: self._driver.core.consumers.set_credits(self.entry, credits, now))

    async def stop(self) -> None:
        """Stop consuming. Running handlers continue, and buffered messages are returned to the queue."""
        await self._driver.wait(self._leave)

    def _leave(self, waiter: Waiter | None, now: float) -> None:
        self._driver.core.consumers.leave(self.entry, waiter, now)
        self._release_buffered()
        self.end(None)
        self._end_confirmation()

    def _abandon(self) -> None:
        self._driver.run(lambda now: self._leave(None, now))

    def _pause_unless_read(self) -> None:
        """Stop the deliveries and return the buffered messages, unless the application is reading."""
        if self._waiting is None and not self._is_iterating():
            self._driver.run(lambda now: self._driver.core.consumers.pause(self.entry, now))
            self._release_buffered()

    def _release_buffered(self) -> None:
        """Return the messages that the application has not seen, without counting their delivery."""
        backlog = self._items if self._worker is None else self._worker.behind
        while backlog:
            self._release(backlog.pop())  # Each goes to the front of the queue, so this keeps their order.

    def _is_iterating(self) -> bool:
        return self._iterator_ref is not None and self._iterator_ref() is not None

    def goes_on(self) -> bool:
        """Return whether the application will go on to process the buffered messages.

        This is true if the consumer has a handler or an ``async for`` loop is running. It is also true while the
        application has not yet settled the last message that it got from the iterator.
        """
        has_unsettled_message = self._current is not None and not self._current.settled
        return self._worker is not None or has_unsettled_message or self._is_iterating()

    def __aiter__(self) -> AsyncIterator[Delivery]:
        iterator = _LoopIterator(self)
        self._iterator_ref = ref(iterator)
        self._driver.when_dropped(iterator, self._original._pause_unless_read)
        self._end_when_dropped()
        return iterator

    async def __anext__(self) -> Delivery:
        self._driver.check_caller()
        if self._current is not None and self._current.stage == YIELDED:
            self._current.stage = UNATTENDED
        while True:
            if self.entry.is_paused:
                self._driver.run(lambda now: self._driver.core.consumers.resume(self.entry, now))
            delivery = await super().__anext__()
            try:
                is_leased = await self.holdings.keeps(delivery)
            except BaseException:
                self._current = None
                self._items.appendleft(delivery)
                raise
            if is_leased:
                delivery.stage = YIELDED
                return delivery

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def __repr__(self) -> str:
        return f"<Consumption {self.queue}>"


class _LoopIterator:
    """The iterator of one ``async for`` loop.

    The consumer holds only a weak reference to this object. When the reference dies, the consumer knows that the loop
    has exited.
    """

    __slots__ = ("__weakref__", "_consumption")

    def __init__(self, consumption: Consumption) -> None:
        self._consumption = consumption

    def __aiter__(self) -> AsyncIterator[Delivery]:
        return self

    async def __anext__(self) -> Delivery:
        try:
            return await self._consumption._original.__anext__()
        finally:
            del self  # The traceback of a cancelled task must not keep the loop alive.
