"""Handles PUBLISH packets from an MQTT client, and acknowledges them.

    QoS 0   client: PUBLISH
    QoS 1   client: PUBLISH, server: PUBACK
    QoS 2   client: PUBLISH, server: PUBREC, client: PUBREL, server: PUBCOMP

A packet is acknowledged once the core has accepted it, which for a durable channel means that it is on disk.
Acknowledgements are sent in packet order. A QoS 2 message is forwarded immediately, and its packet ID is remembered
until PUBREL to detect duplicates.

MQTT 5 reports a failure in the acknowledgement. MQTT 3 has no way to report one, so the behaviour depends on the kind
of failure:

    temporary, or the outcome is unknown    the connection closes without an acknowledgement, and the client resends
    a limit, or any other permanent error   the same, but only after the earlier packets have been acknowledged
    denied by permissions or by a hook      the packet is acknowledged and dropped, as in Mosquitto
    over ``mqtt.payload_bytes_max``         the same, because the operator has asked for it

Only the operator can learn the cause of a permanent failure, so it is logged as a warning. A packet with QoS 0 has no
acknowledgement in either version, so an invalid topic closes its connection.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

If a single node's disk is full, a publication that a stored session has to keep fails with the outcome ``unknown``. A
publisher that has a stored session itself is disconnected instead, and after a QoS 2 message it cannot reconnect until
there is space.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay.dialects.length_prefixed import error_text
from relay.dialects.mqtt import codec as wire
from relay.dialects.mqtt import codes
from relay.dialects.mqtt.calls import RequestResponse
from relay.dialects.mqtt.codes import (
    BAD_ALIAS,
    BAD_TOPIC,
    FAILURES_FROM,
    NO_SUCH_ID,
    PROTOCOL,
    SUCCESS,
    MqttLimitError,
    MqttProtocolError,
)
from relay.dialects.mqtt.packets import PUBACK, PUBCOMP, PUBLISH, PUBREC, V5, Publish
from relay.dialects.mqtt.payload import codec_of, fields_of
from relay.dialects.mqtt.topics import RESULT_TOPIC, TOPICS_KNOWN_MAX, name_of
from relay.errors import APPLICATION_CODE_MIN, BadName, Denied, RateExceeded, RelayError
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.names import NAME_BYTES_MAX

if TYPE_CHECKING:
    from relay.config.mqtt import Mqtt
    from relay.dialects.base import DialectOutput, ListenerSettings
    from relay.dialects.mqtt.session_state import MqttSessionState

CORRELATION_PREFIX_BYTES: Final = 8
QUICK_LEVELS: Final = 10
"""The maximum number of levels in a cached topic. A topic with more levels is validated on every publication."""
CHANNELS_BY_TOPIC: Final[dict[bytes, str]] = {}
"""A cache that maps recently published topics to their channel names."""
_BIRTH_TOPICS: Final[Counter[bytes]] = Counter()
"""The topics of the open ``BirthWatch`` objects. They are not cached, so that each publication on them is noticed."""

# Matches topics that are certainly valid, and in which nothing has to be escaped.
_match_plain_topic: Final = re.compile(rb"[\w/:@=-]{1,%d}" % NAME_BYTES_MAX).fullmatch


def _cache_topic(topic: bytes, name: str) -> None:
    if topic in _BIRTH_TOPICS or b"%" in topic:  # Whether an escape is ambiguous depends on the client.
        return
    if len(CHANNELS_BY_TOPIC) >= TOPICS_KNOWN_MAX:
        CHANNELS_BY_TOPIC.clear()
    CHANNELS_BY_TOPIC[topic] = name


class BirthWatch:
    """Waits for a client's first publication on the topic of its own will, which is called its birth message.

    Attributes:
        topic: That topic, or None once the watch is closed.
    """

    __slots__ = ("_callback", "_has_occurred", "topic")

    def __init__(self, topic: bytes) -> None:
        self.topic: bytes | None = topic
        self._callback: Callable[[], object] | None = None
        self._has_occurred = False
        _BIRTH_TOPICS[topic] += 1
        CHANNELS_BY_TOPIC.pop(topic, None)

    def set_callback(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` at the birth, or now if the client has not waited for CONNACK."""
        if self._has_occurred:
            callback()
        else:
            self._callback = callback

    def observe(self, topic: bytes) -> None:
        """Handle a publication of the client."""
        if topic != self.topic:
            return
        self._has_occurred = True
        if self._callback is not None:
            self._callback()
        self.close()

    def close(self) -> None:
        """Stop waiting."""
        if self.topic is None:
            return
        _BIRTH_TOPICS[self.topic] -= 1
        if not _BIRTH_TOPICS[self.topic]:
            del _BIRTH_TOPICS[self.topic]
        self.topic = self._callback = None


class InboundPublishes:
    """Processes one client's publications. ``reasons`` is True if rejections should include a reason string."""

    __slots__ = (
        "_aliases",
        "_can_use_topic_cache",
        "_options",
        "_sends_reasons",
        "_setting",
        "_unacknowledged",
        "birth",
        "calls",
        "level",
        "output",
        "refused",
        "session_state",
    )

    def __init__(
        self,
        session_state: MqttSessionState,
        output: DialectOutput,
        level: int,
        setting: ListenerSettings,
        options: Mqtt,
        reasons: bool,
    ) -> None:
        self._setting = setting
        self.session_state = session_state
        self.output = output
        self.level = level
        self._sends_reasons = reasons
        self._options = options
        self._can_use_topic_cache = options.guess_payload and options.levels_max >= QUICK_LEVELS
        correlation_prefix = setting.random_bytes(CORRELATION_PREFIX_BYTES) if options.device_procedures else b""
        self.calls = RequestResponse(options.procedures + options.device_procedures, correlation_prefix)
        self.birth: BirthWatch | None = None
        self.refused: tuple[int, str] | None = None
        """The sequence number of the first packet for which the connection has to close, and the cause."""
        self._aliases: dict[int, str] = {}
        self._unacknowledged: dict[int, tuple[int, int, bytes | None]] = {}
        """The publications that have not been acknowledged yet, in order, keyed by sequence number.

        Each value holds the QoS, the packet ID and the acknowledgement packet. That packet is None until the core has
        answered. The packet then waits here until all earlier publications have been acknowledged.
        """

    def convert_simple_publish(
        self, first_byte: int, data: bytes, start: int, end: int, like: Message | None = None
    ) -> Message | None:
        """Convert a plain PUBLISH without decoding it into a packet.

        This handles only packets with QoS 0 or 1, a cached or plain topic and no properties.

        Args:
            like: If given, only a packet with the same channel and codec is converted.

        Returns:
            The message for the core, or None if the packet must go through ``publish``.
        """
        if end - start < 3:
            return None
        offset = start + 2 + (data[start] << 8 | data[start + 1])
        name = CHANNELS_BY_TOPIC.get(data[start + 2 : offset])
        if offset > end or not self._can_use_topic_cache or (like is not None and name != like.name):
            return None
        if name is None:
            topic = data[start + 2 : offset]
            if not _match_plain_topic(topic) or topic.count(b"/") >= QUICK_LEVELS:
                return None
            name = topic.decode().replace("/", ".")
            if self.birth is not None:
                self.birth.observe(topic)
            _cache_topic(topic, name)

        packet_id = 0
        flags = kinds.UNRELIABLE
        if first_byte != PUBLISH:
            if offset + 2 > end:
                return None
            packet_id = data[offset] << 8 | data[offset + 1]
            if not packet_id:
                return None
            flags = 0
            offset += 2
        if self.level == V5:
            if offset == end or data[offset]:
                return None
            offset += 1

        payload = data[offset:end]
        codec = codec_of(payload, wire.NONE)
        if like is not None and codec != like.codec:
            return None
        seq = self._add_pending(1, packet_id) if packet_id else 0
        return Message(kinds.PUBLISH, name, payload, codec, flags, seq)

    def publish(self, packet: Publish, refusal: RelayError | None = None) -> Message | None:
        """Convert a PUBLISH to a message for the core, or None if there is nothing to forward.

        Args:
            refusal: Why the packet's payload was skipped. Such a packet still defines its topic alias.

        Raises:
            MqttProtocolError: If the topic alias is invalid.
            MqttLimitError: If the topic is invalid, and no acknowledgement can report that.
        """
        properties = packet.properties
        topic = self._resolve_alias(packet) if wire.ALIAS in properties else packet.topic
        qos = packet.qos
        if qos == 2 and packet.id in self.session_state.inbound_qos2:
            self._handle_duplicate(packet.id)
            return None
        if refusal is not None:
            self._reject(packet, topic, refusal, codes.OF_ERRORS[refusal.code])
            return None

        try:
            if topic == RESULT_TOPIC:
                return self._answer_call(packet)
            if topic.count("/") >= self._options.levels_max:
                raise BadName(f"the topic has more than {self._options.levels_max} levels (mqtt.levels_max)")
            name = name_of(topic)
            ambiguous_topics = self.session_state.subscriptions.ambiguous_topics
            if ambiguous_topics is not None and topic in ambiguous_topics:
                raise BadName(f"MQTT cannot publish to {ambiguous_topics[topic]}; rename it without +, #, / or %")
            if properties and self.calls.is_call(name, properties):
                return self._start_call(name, packet)
            if self.birth is not None:
                self.birth.observe(topic.encode())
            if topic.count("/") < QUICK_LEVELS:
                _cache_topic(topic.encode(), name)
        except Denied as error:
            self._reject(packet, topic, error, codes.DENIED)
            return None
        except RelayError as error:
            if self.level != V5 or not qos:
                self.output.rejected(error, kinds.PUBLISH, topic)
                raise MqttLimitError(BAD_TOPIC, str(error)) from None
            self._reject(packet, topic, error, BAD_TOPIC)
            return None

        payload = packet.payload
        flags = kinds.RETAINED if packet.retain else 0
        fields = fields_of(properties) if properties else None
        codec = codec_of(payload, properties, self._options.guess_payload)
        if not qos:
            return Message(kinds.PUBLISH, name, payload, codec, flags | kinds.UNRELIABLE, 0, fields)

        if qos == 2:
            fields = {kinds.LEVEL: 2} if fields is None else fields | {kinds.LEVEL: 2}
            key = self.session_state.publish_keys.key_for(packet.id, name, payload)
            if key:
                fields[kinds.IDEMPOTENCY_KEY] = key
        return Message(kinds.PUBLISH, name, payload, codec, flags, self._add_pending(qos, packet.id), fields)

    def _reject(self, packet: Publish, topic: str, error: RelayError, code: int) -> None:
        """Record a permanent failure, and acknowledge the packet so that the client does not resend it."""
        self.output.rejected(error, kinds.PUBLISH, topic)
        if packet.qos:
            seq = self._add_pending(packet.qos, packet.id)
            self._acknowledge_in_order(seq, code, str(error))

    def _start_call(self, name: str, packet: Publish) -> Message:
        """Convert a PUBLISH to a call and acknowledge it immediately. The response reports the outcome."""
        codec = codec_of(packet.payload, packet.properties, self._options.guess_payload)
        call = self.calls.start_call(
            self.session_state.last_request_seq + 1, name, packet.payload, codec, packet.properties
        )
        self.session_state.last_request_seq += 1
        if packet.qos:
            self._acknowledge_in_order(self._add_pending(packet.qos, packet.id), SUCCESS)
        return call

    def _answer_call(self, packet: Publish) -> Message:
        """Convert a PUBLISH to the response to a call, and acknowledge it immediately."""
        codec = codec_of(packet.payload, packet.properties, self._options.guess_payload)
        response = self.calls.convert_answer(packet.payload, codec, packet.properties)
        if packet.qos:
            self._acknowledge_in_order(self._add_pending(packet.qos, packet.id), SUCCESS)
        return response

    def handle_reply(self, reply: Message) -> bool:
        """Handle the core's response to a publication. Return False if ``reply`` belongs to another request."""
        seq = reply.seq
        if seq not in self._unacknowledged:
            # Sent on an earlier connection. The client will resend it, and gets the acknowledgement then.
            for packet_id, pending_seq in self.session_state.inbound_qos2.items():
                if pending_seq == seq:
                    self._record_qos2_result(packet_id, reply.kind != kinds.ERROR)
                    return True
            return False

        if reply.kind == kinds.ERROR:
            if self.level != V5 and (reply.get(kinds.TEMPORARY) or reply.get(kinds.OUTCOME) == "unknown"):
                self._force_resend(seq, reply)
                return True
            if self.level != V5 and not _is_denial(reply):
                self._refuse(seq, error_text(reply))
                return True
            code = codes.OF_ERRORS.get(reply.get(kinds.ERROR_CODE), codes.UNSPECIFIED)
            self._acknowledge_in_order(
                seq, code, reply.body.decode(errors="replace") if reply.codec == kinds.TEXT else ""
            )
        else:
            is_unheard = self.level == V5 and reply.get(kinds.REACHED) == 0
            self._acknowledge_in_order(seq, codes.NO_SUBSCRIBERS if is_unheard else SUCCESS)
        return True

    def close_at_limit(self, error: MqttLimitError) -> None:
        """Close the connection because of the packet that has just been read."""
        self._refuse(self._add_pending(0, 0), str(error))

    def release(self, packet_id: int) -> None:
        """Handle PUBREL, after which the client will not resend the message."""
        was_pending = self.session_state.inbound_qos2.pop(packet_id, None) is not None
        if was_pending:
            self.session_state.publish_keys.released(packet_id)
        self.output.changed()
        self.output.write(_encode_ack(PUBCOMP, packet_id, SUCCESS if was_pending or self.level != V5 else NO_SUCH_ID))

    def _resolve_alias(self, packet: Publish) -> str:
        """Resolve or define the packet's topic alias."""
        alias = packet.properties[wire.ALIAS]
        limit = self._options.topic_aliases_max
        if alias > limit:
            raise MqttProtocolError(
                BAD_ALIAS, f"topic alias {alias}; at most {limit} is allowed (mqtt.topic_aliases_max)"
            )
        if packet.topic:
            self._aliases[alias] = packet.topic
        elif alias not in self._aliases:
            raise MqttProtocolError(PROTOCOL, f"topic alias {alias} has no topic on this connection")
        return self._aliases[alias]

    def _add_pending(self, qos: int, packet_id: int) -> int:
        self.session_state.last_request_seq += 1
        seq = self.session_state.last_request_seq
        self._unacknowledged[seq] = (qos, packet_id, None)
        if qos == 2:
            self.session_state.inbound_qos2[packet_id] = seq
        return seq

    def _handle_duplicate(self, packet_id: int) -> None:
        """Handle a duplicate of a QoS 2 message."""
        seq = self.session_state.inbound_qos2[packet_id]
        if not seq:
            self.output.write(_encode_ack(PUBREC, packet_id, SUCCESS))
        elif seq not in self._unacknowledged:
            self._unacknowledged[seq] = (
                2,
                packet_id,
                None,
            )  # Sent on an earlier connection, and still pending in the core.

    def _force_resend(self, seq: int, error: Message) -> None:
        """Disconnect an MQTT 3 client, so that it resends the message after reconnecting.

        The request stays pending. Acknowledgements are sent in order, so later packets are not acknowledged either.
        """
        qos, packet_id, _ = self._unacknowledged[seq]
        if qos == 2:
            self._record_qos2_result(packet_id, False)
        reason = kinds.RATE if error.get(kinds.ERROR_CODE) == RateExceeded.code else kinds.UNAVAILABLE
        self.output.disconnect(reason, f"the client must resend a publication: {error_text(error)}")

    def _refuse(self, seq: int, cause: str) -> None:
        """Close the connection instead of acknowledging request ``seq``.

        The earlier requests are acknowledged first. The client would otherwise resend them along with the refused one,
        and they would be stored again at each attempt.
        """
        qos, packet_id, _ = self._unacknowledged[seq]
        if qos == 2:
            self._record_qos2_result(packet_id, False)
        if self.refused is None or seq < self.refused[0]:
            self.refused = (seq, cause)
        self._close_if_refused(next(iter(self._unacknowledged)))

    def _close_if_refused(self, oldest_seq: int) -> None:
        """Close the connection if its oldest unacknowledged request is the refused one."""
        if self.refused is None or self.refused[0] != oldest_seq:
            return
        _, cause = self.refused
        sentence = (
            f"a connection was closed, because a packet cannot be accepted: {cause!r}; its client may resend that "
            'packet for ever, and "relay node rejections" shows the client'
        )
        self._setting.warn("mqtt refused", sentence, is_recorded=True)
        self.output.disconnect(kinds.LIMIT, cause)

    def _record_qos2_result(self, packet_id: int, accepted: bool) -> None:
        self.output.changed()
        if accepted:
            self.session_state.inbound_qos2[packet_id] = 0
        else:
            self.session_state.inbound_qos2.pop(packet_id, None)

    def _acknowledge_in_order(self, seq: int, code: int, text: str = "") -> None:
        """Acknowledge request ``seq`` as soon as all earlier requests have been acknowledged."""
        qos, packet_id, _ = self._unacknowledged[seq]
        if qos == 2:
            accepted = code < FAILURES_FROM or self.level != V5
            # A failure keeps the idempotency key: the message may have been stored all the same, and a client that
            # misses this acknowledgement sends it again.
            self._record_qos2_result(packet_id, accepted)

        if self.level != V5:
            if code >= FAILURES_FROM:
                self._warn_of_drop(code, text)
                self.output.lost("forbidden")
            code = SUCCESS  # MQTT 3.1.1 has no rejections.
        ack = _encode_ack(PUBACK if qos == 1 else PUBREC, packet_id, code, text if self._sends_reasons else "")
        if len(self._unacknowledged) > 1 and next(iter(self._unacknowledged)) != seq:
            self._unacknowledged[seq] = (qos, packet_id, ack)
            return

        # Fast path: usually no other acknowledgement is pending.
        del self._unacknowledged[seq]
        self.output.write(ack)
        while self._unacknowledged:
            seq, (_, _, next_ack) = next(iter(self._unacknowledged.items()))
            if next_ack is None:
                self._close_if_refused(seq)
                return
            del self._unacknowledged[seq]
            self.output.write(next_ack)

    def _warn_of_drop(self, code: int, text: str) -> None:
        sentence = (
            f"a publication was acknowledged and dropped, because MQTT 3 cannot report a failure: {text!r}; "
            '"relay node rejections" shows the client, the topic and the remedy'
        )
        self._setting.warn(f"mqtt dropped {code}", sentence, is_recorded=True)


def _is_denial(error: Message) -> bool:
    code: int = error.get(kinds.ERROR_CODE, 0)
    return code in codes.DENIALS or code >= APPLICATION_CODE_MIN


def _encode_ack(kind: int, packet_id: int, code: int, text: str = "") -> bytes:
    if not code:
        return (kind << 24 | 2 << 16 | packet_id).to_bytes(4, "big")
    if not text:
        return bytes((kind, 3)) + packet_id.to_bytes(2) + bytes((code,))
    return wire.packet(kind, packet_id.to_bytes(2), bytes((code,)), wire.properties({wire.REASON: text}))
