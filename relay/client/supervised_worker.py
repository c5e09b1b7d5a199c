"""Runs a queue's handler that has ``time_limit_s``, ``track`` or ``cancellable``. See ``job_attempt``."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, Final

from relay.client.job_attempt import CANCELLED, TIME_LIMIT, JobAttempt, JobPolicy
from relay.client.queue_worker import QueueWorker, Worker, is_interruption, is_verdict
from relay.errors import DeadlineExceeded
from relay.wire.job_tracking import JobInterrupted

if TYPE_CHECKING:
    from relay.client.consumption import Consumption, Delivery
    from relay.client.driver import Driver
    from relay.client.runtime import Task

ABANDONED_MAX: Final = 100
"""A consumer ends when this many of its coroutines are still running although their jobs have been returned."""


class SupervisedWorker(QueueWorker):
    """Gives each run of the handler a ``JobAttempt``, and settles the job according to how that has ended."""

    def __init__(
        self, driver: Driver, consumption: Consumption, handler: Worker, explicit: bool, policy: JobPolicy
    ) -> None:
        super().__init__(driver, consumption, handler, explicit, policy.results)
        self._policy = policy
        self._abandoned: set[Delivery] = set()

    def _run_handler(self, delivery: Delivery) -> Task:
        attempt = delivery._attempt = JobAttempt(self._driver, delivery, self._policy, self._abandon)
        attempt.task = super()._run_handler(delivery)
        return attempt.task

    async def _await_handler(self, result: Awaitable[Any], delivery: Delivery) -> None:
        await super()._await_handler(self._supervise(result, delivery), delivery)

    async def _await_and_settle(self, result: Awaitable[Any], delivery: Delivery) -> None:
        await super()._await_and_settle(self._supervise(result, delivery), delivery)

    async def _supervise(self, result: Awaitable[Any], delivery: Delivery) -> Any:
        """Await the handler. If it was interrupted, return its job, and absorb the exception that this has caused."""
        try:
            value = await result
        except (Exception, CancelledError) as error:
            if not self._end_attempt(delivery, error):
                raise
            return None
        self._end_attempt(delivery)
        return value

    def _handle_success(self, delivery: Delivery, result: Any) -> None:
        self._end_attempt(delivery)
        super()._handle_success(delivery, result)

    def _handle_failure(self, delivery: Delivery, error: BaseException) -> None:
        if not self._end_attempt(delivery, error):
            super()._handle_failure(delivery, error)

    def _end_attempt(self, delivery: Delivery, error: BaseException | None = None) -> bool:
        """End the supervision. If the handler was interrupted and has no verdict, return its job and True."""
        assert delivery._attempt is not None
        self._abandoned.discard(delivery)
        reason = delivery._attempt.end()
        if not reason or is_verdict(error):
            return False

        callbacks = self._driver.callbacks
        if error is not None and not is_interruption(error):
            callbacks.note_failed_job(delivery.queue, error)
            callbacks.log_error(f"{self._description} failed after it was interrupted", error)
        elif reason == TIME_LIMIT:
            interruption = JobInterrupted(reason)
            interruption.__cause__ = error  # Its traceback shows where the handler was.
            callbacks.note_failed_job(delivery.queue, interruption)
        if reason != CANCELLED:
            job = f"job {delivery.offset} of queue {delivery.queue}"
            callbacks.warn(f"attempt {delivery.deliveries} of {job} was interrupted: {reason}")
        delivery._consumption.give_back(delivery, reason)
        return True

    def _abandon(self, delivery: Delivery) -> None:
        """Return the job of a handler that ignores its time limit, so that any consumer can retry it."""
        error = DeadlineExceeded(f"job {delivery.offset} is still running, and may overlap its retry")
        self._driver.runtime.report(f"{self._description} ignores its time limit", error)
        self._abandoned.add(delivery)
        if len(self._abandoned) >= (self._policy.threads or ABANDONED_MAX):
            # This precedes the nack, so that the job is not delivered here again.
            stuck = f"{len(self._abandoned)} handlers of queue {delivery.queue} ignore their time limit"
            delivery._consumption.end(DeadlineExceeded(f"{stuck}; restart the worker"))
            delivery._consumption._abandon()
        delivery._consumption.give_back(delivery, TIME_LIMIT)
