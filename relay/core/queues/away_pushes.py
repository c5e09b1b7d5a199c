"""Delivers a push with the rule ``inbox: away``, and stores it in the user's inbox unless a client confirms it.

    push ─▶ an *offer* to the user's sessions in all processes ─▶ a receipt ─▶ the reply
                          │ no receipt
                          ▼
            withdrawn from the resume buffers ─▶ the inbox ─▶ the reply

An acknowledgement therefore means that a client or the store has the push. If only its receipt is lost, both have it.

The sender's later frames do not wait for the receipt. That would pause its connection, and two users who write to each
other would each hold back the receipt that the other waits for. Instead, the pushes for one inbox are stored in order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults, succeed

from relay import errors
from relay.core.authorization import lacks_call, mark_lacks_call
from relay.core.internode.outbound import EMPTY_TALLY, able_to_receive, resolve_receivers, target_of
from relay.core.queues.enqueue import AT_LEAST_ONCE
from relay.core.sessions.receipts import RECEIPT_S_MAX
from relay.core.sessions.session import MESSAGE_OVERHEAD_BYTES, buffered_bytes
from relay.wire import kinds
from relay.wire.internode import USER, DeliveryTally, Target
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

WITHDRAWAL_S_MAX: Final = 2 * RECEIPT_S_MAX
"""How long after its answer a process can still withdraw another one's offer."""
WITHDRAWN: Final = Message(kinds.CANCEL)
"""Takes a withdrawn push's place in a resume buffer. A client counts and ignores it, and sees no gap."""

SentFrame = tuple["Session", int]
"""A session, and the number of a frame that it was sent."""


@dataclass(slots=True)
class _WaitingPush:
    """A push in the line for an inbox. ``finish`` is None until it is known whether the push is stored."""

    size: int
    finish: Callable[[], object] | None = None


class AwayPushes:
    """Offers this process's pushes, and delivers the offers of other processes.

    Args:
        store: Enqueues a push that has a level, and replies to it.
    """

    def __init__(self, hub: Hub, store: Callable[[Session, Message], object]) -> None:
        self._hub = hub
        self._store = store
        self._offer_numbers = count(1)
        self._waiting: dict[tuple[str, str], deque[_WaitingPush]] = {}
        """The unfinished pushes by realm and user, oldest first."""
        self._waiting_count = 0
        self._waiting_bytes = 0
        self._unconfirmed: dict[str, list[SentFrame]] = {}
        """The frames of other processes' recent offers that have no receipt, by the offer's ID."""

    def is_waiting_for(self, session: Session, message: Message) -> bool:
        """Return whether an earlier push to the same user is unfinished."""
        return bool(self._waiting) and (session.realm.name, message.get(kinds.USER)) in self._waiting

    def store_in_turn(self, session: Session, message: Message) -> None:
        """Store a push once the earlier ones to its user have finished. Raises ``Unavailable``."""
        self._check_room(session, message)
        finish_in_turn = self._join_line(session, message)
        finish_in_turn(partial(self._store_in_inbox, session, message))

    def push(self, session: Session, message: Message) -> None:
        """Offer a push to its user's sessions, store it if none confirms it, and reply. Raises ``RelayError``."""
        hub = self._hub
        assert message.fields is not None
        self._check_room(session, message)
        forwarded = hub.forwarded_fields(message.fields, by=session)
        flags = message.flags & kinds.LATEST  # The other flags would let the ping overtake the push, or lose it.
        outgoing = Message(kinds.PUSH, message.name, message.body, message.codec, flags, 0, forwarded, session.sender)
        if lacks_call(session, message.name):
            mark_lacks_call(outgoing)

        addressed = able_to_receive(resolve_receivers(session, message.fields, "push", message.name), outgoing)
        if session.budget_owner is not None:
            hub.budgets.charge_backlogs(hub.budgets.name_for(session), addressed, outgoing)
        skip = session if message.flags & kinds.NO_ECHO else None
        confirmed_here = self._deliver(outgoing, [receiver for receiver in addressed if receiver is not skip])
        offer_id, counted_elsewhere = self._send_offer(session, message, outgoing)
        finish_in_turn = self._join_line(session, message)

        def decide(tally: DeliveryTally, receipt_count: int, unconfirmed: list[SentFrame]) -> None:
            reached = receipt_count + tally.reached
            if reached or skip in addressed:
                counts: Fields = {kinds.REACHED: reached, kinds.ADDRESSED: len(addressed) + tally.addressed}
                if tally.unsure:
                    counts[kinds.UNSURE] = tally.unsure
                hub.send_reply(session, message.seq, counts)
                finish_in_turn(lambda: None)
                return

            _withdraw(unconfirmed)
            if hub.remote_nodes is not None and (tally.addressed or tally.unsure):
                target = Target(USER, message.get(kinds.USER), withdrawn_offer=offer_id)
                hub.remote_nodes.send_message(session.realm.name, target, Message(kinds.PUSH, message.name), None, None)
            if tally.error is None or isinstance(tally.error, errors.Unavailable):
                finish_in_turn(partial(self._store_in_inbox, session, message))
            else:
                hub.send_error(session, message, tally.error)
                finish_in_turn(lambda: None)

        confirmed_here.addCallback(lambda result: counted_elsewhere.addCallback(decide, *result))

    def deliver_offer(self, offer_id: str, push: Message, sessions: Sequence[Session]) -> Deferred[int]:
        """Deliver another process's offer, and return the number of receipts."""

        def remember(result: tuple[int, list[SentFrame]]) -> int:
            receipt_count, unconfirmed = result
            if unconfirmed and not receipt_count:
                self._unconfirmed[offer_id] = unconfirmed
                self._hub.wheel.call_later(WITHDRAWAL_S_MAX, lambda: self._unconfirmed.pop(offer_id, None))
            return receipt_count

        return self._deliver(push, sessions).addCallback(remember)

    def withdraw_offer(self, offer_id: str) -> None:
        """Keep a push that another process has stored from being replayed to a session that resumes."""
        _withdraw(self._unconfirmed.pop(offer_id, ()))

    def _deliver(self, push: Message, sessions: Sequence[Session]) -> Deferred[tuple[int, list[SentFrame]]]:
        """Send a push to local sessions. Return the number of receipts, and the frames that have none."""
        sent_before = [session.sent for session in sessions]
        # A receipt would also cover a push that had been dropped for a slow client.
        reached = self._hub.deliver(push, sessions, policy="disconnect")
        frames = [(each, each.sent) for each, before in zip(sessions, sent_before, strict=True) if each.sent > before]

        def ask(session: Session) -> Deferred[bool]:
            may_be_discarded = reached < len(frames) and session.peer is not None and session.peer.machine is not None
            return succeed(False) if may_be_discarded else self._hub.receipts.ask(session)

        def summarize(receipts: list[bool]) -> tuple[int, list[SentFrame]]:
            return sum(receipts), [frame for frame, receipt in zip(frames, receipts, strict=True) if not receipt]

        return gatherResults([ask(session) for session, _ in frames]).addCallback(summarize)

    def _send_offer(self, session: Session, message: Message, push: Message) -> tuple[str, Deferred[DeliveryTally]]:
        """Offer a push to the user's sessions in other processes. Return the offer's ID, and their counts."""
        peers = self._hub.remote_nodes
        if peers is None:
            return "", succeed(EMPTY_TALLY)
        offer_id = f"{peers.node_id}:{next(self._offer_numbers)}"
        target = msgspec.structs.replace(target_of(session, message, "push"), offer=offer_id)
        counted: Deferred[DeliveryTally] = Deferred()
        if not peers.send_message(session.realm.name, target, push, session, counted.callback):
            counted.callback(EMPTY_TALLY)
        return offer_id, counted

    def _store_in_inbox(self, session: Session, message: Message) -> None:
        fields = {kinds.LEVEL: AT_LEAST_ONCE, **(message.fields or {})}
        try:
            self._store(session, msgspec.structs.replace(message, fields=fields))
        except errors.RelayError as error:
            self._hub.send_error(session, message, error)

    def _check_room(self, session: Session, message: Message) -> None:
        limits = self._hub.config.queue_limits
        share = 1 if session.budget_owner is None else 0.5  # Senders with a budget leave room for the others.
        has_room_for_body = self._waiting_bytes + len(message.body) <= limits.pending_bytes_max * share
        if self._waiting_count >= limits.pending_max * share or (self._waiting_count and not has_room_for_body):
            raise errors.Unavailable(
                "too many pushes are waiting for receipts (queue_limits.pending_max, queue_limits.pending_bytes_max); "
                "try again later"
            )

    def _join_line(self, session: Session, message: Message) -> Callable[[Callable[[], object]], None]:
        """Put a push behind the unfinished ones to its user. Return a function that takes the push's last step."""
        key = session.realm.name, message.get(kinds.USER)
        line = self._waiting.setdefault(key, deque())
        waiting = _WaitingPush(len(message.body))
        line.append(waiting)
        self._waiting_count += 1
        self._waiting_bytes += waiting.size

        def finish_in_turn(finish: Callable[[], object]) -> None:
            waiting.finish = finish
            while line and (finish_oldest := line[0].finish) is not None:
                self._waiting_count -= 1
                self._waiting_bytes -= line.popleft().size
                if not line:
                    del self._waiting[key]
                finish_oldest()

        return finish_in_turn


def _withdraw(frames: Sequence[SentFrame]) -> None:
    """Remove pushes from their resume buffers. A client of another protocol keeps its own, since it has no inbox."""
    for session, number in frames:
        buffer = session.unacked
        if not buffer or session.protocol_state is not None or session.migration is not None:
            continue
        position = number - 1 - (session.sent - len(buffer))
        if position >= 0 and number > session.spilled_until and buffer[position].kind == kinds.PUSH:
            session.unacked_bytes -= buffered_bytes(buffer[position]) - MESSAGE_OVERHEAD_BYTES
            buffer[position] = WITHDRAWN
