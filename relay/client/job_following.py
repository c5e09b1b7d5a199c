"""The client's methods for the handles of tracked jobs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from relay.client.runtime import sleep
from relay.errors import RelayError
from relay.wire import handshake, kinds
from relay.wire.job_tracking import (
    HANDLE_REQUESTS,
    POLL_S,
    WAIT_S_MAX,
    Cancellation,
    JobHandle,
    JobStatus,
    StatusChanges,
)
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.client.driver import Driver
    from relay.client.protocol.core import ClientCore
    from relay.client.protocol.requests import Fate


class JobCalls:
    """The methods of ``Client`` that take a job's handle. They need no permission."""

    _driver: Driver
    _core: ClientCore

    async def job_status(self, handle: str, *, timeout_s: float | None = None) -> JobStatus:
        """Return the current status of a tracked job.

        Raises:
            Unavailable: If its queue cannot be reached.
        """
        reply = await self._present_handle(handle, {"op": "status"}, timeout_s, "again")
        return handshake.read(reply, JobStatus)

    async def follow_job(self, handle: str) -> AsyncIterator[JobStatus]:
        """Yield the status of a tracked job, at once and after each change, until the job has ended.

        This goes on across reconnections and failovers. While the queue cannot be reached, the state is ``unknown``.

        Raises:
            ConnectionClosed: If the client is closed.
        """
        runtime = self._driver.runtime
        changes = StatusChanges()
        while True:
            asked_at = runtime.now()
            status = changes.update(await self._wait_for_change(handle, changes.version))
            if status is None:
                await sleep(runtime, max(0.0, asked_at + POLL_S - runtime.now()))
                continue
            yield status
            if status.ended:
                return

    async def cancel_job(self, handle: str, *, running: bool = True, timeout_s: float | None = None) -> Cancellation:
        """Cancel a tracked job. If the outcome is ``stopping``, its status will tell whether it has finished first.

        Args:
            running: Whether to cancel the job even if a consumer has it.
        """
        reply = await self._present_handle(handle, {"op": "cancel", "running": running}, timeout_s, "fail")
        return handshake.read(reply, Cancellation)

    async def _wait_for_change(self, handle: str, version: str) -> dict[str, Any] | None:
        """Return the leader's next reply, or None if the queue cannot be reached."""
        try:
            reply = await self._present_handle(handle, {"op": "status", "version": version}, 3 * WAIT_S_MAX, "again")
        except RelayError as error:
            if self._core.requests.closed is not None or not error.temporary:
                raise
            return None
        return handshake.read(reply, dict[str, Any])

    async def _present_handle(
        self, handle: str, request: dict[str, Any], timeout_s: float | None, fate: Fate
    ) -> Message:
        JobHandle.parse(handle)
        message = handshake.write(kinds.QUEUE_KIND, {**request, "handle": handle}, name=HANDLE_REQUESTS)
        reply: Message = await self._driver.wait(
            lambda waiter, now: self._core.requests.ask(message, waiter, now, timeout_s=timeout_s, fate=fate)
        )
        return reply
