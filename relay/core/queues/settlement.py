"""What becomes of the deliveries of queues.

    leased ─┬─ ack ──────────────────────────────▶ settling ─▶ the store has it: gone
            ├─ nack, lease over, consumer gone ──▶ retrying, until its back-off is over
            └─ the last delivery, nack with dead ▶ settling ─▶ dead, told on the dead-letter channel

A settlement that the store could not take is as none: the message is delivered again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.queues.cluster.claims import prevails
from relay.core.queues.window import DELAYED, LEASED, READY, RETRYING, SETTLING, WindowEntry
from relay.interfaces.records import ACKED, DEAD, RETRY, QueueSettlement
from relay.util.backoff import backoff_s

if TYPE_CHECKING:
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.registry import QueueRegistry

REASON_CHARS_MAX: Final = 500

Done = Callable[[errors.RelayError | None], None]


class SettlementHandler:
    """See the module. One for all queues of a node."""

    __slots__ = ("_also", "_desk")

    def __init__(self, desk: QueueRegistry) -> None:
        self._desk = desk
        self._also: dict[WindowEntry, list[Done]] = {}
        """Who has acknowledged a claimed message whose settlement was on its way."""

    # --- what consumers say ---------------------------------------------------------------------------------------

    def ack(self, consumer: Consumer, number: int, done: Done | None = None) -> None:
        """A consumer has done it. Raises ``NotFound`` when it is not this one's (any more). ``run`` follows."""
        if consumer.claimed and number in consumer.claimed and self._settled_before(consumer, number, done):
            return
        entry = self._held(consumer, number)
        self._desk.metrics.queue_acked += 1
        entry.queue.counts.acked += 1
        self.settle(entry, ACKED, done)

    def nack(
        self, consumer: Consumer, number: int, delay_s: float | None, dead: bool, why: str, done: Done | None = None
    ) -> None:
        """A consumer has not done it; raises as ``ack``. ``delay_s`` None: the back-off. ``run`` follows."""
        entry = self._held(consumer, number)
        if dead:
            self.bury(entry, why, done)
        elif entry.state == LEASED:
            self.give_back(entry, delay_s, why, done)
        elif done is not None:
            done(None)  # its lease was over: it is on its way to another delivery already

    def release(self, consumer: Consumer, number: int, delay_s: float = 0.0, done: Done | None = None) -> None:
        """A consumer gives it back as it was: again after ``delay_s``, and it does not count. Raises as ``ack``."""
        entry = self._held(consumer, number)
        if entry.state == LEASED:
            entry.deliveries -= 1
            self.give_back(entry, delay_s, "released", done)
        elif done is not None:
            done(None)

    def extend(self, consumer: Consumer, number: int) -> bool:
        """A consumer is still at work on a message: its lease begins anew. One that was over is as if it had not been,
        while nobody else has got the message. False: it is not this one's any more."""
        window = consumer.queue.window
        entry = window.entries.get(number) if window is not None else None
        if entry is None or entry.consumer is not consumer or number not in consumer.held:
            return False
        assert window is not None
        if entry.state in (READY, RETRYING):
            window.move(entry, LEASED)
            consumer.hold(entry)
        elif entry.state != LEASED:
            return False
        self._desk.wheel.add(entry, consumer.lease_s)
        return True

    def _settled_before(self, consumer: Consumer, number: int, done: Done | None) -> bool:
        """Whether a claimed message needs no acknowledgement any more; then ``done`` hears when that is stored."""
        window = consumer.queue.window
        if window is not None and number in window.entries:
            prevails(window.entries[number], consumer)
            return False
        self._drop(consumer, number)
        if done is not None and window is not None and number in window.gone:
            self._also.setdefault(window.gone[number], []).append(done)
        elif done is not None:
            done(None)
        return True

    def _drop(self, consumer: Consumer, number: int) -> bool:
        held = consumer.drop(number)
        if consumer.claimed:
            consumer.claimed.discard(number)
        if not consumer.ringed and not consumer.stopped:
            consumer.queue.join(consumer)
        return held

    def _held(self, consumer: Consumer, number: int) -> WindowEntry:
        window = consumer.queue.window
        held = self._drop(consumer, number)
        entry = window.entries.get(number) if window is not None else None
        if not held or entry is None or entry.consumer is not consumer:
            raise errors.NotFound(f"message {number} of the queue is not held here (any more)")
        return entry

    # --- what happens without them --------------------------------------------------------------------------------

    def due(self, entry: WindowEntry) -> None:
        """The deadline of a message: its lease is over, or it is to be delivered."""
        queue, desk = entry.queue, self._desk
        window = queue.window
        if window is None:
            return
        if entry.state == LEASED:
            consumer = entry.consumer
            assert consumer is not None
            if consumer.cut:
                consumer.lose(entry)
                self.give_back(entry, 0.0, "its consumer's connection was lost")
            elif not consumer.here():
                # Nobody else gets it while its session may come back; when that ends it goes back.
                desk.wheel.add(entry, consumer.lease_s)
                return
            else:
                consumer.lose(entry)
                self.give_back(entry, None, "its lease expired")
        elif entry.state in (DELAYED, RETRYING):
            now_ms = desk.now_ms()
            if entry.due_ms > now_ms + 1:
                desk.reading.set_timer(entry, now_ms)
                return
            window.come_due(entry)
        queue.run()

    def give_back(self, entry: WindowEntry, delay_s: float | None, why: str, done: Done | None = None) -> None:
        """A delivery did not work out."""
        queue = entry.queue
        rule = queue.rule
        if entry.deliveries >= rule.deliveries_max:
            self.bury(entry, f"{why}, delivery {entry.deliveries}", done)
            return
        if delay_s is None:
            delay_s = backoff_s(rule.backoff_s_min, rule.backoff_s_max, entry.deliveries - 1)
        desk = self._desk
        desk.metrics.queue_returned += 1
        queue.counts.returned += 1
        now_ms = desk.now_ms()
        entry.cancel()
        entry.due_ms = now_ms + int(delay_s * 1000) if delay_s > 0 else 0
        assert queue.window is not None
        if entry.due_ms:
            queue.window.move(entry, RETRYING)
            desk.reading.set_timer(entry, now_ms)
        else:
            queue.window.make_ready(entry, first=True)
        self._send(
            QueueSettlement(queue.realm, queue.name, entry.number, RETRY, entry.deliveries, entry.due_ms), entry, done
        )

    def bury(self, entry: WindowEntry, why: str, done: Done | None = None) -> None:
        """It is delivered no more."""
        self.settle(entry, DEAD, done, why[:REASON_CHARS_MAX])

    # --- the store ------------------------------------------------------------------------------------------------

    def settle(self, entry: WindowEntry, action: int, done: Done | None = None, reason: str = "") -> None:
        """It is done, or dead."""
        queue = entry.queue
        assert queue.window is not None
        queue.window.settle(entry)
        self._send(
            QueueSettlement(queue.realm, queue.name, entry.number, action, entry.deliveries, 0, reason), entry, done
        )

    def _send(self, settle: QueueSettlement, entry: WindowEntry, done: Done | None) -> None:
        entry.queue.settling += 1
        settle.context = (entry, done)
        self._desk.settle(settle)

    def settled(self, settle: QueueSettlement, entry: WindowEntry) -> None:
        """The store has a settlement, or could not take it."""
        queue, desk, error = entry.queue, self._desk, settle.error
        queue.settling -= 1
        window = queue.window  # None: another node leads the queue by now
        if settle.action != RETRY and entry.state == SETTLING and window is not None:
            if error is None or isinstance(error, errors.NotFound):
                window.settled(entry, queue.reading)
                if queue.waiting:
                    queue.waiting -= 1
                if settle.action == DEAD and error is None:
                    queue.dead += 1
                    desk.letters.tell(queue, entry, settle.reason)
                else:
                    queue.bytes = max(0, queue.bytes - entry.size)
            else:
                # It is still in the store: it is delivered again, as after a restart.
                window.settled(entry, False)
                now_ms = desk.now_ms()
                entry.due_ms = now_ms + int(queue.rule.backoff_s_min * 1000) + 1
                desk.reading.offer(window, entry, now_ms)
        if self._also and settle.action != RETRY:
            for done in self._also.pop(entry, ()):
                done(None if isinstance(error, errors.NotFound) else error)
