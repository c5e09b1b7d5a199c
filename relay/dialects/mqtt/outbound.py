"""Sends PUBLISH packets to an MQTT client, and handles its acknowledgements.

    QoS 0   PUBLISH                                            at most once
    QoS 1   PUBLISH n ─▶  PUBACK n ◀                            then packet ID n is free
    QoS 2   PUBLISH n ─▶  PUBREC n ◀  PUBREL n ─▶  PUBCOMP n ◀  then packet ID n is free

A message is retransmitted only after a reconnect, with the same packet ID and the DUP flag. If the client had already
sent PUBREC, only PUBREL is retransmitted. QoS 1 and 2 messages are queued once the client's Receive Maximum or
``mqtt.in_flight_bytes_max`` is reached.

Messages from that queue, and replayed messages, are sent only as fast as the client acknowledges them. They therefore
do not count towards the limit at which a client is treated as a slow consumer.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

from relay.dialects.base import PACED, DialectOutput
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codes import FAILURES_FROM, NO_SUCH_ID
from relay.dialects.mqtt.packets import DUP, PUBLISH, PUBREC, RETAIN, V5
from relay.dialects.mqtt.payload import EncodedPublish
from relay.dialects.mqtt.session_state import MqttSessionState, Waiting
from relay.dialects.mqtt.subscriptions import DeliveryOptions
from relay.errors import LimitExceeded
from relay.wire import kinds
from relay.wire.handshake import Welcome
from relay.wire.message import Message

HEAD_BYTES_MAX: Final = 5
PACKET_BYTES_MAX: Final = codec.LENGTH_MAX + HEAD_BYTES_MAX
QOS: Final = 0x06
"""The mask of the QoS bits in the first byte of PUBLISH."""
BACKLOG_FULL: Final = "too many messages wait for the client to acknowledge (mqtt.waiting_max, mqtt.waiting_bytes_max)"


class OutboundPublishes:
    """Delivers publications to one client.

    Args:
        wall: Returns the Unix time in seconds.

    Attributes:
        counts: Whether the session is resumable. If so, the adapter tracks which messages the client has received, so
            that it can resend the others after a reconnect.
        bytes_max: The client's maximum packet size. Larger packets are dropped and count as delivered.
        welcome: The welcome from the core.
    """

    __slots__ = ("_wall", "bytes_max", "counts", "level", "output", "session_state", "welcome")

    def __init__(
        self,
        session_state: MqttSessionState,
        output: DialectOutput,
        level: int,
        bytes_max: int,
        wall: Callable[[], float],
    ) -> None:
        self._wall = wall
        self.session_state = session_state
        self.output = output
        self.level = level
        self.bytes_max = bytes_max
        self.counts = False
        self.welcome = Welcome("")

    def event(self, encoded: EncodedPublish, key: str | None, flags: int) -> None:
        """Deliver a publication according to the subscriptions that match it."""
        session_state = self.session_state
        message = encoded.message
        retain = 0
        if message.flags & kinds.RETAINED:
            retain = RETAIN
            grant = session_state.subscriptions.grant_for(message.get(kinds.ASKED_BY, message.name), message.name)
        elif message.fields is not None and kinds.GROUP in message.fields:
            grant = session_state.subscriptions.grant_for(message.fields[kinds.GROUP], message.name)
        else:
            grant = session_state.subscriptions.grant(message.name)
            if grant is not None:
                if grant.others and self._is_own(message):
                    grant = grant.own
                if grant is not None and grant.as_published and message.get(kinds.KEPT):
                    retain = RETAIN
        qos, numbers = (0, b"") if grant is None else (min(grant.qos, encoded.qos), grant.numbers)
        if not qos and self.counts and session_state.window.expected:
            qos = 1  # It was in flight when the client unsubscribed or switched to QoS 0.
        elif grant is None:
            session_state.window.unnumbered()
            return
        if qos:
            waiting = (encoded, PUBLISH | qos << 1 | retain, numbers)
            number, dup = session_state.window.number(waiting, len(message.body), flags & PACED != 0)
            if number:
                self._numbered(number, dup, waiting, flags & PACED)
            elif session_state.window.full:
                self.output.disconnect(kinds.SLOW_CONSUMER, BACKLOG_FULL)
        elif not self.counts or session_state.window.unnumbered():
            if encoded.name and grant is not None and not grant.qos and self._can_share_packets(grant):
                session_state.subscriptions.ready[message.name] = self.level  # Later events bypass this method.
            self._plain(encoded, retain, numbers, key, flags)

    def result(self, encoded: EncodedPublish) -> None:
        """Deliver the result of a call, if the client subscribes to its response topic."""
        grant = self.session_state.subscriptions.grant(encoded.message.name)
        if grant is not None:
            self._plain(encoded, 0, grant.numbers, None, 0)

    def _is_own(self, message: Message) -> bool:
        """Return whether this client is the sender, possibly in an earlier session."""
        sender, get = message.sender, message.get
        if sender is None:  # The message was read from a store.
            found = get(kinds.FROM_SESSION), get(kinds.FROM_USER, ""), get(kinds.FROM_DEVICE, "")
        else:
            found = sender.session, sender.user, sender.device
        return found[0] == self.welcome.session or found[1:] == (self.welcome.user, self.welcome.device)

    def _can_share_packets(self, grant: DeliveryOptions) -> bool:
        """Return whether this client can be sent the same encoded packets as other clients.

        That is possible if messages with the delivery options ``grant`` need no per-client encoding or bookkeeping.
        """
        return not (self.counts or grant.numbers or grant.others) and self.bytes_max == PACKET_BYTES_MAX

    def _plain(self, encoded: EncodedPublish, retain: int, numbers: bytes, key: str | None, flags: int) -> None:
        """Send with QoS 0."""
        if retain or numbers or encoded.ends_ms:
            left_s = self._left_s(encoded)
            if left_s == 0:
                return
            frame = codec.packet(PUBLISH | retain, encoded.topic, encoded.tail(self.level, numbers, left_s))
        else:
            frame = encoded.frame(self.level)
        if len(frame) <= self.bytes_max:
            self.output.write(frame, b"", key, flags)
        else:
            self._too_large(encoded)

    def _too_large(self, encoded: EncodedPublish) -> None:
        error = LimitExceeded(f"a message was dropped, because the client accepts at most {self.bytes_max} bytes")
        self.output.rejected(error, kinds.EVENT, encoded.message.name)

    def _numbered(self, number: int, dup: bool, waiting: Waiting, flags: int) -> None:
        """Send with QoS 1 or 2, or resend PUBREL if the client has already sent PUBREC."""
        encoded, first, numbers = waiting
        exact = self.session_state.exact
        left_s = self._left_s(encoded) if encoded.ends_ms else None
        if dup:
            if exact.get(number):
                self.output.write(b"\x62\x02" + number.to_bytes(2))
                return
            # Keep the original QoS, even if the subscription has changed since.
            first = first & ~QOS | (0x04 if number in exact else 0x02) | DUP
        elif first & 0x04:
            exact[number] = False
        tail = encoded.tail(self.level, numbers, left_s)
        size = len(encoded.topic) + 2 + len(tail)
        too_large = size + HEAD_BYTES_MAX > self.bytes_max
        if too_large or (left_s == 0 and not dup):
            if too_large:
                self._too_large(encoded)
            self._done(number)
            return
        message = encoded.message
        if message.fields is not None and kinds.GROUP in message.fields and not first & 0x04:
            self.session_state.shared[number] = message
        head = bytes((first,)) + codec.length(size) + encoded.topic + number.to_bytes(2)
        self.output.write(head, tail, None, flags)

    def _left_s(self, encoded: EncodedPublish) -> int | None:
        """Return the whole seconds until the message expires: 0 if it has expired, or None if it never does."""
        return max(0, math.ceil(encoded.ends_ms / 1000 - self._wall())) if encoded.ends_ms else None

    def acknowledged(self, kind: int, number: int, code: int = 0) -> None:
        """Handle PUBACK, PUBREC or PUBCOMP."""
        self.output.changed()
        if kind == PUBREC and code < FAILURES_FROM:
            if number in self.session_state.exact:
                self.session_state.exact[number] = True
                self.output.write(b"\x62\x02" + number.to_bytes(2))
            elif self.level == V5:
                self.output.write(b"\x62\x03" + number.to_bytes(2) + bytes((NO_SUCH_ID,)))
            else:
                self.output.write(b"\x62\x02" + number.to_bytes(2))
            return
        self._done(number)
        for next_number, dup, waiting in self.session_state.window.released():
            self._numbered(next_number, dup, waiting, PACED)

    def unfinished(self) -> Iterator[Message]:
        """Yield the undelivered messages of shared subscriptions, so that another subscriber can get them.

        A QoS 2 delivery that has already begun stays with this client.
        """
        yield from self.session_state.shared.values()
        for encoded, _, _ in self.session_state.window.waiting():
            if encoded.message.get(kinds.GROUP) is not None:
                yield encoded.message

    def _done(self, number: int) -> None:
        self.session_state.shared.pop(number, None)
        self.session_state.exact.pop(number, None)
        self.session_state.window.acknowledge(number)
