"""Keeps track of a client's running job handlers, so that an orderly stop costs their jobs no attempt.

A node or a ``Worker`` may interrupt the handlers first, and each job is then released when its handler has ended. The
jobs that are still running when the client closes are released just before its goodbye frame.

A plain ``close`` is no such stop. Programs also call it after a crash, and one of the jobs may have been the cause.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.client.job_attempt import LEASE_LOST, SHUTDOWN
from relay.client.protocol.consumers import build_nack

if TYPE_CHECKING:
    from relay.client.consumption import Delivery
    from relay.client.runtime import Task
    from relay.wire.message import Message


class RunningJobs:
    """The jobs whose handlers are waiting for something, including those of consumers that have been stopped.

    Attributes:
        tasks: Each job's task, in the order in which the jobs began.
        releases_at_close: Whether the client is being closed for an orderly stop.
    """

    def __init__(self) -> None:
        self.tasks: dict[Delivery, Task] = {}
        self.releases_at_close = False

    def __len__(self) -> int:
        return len(self.tasks)

    def interrupt_all(self) -> None:
        """Interrupt every handler, because the process is stopping. Stop the deliveries first."""
        for delivery in self._latest_first():
            if delivery._interruption or delivery not in self.tasks:
                continue  # It is cleaning up, or has ended together with another.
            if delivery._attempt is None:
                delivery._interruption = SHUTDOWN
                self.tasks[delivery].cancel()
            else:
                delivery._attempt.interrupt(SHUTDOWN)

    def closing_frames(self) -> list[Message]:
        """Return the frames that release the unfinished jobs. A job that is past its time limit has failed, though."""
        if not self.releases_at_close:
            return []
        return [
            build_nack(delivery.queue, delivery.offset, {"released": True, "shutdown": True})
            for delivery in self._latest_first()
            if not delivery.settled
            and delivery.generation == delivery._consumption.entry.generation
            and delivery._interruption in ("", SHUTDOWN)
        ]

    def client_closed(self, is_orderly: bool) -> None:
        """Tell the handlers that their jobs are no longer theirs, and interrupt those that are cancellable."""
        if is_orderly and not self.releases_at_close:
            return  # The program may go on, and expect its handlers to finish.
        reason = SHUTDOWN if is_orderly else LEASE_LOST
        for delivery in self._latest_first():
            if delivery._interruption or delivery.settled:
                continue
            if delivery._attempt is not None and delivery._attempt.policy.cancellable:
                delivery._attempt.interrupt(reason)
            else:
                delivery._interruption = reason

    def _latest_first(self) -> list[Delivery]:
        # A released job goes to the front of its queue, so this keeps the jobs' order.
        return list(reversed(self.tasks))
