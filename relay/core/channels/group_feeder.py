"""Consumes a shared subscription's queue on behalf of one connected member. See ``group_queues``."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.core.channels.event_filters import is_from
from relay.core.journal.entries import decode_entry
from relay.core.queues.cluster.remote_session import StandInSession
from relay.core.queues.sessions import Settlement
from relay.errors import RelayError
from relay.interfaces.records import Publication
from relay.util.timer_wheel import TimerCall
from relay.wire import kinds
from relay.wire.handshake import write
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.core.sessions.session import Session

log = Logger()

CREDITS_MAX: Final = 64
LEASE_MS: Final = 30_000
RENEW_S: Final = 5.0
"""A connected member keeps its messages however long it takes, as MQTT requires, so their leases are renewed."""
RETRY_S: Final = 1.0
CONSUME_SEQ: Final = 1


class GroupFeeder(StandInSession):
    """Acknowledges a message to the queue once the member's client has it, and returns the others when it stops.

    Attributes:
        member_peer: The member's connection. A feeder serves only one.
    """

    def __init__(self, proxy: QueueProxy, member: Session, group: str, queue: str) -> None:
        super().__init__(member.hub, proxy.new_stand_in_id(), member.realm.name, member.user)
        assert member.peer is not None
        self.member_peer = member.peer
        self._proxy = proxy
        self._member = member
        self._group = group
        self._queue = queue
        self._events: dict[int, Message] = {}
        """The events that the member was sent, by their numbers in the queue, until the queue has been told."""
        self._confirmed: set[int] = set()
        """Those for which a client of relay's protocol has given a receipt."""
        self._is_settling = False
        self._timer = TimerCall(self._renew)
        proxy.stand_ins[self.id] = self
        self.hub.clock.callLater(0, self._consume)  # The member must get its welcome first.

    def stop(self) -> None:
        """Stop consuming. The unconfirmed messages return to the queue, and this delivery is not held against them."""
        self._acknowledge_finished()
        self.ended = True
        self._timer.cancel()
        del self._proxy.stand_ins[self.id]
        self._proxy.dismissed(self)
        self._proxy.ended(self)

    def _consume(self) -> None:
        if self.ended:
            return
        adapter = self.member_peer.machine
        credits = CREDITS_MAX if adapter is None else min(adapter.in_flight_max, CREDITS_MAX)
        fields = {kinds.CREDITS: credits, kinds.LEASE_MS: LEASE_MS}
        self._proxy.handle(self, Message(kinds.CONSUME, self._queue, seq=CONSUME_SEQ, fields=fields))

    def send(self, message: Message, ahead: bool = False) -> None:
        """Take a frame from the queue."""
        if message.kind == kinds.PUSH:
            self._deliver(message)
        elif message.kind == kinds.ERROR and message.seq == CONSUME_SEQ:
            self.hub.wheel.call_later(RETRY_S, self._consume)

    def _deliver(self, job: Message) -> None:
        number = job.get(kinds.OFFSET)
        event = decode_entry(Publication(number, job.get(kinds.ACCEPTED_AT), expires_ms=0, frame=job.body))
        if event.flags & kinds.NO_ECHO and is_from(event, self._member):
            self._tell_queue(kinds.NACK, Settlement((number,), delay_ms=int(RETRY_S * 1000), released=True))
            return

        event.flags &= ~kinds.NO_ECHO
        event.fields = {**(event.fields or {}), kinds.GROUP: self._group, kinds.DELIVERIES: job.get(kinds.DELIVERIES)}
        event.fields.pop(kinds.LEVEL, None)
        if not self._events:
            self._timer.cancel()
            self.hub.wheel.add(self._timer, RENEW_S)
        # ``deliver`` would undo the filters in a copy, which ``_find_finished`` could not recognize.
        event = self._events[number] = self.hub.adapt_filters(event, self._member)
        self.hub.deliver_accepted(event, (self._member,), None, None)
        self.settle_soon()

    # --- acknowledgements ---------------------------------------------------------------------------------------------

    def settle_soon(self) -> None:
        """Find out, at the end of this reactor iteration, which messages the client has."""
        if self._events and not self._is_settling:
            self._is_settling = True
            self.hub.flusher.at_turn_end(self._settle)

    def _settle(self) -> None:
        self._is_settling = False
        if self.ended:
            return
        if self.member_peer.machine is None and self._events.keys() - self._confirmed:
            self.hub.receipts.ask(self._member).addCallback(self._receipt_received, set(self._events))
        self._acknowledge_finished()

    def _receipt_received(self, is_confirmed: bool, numbers: set[int]) -> None:
        if is_confirmed and not self.ended:
            self._confirmed |= numbers & self._events.keys()
            self._acknowledge_finished()

    def _find_finished(self) -> Collection[int]:
        adapter = self.member_peer.machine
        if adapter is None:
            return self._confirmed
        unfinished = {id(message) for message in adapter.unfinished()}
        return [number for number, event in self._events.items() if id(event) not in unfinished]

    def _acknowledge_finished(self) -> None:
        numbers = tuple(self._find_finished())
        if numbers and self._tell_queue(kinds.ACK, Settlement(numbers)):
            for number in numbers:
                self._events.pop(number, None)
            self._confirmed.difference_update(numbers)

    def _renew(self) -> None:
        if self._events:
            self.hub.wheel.add(self._timer, RENEW_S)
            self._tell_queue(kinds.RENEW, Settlement(tuple(self._events)))
            self.settle_soon()

    def _tell_queue(self, kind: int, settlement: Settlement) -> bool:
        """Send a request about messages, and return whether that was possible. If it is lost, they are repeated."""
        try:
            self._proxy.handle(self, write(kind, settlement, name=self._queue))
        except RelayError as error:
            log.debug("the queue of {group} cannot be reached: {error}", group=self._group, error=str(error))
            return False
        return True
