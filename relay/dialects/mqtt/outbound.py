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
from relay.dialects.mqtt.delivery_options import DeliveryOptions
from relay.dialects.mqtt.packets import DUP, PUBLISH, PUBREC, PUBREL, RETAIN, V5
from relay.dialects.mqtt.payload import EncodedPublish
from relay.dialects.mqtt.session_state import MqttSessionState, QueuedDelivery
from relay.dialects.mqtt.topics import PROVIDED
from relay.errors import LimitExceeded, NoProvider
from relay.wire import kinds
from relay.wire.handshake import Welcome
from relay.wire.message import Message

HEAD_BYTES_MAX: Final = 5
PACKET_BYTES_MAX: Final = codec.LENGTH_MAX + HEAD_BYTES_MAX
QOS: Final = 0x06
"""The mask of the QoS bits in the first byte of PUBLISH."""
QOS_1: Final = 1 << 1
QOS_2: Final = 2 << 1
PUBREL_HEADER: Final = bytes((PUBREL, 2))
PUBREL_WITH_REASON_HEADER: Final = bytes((PUBREL, 3))
BACKLOG_FULL: Final = "too many messages wait for the client to acknowledge (mqtt.waiting_max, mqtt.waiting_bytes_max)"


class OutboundPublishes:
    """Delivers publications to one client.

    Args:
        wall: Returns the Unix time in seconds.

    Attributes:
        is_resumable: Whether the session is resumable. If so, the adapter tracks which messages the client has
            received, so that it can resend the others after a reconnect.
        bytes_max: The client's maximum packet size. Larger packets are dropped, and not sent again.
        welcome: The welcome from the core.
    """

    __slots__ = ("_wall", "bytes_max", "is_resumable", "level", "output", "session_state", "welcome")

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
        self.is_resumable = False
        self.welcome = Welcome("")

    def deliver_event(self, encoded: EncodedPublish, key: str | None, flags: int) -> None:
        """Deliver a publication according to the subscriptions that match it."""
        session_state = self.session_state
        message = encoded.message
        options = session_state.subscriptions.options_for_event(message)
        retain = 0
        if message.flags & kinds.RETAINED:
            retain = RETAIN
        elif options is not None:
            if options.others and self._is_own(message):
                options = options.own
            if options is not None and options.as_published and message.get(kinds.KEPT):
                retain = RETAIN

        qos = 0
        subscription_ids = b""
        if options is not None:
            qos = min(options.qos, encoded.qos) if options.qos else 0
            subscription_ids = options.numbers
        if not qos and self.is_resumable and session_state.window.is_next_a_replay:
            qos = 1  # It was in flight when the client unsubscribed or switched to QoS 0.
        elif options is None:
            session_state.record_finished_event(message)
            encoded.discard()
            return

        if qos:
            delivery = (encoded, PUBLISH | qos << 1 | retain, subscription_ids)
            packet_id, dup = session_state.window.assign_number(delivery, len(message.body), flags & PACED != 0)
            if packet_id:
                self._send_with_packet_id(packet_id, dup, delivery, flags & PACED)
            elif session_state.window.has_overflowed:
                self.output.disconnect(kinds.SLOW_CONSUMER, BACKLOG_FULL)
        elif not self.is_resumable:
            if encoded.name and options is not None and not options.qos and self._can_share_packets(options):
                session_state.subscriptions.ready[message.name] = self.level  # Later events bypass this method.
            self._send_qos0(encoded, retain, subscription_ids, key, flags)
        elif session_state.record_finished_event(message):
            self._send_qos0(encoded, retain, subscription_ids, key, flags)

    def deliver_result(self, encoded: EncodedPublish) -> None:
        """Deliver the result of a call, if the client subscribes to its response topic."""
        options = self.session_state.subscriptions.options_for_channel(encoded.message.name)
        if options is not None:
            self._send_qos0(encoded, 0, options.numbers, None, 0)

    def deliver_call(self, encoded: EncodedPublish) -> None:
        """Deliver a call to a procedure that the client provides. Raises ``NoProvider`` or ``LimitExceeded``."""
        name = encoded.message.name
        options = self.session_state.subscriptions.options_for_subscription(PROVIDED + name, name)
        if options is None:
            raise NoProvider(f"the MQTT client does not provide {name}")
        frame = codec.packet(PUBLISH, encoded.topic, encoded.tail(V5, options.numbers))
        if len(frame) > self.bytes_max:
            raise LimitExceeded(f"the provider of {name} accepts packets of at most {self.bytes_max} bytes")
        self.output.write(frame)

    def _is_own(self, message: Message) -> bool:
        """Return whether this client is the sender, possibly in an earlier session."""
        sender = message.sender
        if sender is None:  # The message was read from a store.
            session = message.get(kinds.FROM_SESSION)
            user = message.get(kinds.FROM_USER, "")
            device = message.get(kinds.FROM_DEVICE, "")
        else:
            session = sender.session
            user = sender.user
            device = sender.device

        if session == self.welcome.session:
            return True
        return (user, device) == (self.welcome.user, self.welcome.device)

    def _can_share_packets(self, options: DeliveryOptions) -> bool:
        """Return whether this client can be sent the same encoded packets as other clients.

        That is possible if messages with these delivery options need no per-client encoding or bookkeeping.
        """
        return not (options.numbers or options.others) and self.bytes_max == PACKET_BYTES_MAX

    def _send_qos0(
        self, encoded: EncodedPublish, retain: int, subscription_ids: bytes, key: str | None, flags: int
    ) -> None:
        """Send with QoS 0."""
        if retain or subscription_ids or encoded.expires_at_ms:
            remaining_s = self._remaining_s(encoded)
            if remaining_s == 0:
                encoded.discard()
                return
            frame = codec.packet(
                PUBLISH | retain, encoded.topic, encoded.tail(self.level, subscription_ids, remaining_s)
            )
        else:
            frame = encoded.frame(self.level)

        if len(frame) <= self.bytes_max:
            self.output.write(frame, b"", key, flags)
        else:
            self._report_too_large(encoded)
            encoded.discard()

    def _report_too_large(self, encoded: EncodedPublish) -> None:
        error = LimitExceeded(f"a message was dropped, because the client accepts at most {self.bytes_max} bytes")
        self.output.rejected(error, kinds.EVENT, encoded.message.name)
        self.output.lost("unsuitable", encoded.message.name)

    def _send_with_packet_id(self, packet_id: int, dup: bool, delivery: QueuedDelivery, flags: int) -> None:
        """Send with QoS 1 or 2, or resend PUBREL if the client has already sent PUBREC."""
        encoded, first_byte, subscription_ids = delivery
        has_pubrec = self.session_state.outbound_qos2
        remaining_s = self._remaining_s(encoded) if encoded.expires_at_ms else None
        if dup:
            if has_pubrec.get(packet_id):
                self.output.write(PUBREL_HEADER + packet_id.to_bytes(2))
                return
            # Keep the original QoS, even if the subscription has changed since.
            first_byte = first_byte & ~QOS | (QOS_2 if packet_id in has_pubrec else QOS_1) | DUP
        elif first_byte & QOS_2:
            has_pubrec[packet_id] = False

        tail = encoded.tail(self.level, subscription_ids, remaining_s)
        topic = encoded.topic
        size = len(topic) + 2 + len(tail)
        too_large = size + HEAD_BYTES_MAX > self.bytes_max
        if too_large or (remaining_s == 0 and not dup):
            if too_large:
                self._report_too_large(encoded)
            else:
                self.output.lost("expired", encoded.message.name)
            encoded.discard()
            self._release_packet_id(packet_id)
            return

        message = encoded.message
        if message.fields is not None and kinds.GROUP in message.fields and not first_byte & QOS_2:
            self.session_state.shared[packet_id] = message
        head = b"".join([first_byte.to_bytes(1, "big"), codec.length(size), topic, packet_id.to_bytes(2, "big")])
        self.output.write(head, tail, None, flags)

    def _remaining_s(self, encoded: EncodedPublish) -> int | None:
        """Return the whole seconds until the message expires: 0 if it has expired, or None if it never does."""
        return max(0, math.ceil(encoded.expires_at_ms / 1000 - self._wall())) if encoded.expires_at_ms else None

    def acknowledged(self, kind: int, packet_id: int, code: int = 0) -> None:
        """Handle PUBACK, PUBREC or PUBCOMP."""
        self.output.changed()
        if kind == PUBREC and code < FAILURES_FROM:
            if packet_id in self.session_state.outbound_qos2:
                self.session_state.outbound_qos2[packet_id] = True
                self.output.write(PUBREL_HEADER + packet_id.to_bytes(2))
            elif self.level == V5:
                self.output.write(PUBREL_WITH_REASON_HEADER + packet_id.to_bytes(2) + bytes((NO_SUCH_ID,)))
            else:
                self.output.write(PUBREL_HEADER + packet_id.to_bytes(2))
            return

        self._release_packet_id(packet_id)
        window = self.session_state.window
        if window.backlog_bytes:
            for next_id, dup, delivery in window.release_queued():
                self._send_with_packet_id(next_id, dup, delivery, PACED)

    def unfinished(self) -> Iterator[Message]:
        """Yield the undelivered messages of shared subscriptions, so that another subscriber can get them.

        A QoS 2 delivery that has already begun stays with this client.
        """
        yield from self.session_state.shared.values()
        for encoded, _, _ in self.session_state.window.waiting():
            if encoded.message.get(kinds.GROUP) is not None:
                yield encoded.message

    def _release_packet_id(self, packet_id: int) -> None:
        session_state = self.session_state
        if session_state.shared or session_state.outbound_qos2:
            session_state.shared.pop(packet_id, None)
            session_state.outbound_qos2.pop(packet_id, None)
        session_state.window.acknowledge(packet_id)
