"""Counts the crashes of jobs, and delays each marked delivery until its mark has been stored.

Meanwhile, the job is leased to its consumer but *unsent*. Later deliveries to plugins wait behind it, in order.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import attrs
from twisted.logger import Logger

from relay import errors
from relay.core.queues.crashes.evidence import CrashEvidence
from relay.core.queues.crashes.isolation import Isolation
from relay.core.queues.crashes.marks import CrashMark
from relay.core.queues.window import LEASED, RETRYING
from relay.interfaces.records import RETRY, QueueSettlement

if TYPE_CHECKING:
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.window import WindowEntry

log = Logger()

CRASHES_MAX: Final = 3
SUSPECT_RETRY_S: Final = 1.0
"""How often a job asks for its last attempt, while another job is having a long one."""
DEAD_REASON: Final = "the process that ran it kept crashing or hanging"


@attrs.define(eq=False)
class UnsentDelivery:
    """A delivery that waits for its own mark, or, if it ``is_ready``, for an earlier one."""

    consumer: Consumer
    is_ready: bool


class CrashGuard:
    """Guards the deliveries from the queues that this process leads to the plugins of any process."""

    def __init__(self, registry: QueueRegistry) -> None:
        self.evidence = CrashEvidence(registry.clock)
        self._registry = registry
        self._isolation = Isolation(registry)

    def admit(self, consumer: Consumer, entry: WindowEntry) -> bool:
        """Return whether a queue's next job may go to its next consumer. If not, one of them is no longer next."""
        queue = entry.queue
        if entry.crash_mark is not None and entry.crash_mark.is_running:
            self.count_crash(entry)  # A former leader began an attempt, and no consumer has claimed it.
        if entry.crash_mark is not None and entry.crash_mark.crashes >= CRASHES_MAX:
            log.error(
                "job {number} of queue {queue} becomes a dead letter, because {reason}",
                number=entry.number,
                queue=queue.name,
                reason=DEAD_REASON,
            )
            self._registry.settlement_handler.dead_letter(entry, DEAD_REASON)
            return False
        if not consumer.is_in_process:
            return True

        if self._isolation.is_exclusive:
            self._isolation.park(consumer)
            return False
        if not _is_suspect(entry):
            return True
        if self._isolation.suspect is not None:
            self._postpone(entry)
            return False
        if consumer.is_remote and _has_working_local_plugin(queue):
            self._isolation.park(consumer)
            return False
        return True

    def count_crash(self, entry: WindowEntry) -> None:
        """Note that a job's process has ended during its attempt. The first time, the job only gets a mark."""
        mark = entry.crash_mark
        entry.crash_mark = CrashMark() if mark is None else CrashMark(min(mark.crashes + 1, CRASHES_MAX))

    def _postpone(self, entry: WindowEntry) -> None:
        assert entry.queue.window is not None
        entry.queue.window.move(entry, RETRYING)
        self._registry.wheel.add(entry, SUSPECT_RETRY_S)

    # --- unsent deliveries --------------------------------------------------------------------------------------------

    def delay_delivery(self, consumer: Consumer, entry: WindowEntry) -> bool:
        """Take over the sending of a job that has just been leased to a plugin, or return False if it need not wait."""
        queue = entry.queue
        self.evidence.note_delivery()
        is_inherited = entry.number <= queue.last_inherited
        if entry.crash_mark is None and is_inherited and self.evidence.may_follow_crash(queue.inherited_at_s):
            entry.crash_mark = CrashMark()
        if entry.crash_mark is None and not queue.unsent:
            return False

        delivery = UnsentDelivery(consumer, is_ready=entry.crash_mark is None)
        queue.unsent = queue.unsent or {}
        queue.unsent[entry] = delivery
        if _is_suspect(entry):
            self._isolation.begin(entry, partial(self._store_mark, entry, delivery))
        elif not delivery.is_ready:
            self._store_mark(entry, delivery)
        return True

    def _store_mark(self, entry: WindowEntry, delivery: UnsentDelivery) -> None:
        queue = entry.queue

        def stored(error: errors.RelayError | None) -> None:
            # The job runs even if the write has failed, because only finished jobs can make room in a full store.
            delivery.is_ready = True
            queue.run()

        # A suspect has waited, and its mark must not replace a cancellation or a release from that time.
        if entry.is_cancelled or (queue.unsent or {}).get(entry) is not delivery:
            stored(None)
            return
        assert entry.crash_mark is not None
        text = entry.stored_error(CrashMark(entry.crash_mark.crashes, is_running=True))
        settlement = QueueSettlement(
            queue.realm, queue.name, entry.number, RETRY, entry.deliveries - 1, entry.due_ms, text
        )
        self._registry.settlement_handler.submit(settlement, entry, stored)

    def send_ready(self, queue: Queue) -> None:
        """Send a queue's unsent jobs in order, as far as their marks are stored."""
        freshness = self._registry.freshness
        while queue.unsent:
            entry, delivery = next(iter(queue.unsent.items()))
            if not delivery.is_ready or (freshness is not None and not freshness.check(queue)):
                return
            if _can_send(entry, delivery.consumer):
                del queue.unsent[entry]
                self._registry.wheel.add(entry, delivery.consumer.lease_s)
                queue.send(delivery.consumer, entry)
            else:
                self._withdraw_unsendable(queue)

    def _withdraw_unsendable(self, queue: Queue) -> None:
        unsent = queue.unsent or {}
        # Each released job goes to the front of the queue, so the last one goes first.
        for entry, delivery in reversed(list(unsent.items())):
            consumer = delivery.consumer
            if _can_send(entry, consumer):
                continue
            del unsent[entry]
            if entry.state == LEASED and entry.consumer is consumer:
                self._registry.settlement_handler.release(consumer, entry.number)
            elif consumer.drop(entry.number) and not consumer.stopped:  # The job was purged, for example.
                queue.join(consumer)


def _is_suspect(entry: WindowEntry) -> bool:
    return entry.crash_mark is not None and entry.crash_mark.crashes == CRASHES_MAX - 1


def _can_send(entry: WindowEntry, consumer: Consumer) -> bool:
    is_leased = entry.state == LEASED and entry.consumer is consumer
    return is_leased and not entry.is_cancelled and not entry.queue.paused and consumer.is_consuming()


def _has_working_local_plugin(queue: Queue) -> bool:
    """Return whether a plugin in this process can take a job, now or when it has finished another."""
    return any(
        consumer.can_accept() or consumer.held_bytes > 0
        for consumer in queue.consumers or ()
        if consumer.is_in_process and not consumer.is_remote and consumer.is_consuming()
    )
