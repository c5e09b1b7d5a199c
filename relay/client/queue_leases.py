"""Tracks a consumer's unsettled messages, renews their leases and suppresses duplicates.

A message is *settled* when the application acknowledges it or returns it to the queue. Its *lease* is the time that the
server waits for the message to be settled before it delivers the message again. Until it is settled, a message is in
one of these stages:

    WAITING     buffered for an iterator or a handler
    YIELDED     returned by an iterator, and the application has not requested the next message yet
    PROCESSING  in a running handler or an ``async with`` block
    UNATTENDED  none of these; its lease is allowed to expire

Leases are renewed for at most ``held_s_max``, unless the handler has a time limit. A message can still be redelivered
if the event loop stalls or the session is lost. The duplicate is not passed to the application. If the original is
still being processed, settling the original also settles the duplicate. If the original was recently acknowledged, the
ack is sent again, with its result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from relay.client.protocol.requests import SESSION_ENDED
from relay.errors import NotFound, RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.client.consumption import Consumption, Delivery
    from relay.client.driver import Driver

WAITING: Final = 0
YIELDED: Final = 1
PROCESSING: Final = 2
UNATTENDED: Final = 3

DONE_MAX: Final = 1000
"""How many finished messages are remembered, in case the server missed their acknowledgements."""
_RENEW_BELOW_FRACTION: Final = 0.7
"""A lease is renewed once less than this fraction of its time is left."""


class ExpiredLeases(msgspec.Struct, frozen=True):
    """The response to a renew request.

    Attributes:
        missing: The offsets that this consumer no longer holds.
        cancelled: The offsets whose jobs have been cancelled.
        lost: Those of the missing offsets that the node knows to be deleted, or held by another consumer.
    """

    missing: tuple[int, ...] = ()
    cancelled: tuple[int, ...] = ()
    lost: tuple[int, ...] = ()


class LeaseTracker:
    """Tracks the leases of one consumer.

    A message is identified by its offset and acceptance time, because offsets restart if a server loses its data.
    """

    def __init__(self, driver: Driver, consumption: Consumption) -> None:
        self._driver = driver
        self._consumption = consumption
        self.deliveries: dict[int, Delivery] = {}
        self._recently_acknowledged: dict[tuple[int, int], bytes] = {}
        self._lease_s = 0.0
        self._is_renewal_scheduled = False

    def again(self, message: Message) -> bool:
        """Handle ``message`` if it is a duplicate, and return whether it was.

        A duplicate of a message that is still in progress extends that message's lease. A duplicate of a finished
        message is acknowledged again.
        """
        offset = message.get(kinds.OFFSET, 0)
        accepted_at = message.get(kinds.ACCEPTED_AT, 0)
        entry = self._consumption.entry
        original = self.deliveries.get(offset)
        if original is not None and original.stage != UNATTENDED and original.accepted_at == accepted_at:
            if original.generation == entry.generation and message.get(kinds.DELIVERIES, 1) > original.deliveries:
                original.until = 0.0  # The lease has expired, whatever this client's clock says.
            self._log_if_overdue(original, self._driver.runtime.now())
            original.generation = entry.generation
            original.until = self._driver.runtime.now() + self._lease_s
            return True

        ack_body = self._recently_acknowledged.get((offset, accepted_at))
        if ack_body is None:
            return False
        consumers = self._driver.core.consumers
        queue = self._consumption.queue
        self._driver.run(lambda now: consumers.acknowledge_again(queue, offset, now, ack_body))
        return True

    def add(self, delivery: Delivery) -> None:
        """Start tracking a new delivery."""
        self.deliveries[delivery.offset] = delivery
        self._lease_s = delivery.message.get(kinds.LEASE_MS, 0) / 1000
        delivery.since = self._driver.runtime.now()
        delivery.until = delivery.since + self._lease_s
        self._schedule_renewal(delivery.since)

    def drop(self, delivery: Delivery, done: bool, ack_body: bytes = b"") -> None:
        """Stop tracking a delivery. ``done`` means that it was acknowledged, with ``ack_body``."""
        self._log_if_overdue(delivery, self._driver.runtime.now())
        if delivery._reporter is not None:
            delivery._reporter.stop()
        if delivery._consumption._current is delivery:
            delivery._consumption._current = None
        if self.deliveries.get(delivery.offset) is delivery:
            del self.deliveries[delivery.offset]
        if done:
            self._recently_acknowledged[delivery.offset, delivery.accepted_at] = ack_body
            if len(self._recently_acknowledged) > DONE_MAX:
                del self._recently_acknowledged[next(iter(self._recently_acknowledged))]

    async def keeps(self, delivery: Delivery) -> bool:
        """Return whether this client still holds the lease of a buffered message. If not, it will be redelivered."""
        if delivery.generation == self._consumption.entry.generation:
            if self._driver.runtime.now() < delivery.until:
                return True
            try:
                await self.renew(delivery)
            except RelayError:
                pass
            else:
                return True
        self.drop(delivery, done=False)
        self._free_credit(delivery)
        return False

    def _free_credit(self, delivery: Delivery) -> None:
        """Release a skipped message, because even an expired one uses a credit until this consumer responds."""
        if delivery.generation == self._consumption.entry.generation and not self._consumption._ended:
            consumers = self._driver.core.consumers
            self._driver.run(lambda now: consumers.release_expired(delivery.queue, delivery.offset, now))

    async def renew(self, delivery: Delivery) -> None:
        """Renew one lease. Raises ``NotFound`` or ``ConnectionClosed``."""
        core = self._driver.core
        if delivery.generation != self._consumption.entry.generation:
            raise NotFound(SESSION_ENDED)

        started_at = self._driver.runtime.now()
        message = Message(kinds.RENEW, delivery.queue, fields={kinds.OFFSET: delivery.offset})
        reply = await self._driver.wait(lambda waiter, now: core.requests.ask(message, waiter, now, forced=True))
        # In a new session, the offset may be that of another message.
        if handshake.read(reply, ExpiredLeases).missing or delivery.generation != self._consumption.entry.generation:
            raise NotFound(f"this consumer no longer holds message {delivery.offset}")
        delivery.until = started_at + self._lease_s
        self.track_again(delivery)

    async def await_redelivery(self, delivery: Delivery) -> None:
        """Wait for a round trip to the queue. If a new session has got ``delivery`` again, it has arrived by then."""
        core = self._driver.core
        message = handshake.write(kinds.RENEW, {"offsets": [delivery.offset], "extend": False}, name=delivery.queue)
        await self._driver.wait(lambda waiter, now: core.requests.ask(message, waiter, now, forced=True))

    # --- automatic renewal ------------------------------------------------------------------------------------------

    def _schedule_renewal(self, now: float) -> None:
        if not self._is_renewal_scheduled and self._lease_s > 0:
            self._is_renewal_scheduled = True
            self._driver.core.deadlines.add(now + self._lease_s / 3, self._renew_all)

    def _is_due(self, delivery: Delivery, now: float) -> bool:
        return delivery.until - now < self._lease_s * _RENEW_BELOW_FRACTION

    def may_renew(self, delivery: Delivery, now: float) -> bool:
        has_time_limit = delivery._attempt is not None and delivery._attempt.policy.time_limit_s is not None
        return has_time_limit or now - delivery.since < self._driver.core.options.held_s_max

    def _log_if_overdue(self, delivery: Delivery, now: float) -> None:
        """Log once that the application is still working on a job whose lease has expired."""
        if now < delivery.until or delivery._is_overdue or delivery.stage not in (YIELDED, PROCESSING):
            return
        if not self._lease_s:
            return  # The server has not said how long a lease is.

        delivery._is_overdue = True
        if self.may_renew(delivery, now):
            cause = "the event loop was blocked, or the connection was lost"
        else:
            cause = "it is not renewed after held_s_max; set time_limit_s to interrupt such a job, or to give it longer"
        job = f"job {delivery.offset} of queue {delivery.queue}"
        self._driver.callbacks.warn(f"{job} has outlived its lease, and may run twice: {cause}")

    def _review_deliveries(self, now: float) -> None:
        """Log the overdue jobs, and forget the expired ones that the application has left unsettled."""
        for delivery in list(self.deliveries.values()):
            self._log_if_overdue(delivery, now)
            is_left = delivery.stage == UNATTENDED or (delivery.stage == YIELDED and self._consumption._ended)
            if is_left and delivery._has_failed and now >= delivery.until:
                self._abandon(delivery, now)
            elif is_left and now >= delivery.until + self._lease_s:
                self.drop(delivery, done=False)

    def _abandon(self, delivery: Delivery, now: float) -> None:
        """Free the credit of an expired job whose handler has raised. Until now, other code could have settled it."""
        self.drop(delivery, done=False)
        if delivery.generation == self._consumption.entry.generation and not self._consumption._ended:
            self._driver.core.consumers.abandon(delivery.queue, delivery.offset, now)

    def track_again(self, delivery: Delivery) -> None:
        """Track a delivery that the application takes up, in case it has been forgotten."""
        if not delivery.settled and delivery.offset not in self.deliveries:
            self.deliveries[delivery.offset] = delivery
            self._schedule_renewal(self._driver.runtime.now())

    def _renew_all(self, now: float) -> None:
        """Renew the leases that have less than about two thirds of their time left.

        This runs three times per lease period, so no lease comes close to expiring. A message that is handled quickly
        needs no renewal.
        """
        self._is_renewal_scheduled = False
        core = self._driver.core
        self._review_deliveries(now)
        if not self.deliveries:
            return

        renewable_stages = {YIELDED, PROCESSING}
        if self._consumption.goes_on():
            renewable_stages.add(WAITING)
        elif any(delivery.stage == WAITING and self._is_due(delivery, now) for delivery in self.deliveries.values()):
            # If these leases expired, the server would count failures for messages that the application never saw.
            self._driver.schedule_cleanup(self._consumption._pause_unless_read)

        due = [
            delivery
            for delivery in self.deliveries.values()
            if self._is_due(delivery, now)
            and delivery.stage in renewable_stages
            and delivery.generation == self._consumption.entry.generation
            and self.may_renew(delivery, now)
        ]
        if due and core.link.state == "ready":
            core.consumers.renew(self._consumption.queue, [delivery.offset for delivery in due], now)
            for delivery in due:
                delivery.until = now + self._lease_s

        self._schedule_renewal(now)
