"""Runs the application's handler for queue messages, and acknowledges or rejects each message.

A message is acknowledged if the handler returns, and returned to the queue if it raises. In ``explicit`` mode, the
handler must call ``ack`` or ``nack`` itself. In both modes, it can raise ``FailJob`` or ``RetryJob``.

Coroutine handlers run concurrently. A synchronous handler blocks the event loop, so the worker yields to the loop after
a slow call. The client can then send acknowledgements and lease renewals, and receive responses.

Under ``Worker.serve``, a job that outlasts ``shutdown_s`` is interrupted, and has ``close_timeout_s`` to clean up. In a
thread, that needs a time limit, ``track`` or ``cancellable``; otherwise the job returns to its queue at once. Under
``Worker.run``, the job has another ``close_timeout_s`` to finish. Both raise an error when handlers that ignore their
time limits occupy all the threads of one queue. Any other consumer ends when it has 100 such handlers.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeGuard

from relay.client.job_attempt import CANCELLED, encode_report
from relay.client.launcher import FINISHED
from relay.client.queue_leases import PROCESSING, UNATTENDED
from relay.errors import BadBody, LimitExceeded
from relay.wire.job_tracking import RESULT_BYTES_MAX, FailJob, JobInterrupted, RetryJob

if TYPE_CHECKING:
    from relay.client.consumption import Consumption, Delivery
    from relay.client.driver import Driver
    from relay.client.job_results import JobResults
    from relay.client.runtime import Task

TURN_S: Final = 0.05
"""If a synchronous handler takes longer than this, the next message waits for another event loop iteration."""

Worker = Callable[["Delivery"], Any]


class QueueWorker:
    """Runs the handler of one consumer.

    ``behind`` holds the messages that are waiting while the worker yields to the event loop after a slow call.
    ``results`` is None if the handler returns only what a job's followers are to get.
    """

    def __init__(
        self, driver: Driver, consumption: Consumption, handler: Worker, explicit: bool, results: JobResults | None
    ) -> None:
        self._driver = driver
        self._handler = handler
        self._results = results
        self._tasks = driver.running_jobs.tasks
        self._has_explicit_acks = explicit
        self._launcher = driver.callbacks.create_launcher("consumer", consumption.queue)
        self._description = f"the handler of {consumption!r}"
        self._is_catching_up = False
        self.behind: deque[Delivery] = deque()

    def take(self, delivery: Delivery) -> None:
        """Handle a message now, or append it to ``behind`` if the worker is still catching up after a slow call."""
        if self._is_catching_up:
            self.behind.append(delivery)
            return

        started_at = self._driver.runtime.now()
        self._run_handler(delivery)
        if self._driver.runtime.now() - started_at > TURN_S:
            self._is_catching_up = True
            self._driver.callbacks.spawn(self._catch_up(), self._description)

    async def _catch_up(self) -> None:
        runtime = self._driver.runtime
        try:
            while True:
                waiter = runtime.waiter()
                runtime.call_at(runtime.now(), partial(waiter.succeed, None))
                await waiter

                if not self.behind:
                    return
                delivery = self.behind.popleft()
                if await delivery._consumption.holdings.keeps(delivery):
                    self._run_handler(delivery)
        finally:
            self._is_catching_up = False

    def _run_handler(self, delivery: Delivery) -> Task:
        task = self._launcher.start(delivery.message, self._begin_handler, delivery)
        if delivery in self._tasks:  # Otherwise the handler has ended without waiting.
            self._tasks[delivery] = task
        return task

    def _begin_handler(self, delivery: Delivery) -> Coroutine[Any, Any, None] | None:
        delivery.stage = PROCESSING
        try:
            result = self._handler(delivery)
        except self._driver.callbacks.raised as error:  # The message will be redelivered.
            self._handle_failure(delivery, error)
            return None

        if not inspect.isawaitable(result):
            self._handle_success(delivery, result)
            return None
        self._tasks[delivery] = FINISHED  # Its task does not exist yet.
        if self._has_explicit_acks:
            return self._driver.callbacks.guard(self._await_handler(result, delivery), self._description)
        self._driver.core.consumers.busy += 1
        return self._driver.callbacks.guard(self._await_and_settle(result, delivery), self._description)

    async def _await_handler(self, result: Awaitable[Any], delivery: Delivery) -> None:
        try:
            await result
        except self._driver.callbacks.failures as error:
            if not (delivery._is_blameless(error) or is_verdict(error) or _is_cancellation(delivery, error)):
                delivery._has_failed = True
                raise
            self._handle_failure(delivery, error)
        finally:
            del self._tasks[delivery]
            if delivery._is_blameless():
                delivery._consumption._release(delivery)
            delivery.stage = UNATTENDED  # The application is now responsible for settling it.

    async def _await_and_settle(self, result: Awaitable[Any], delivery: Delivery) -> None:
        try:
            value = await result
        except self._driver.callbacks.failures as error:
            self._handle_failure(delivery, error)
        except BaseException as error:
            delivery._consumption.give_back(delivery, "the handler was cancelled", error)
            raise
        else:
            self._handle_success(delivery, value)
        finally:
            del self._tasks[delivery]
            self._driver.core.consumers.busy -= 1
            if self._driver.core.closing:
                self._driver.run(lambda now: None)  # A graceful close may be waiting for this handler.

    def _handle_success(self, delivery: Delivery, result: Any) -> None:
        if self._has_explicit_acks:
            delivery.stage = UNATTENDED
        elif delivery._interruption and (delivery._attempt is None or delivery._was_stopped_by_check):
            # It has swallowed its interruption, so work may be left.
            delivery._consumption.give_back(delivery, delivery._interruption)
        elif result is not None and delivery.tracked and not delivery.settled:
            self._acknowledge_with_result(delivery, result)
        else:
            delivery._consumption.acknowledge(delivery)

    def _acknowledge_with_result(self, delivery: Delivery, result: object) -> None:
        try:
            body = self._encode_acknowledgement(delivery, result)
        except (BadBody, LimitExceeded) as error:
            # A retry would repeat the work, and fail in the same way.
            reason = self._driver.callbacks.note_failed_job(delivery.queue, error)
            self._driver.callbacks.log_error(f"{self._description} failed, so the job becomes a dead letter", error)
            delivery._consumption._dead_letter(delivery, reason)
        else:
            delivery._consumption.acknowledge(delivery, body)

    def _encode_acknowledgement(self, delivery: Delivery, result: object) -> bytes:
        """Return the body of the ack for a handler's return value. Raises ``BadBody`` or ``LimitExceeded``."""
        if self._results is not None:
            try:
                result = self._results.prepare(result, delivery._has_reported_progress())
            except Exception as error:
                raise BadBody(f"the job's result cannot be sent: {error}") from error
        if result is None:
            return b""
        return b'{"result":%b}' % encode_report(self._driver, "result", result, RESULT_BYTES_MAX)

    def _handle_failure(self, delivery: Delivery, error: BaseException) -> None:
        if delivery._is_blameless(error):
            self._release_interrupted(delivery, error)
            return
        if is_verdict(error):
            delivery._consumption._apply_verdict(delivery, error)
            return
        if _is_cancellation(delivery, error):
            delivery._consumption.give_back(delivery, CANCELLED)
            return

        failed = f"{self._description} failed"
        reason = self._driver.callbacks.note_failed_job(delivery._consumption.queue, error)
        if self._has_explicit_acks:
            self._driver.callbacks.log_error(failed, error)
            delivery._has_failed = True
            delivery.stage = UNATTENDED
        else:
            self._driver.callbacks.log_error(f"{failed}, so its queue retries the job or makes it a dead letter", error)
            delivery._consumption.give_back(delivery, reason)

    def _release_interrupted(self, delivery: Delivery, error: BaseException) -> None:
        if not is_interruption(error) and not is_verdict(error):
            self._driver.callbacks.note_failed_job(delivery._consumption.queue, error)
            self._driver.callbacks.log_error(f"{self._description} failed after relay had cut it short", error)
        delivery._consumption._release(delivery)


def _is_cancellation(delivery: Delivery, error: BaseException) -> bool:
    """Return whether a handler has ended because ``check`` has told it that its job was cancelled."""
    return delivery._interruption == CANCELLED and isinstance(error, JobInterrupted)


def is_verdict(error: BaseException | None) -> TypeGuard[FailJob | RetryJob]:
    """Return whether an exception says how to settle its job. A subclass that skips ``__init__`` does not."""
    if isinstance(error, FailJob):
        return isinstance(getattr(error, "message", None), str)
    return isinstance(error, RetryJob) and hasattr(error, "counts") and hasattr(error, "delay_s")


def is_interruption(error: BaseException) -> bool:
    """Return whether a handler has ended as an interrupted one should, and not with an error of its own."""
    # Twisted has a CancelledError of its own, and this module must not import Twisted.
    return isinstance(error, JobInterrupted) or type(error).__name__ == "CancelledError"
