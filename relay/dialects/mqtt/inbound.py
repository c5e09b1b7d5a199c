"""Messages from one client, and what it hears of them.

    QoS 0   PUBLISH
    QoS 1   PUBLISH n ◀  PUBACK n ─▶                           when the core has accepted it: durable channels have it
    QoS 2   PUBLISH n ◀  PUBREC n ─▶  PUBREL n ◀  PUBCOMP n ─▶   on the disk then

A message of QoS 2 goes on at once; of its packet id is kept that it was taken, until PUBREL. Acknowledgements leave in
the order of their packets.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.dialects.mqtt import codec as wire
from relay.dialects.mqtt import codes
from relay.dialects.mqtt.calls import RequestResponse
from relay.dialects.mqtt.codes import BAD_ALIAS, BAD_TOPIC, FAILURES_FROM, GOOD, NO_SUCH_ID, PROTOCOL, MqttProtocolError
from relay.dialects.mqtt.packets import PUBACK, PUBCOMP, PUBLISH, PUBREC, V5, Publish
from relay.dialects.mqtt.payload import codec_of, fields_of
from relay.dialects.mqtt.topics import TOPICS_KNOWN_MAX, name_of
from relay.errors import BadName, Denied, RateExceeded, RelayError
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.config.mqtt import Mqtt
    from relay.dialects.base import DialectOutput
    from relay.dialects.mqtt.session_state import MqttSessionState

QUICK_LEVELS: Final = 10
"""Topics with more levels are looked at each time."""
MAYBE_JSON: Final = (b"", b"{", b"[")
"""How a payload begins that is not just text."""
_NAMES: Final[dict[bytes, str]] = {}
"""Channels by topics that were published to."""


class InboundPublishes:
    """``reasons``: the client wants texts for what is refused."""

    __slots__ = ("_aliases", "_asked", "_options", "_quick", "_reasons", "calls", "kept", "level", "line")

    def __init__(self, kept: MqttSessionState, line: DialectOutput, level: int, options: Mqtt, reasons: bool) -> None:
        self.kept = kept
        self.line = line
        self.level = level
        self._reasons = reasons
        self._options = options
        self._quick = options.guess_payload and options.levels_max >= QUICK_LEVELS
        self.calls = RequestResponse(options.procedures)
        self._aliases: dict[int, str] = {}
        self._asked: dict[int, tuple[int, int, bytes | None]] = {}
        """By the request to the core, in order: QoS, packet id, and the acknowledgement while others are before it."""

    def plain(self, first: int, data: bytes, start: int, end: int) -> Message | None:
        """What the core is asked for when a PUBLISH with QoS 0 or 1 has only a topic that was published to lately
        and a payload; None: it is for ``publish``."""
        if end - start < 3:
            return None
        at = start + 2 + (data[start] << 8 | data[start + 1])
        name = _NAMES.get(data[start + 2 : at])
        if name is None or at > end or not self._quick:
            return None
        id_, flags = 0, kinds.UNRELIABLE
        if first != PUBLISH:
            id_, flags = int.from_bytes(data[at : at + 2]), 0
            at += 2
            if not id_ or at > end:
                return None
        if self.level == V5:
            if at == end or data[at]:
                return None
            at += 1
        payload = data[at:end]
        codec = kinds.TEXT
        if not payload.isascii() or payload[:1] in MAYBE_JSON:
            codec = codec_of(payload, wire.NONE)
        return Message(kinds.PUBLISH, name, payload, codec, flags, self._ask(1, id_) if id_ else 0)

    def publish(self, packet: Publish) -> Message | None:
        """What the core is asked for; None: nothing. Raises ``MqttProtocolError``."""
        properties = packet.properties
        topic = self._topic(packet) if wire.ALIAS in properties else packet.topic
        qos = packet.qos
        if qos == 2 and packet.id in self.kept.taken:
            self._again(packet.id)
            return None
        try:
            if topic.count("/") >= self._options.levels_max:
                raise BadName(f"the topic has more than {self._options.levels_max} levels (mqtt.levels_max)")
            name = name_of(topic)
            if properties and self.calls.wanted(name, properties):
                return self._call(name, packet)
            if topic.count("/") < QUICK_LEVELS:
                if len(_NAMES) >= TOPICS_KNOWN_MAX:
                    _NAMES.clear()
                _NAMES[topic.encode()] = name
        except RelayError as error:
            if qos:
                seq = self._ask(qos, packet.id)
                self._settle(seq, codes.DENIED if isinstance(error, Denied) else BAD_TOPIC, str(error))
            return None
        payload = packet.payload
        flags = kinds.RETAINED if packet.retain else 0
        fields = fields_of(properties) if properties else None
        codec = codec_of(payload, properties, self._options.guess_payload)
        if not qos:
            return Message(kinds.PUBLISH, name, payload, codec, flags | kinds.UNRELIABLE, 0, fields)
        if qos == 2:
            fields = {kinds.LEVEL: 2} if fields is None else fields | {kinds.LEVEL: 2}
        return Message(kinds.PUBLISH, name, payload, codec, flags, self._ask(qos, packet.id), fields)

    def _call(self, name: str, packet: Publish) -> Message:
        """A call is acknowledged as soon as it is on its way: what comes of it is in its answer."""
        codec = codec_of(packet.payload, packet.properties, self._options.guess_payload)
        asked = self.calls.ask(self.kept.asked + 1, name, packet.payload, codec, packet.properties)
        self.kept.asked += 1
        if packet.qos:
            self._settle(self._ask(packet.qos, packet.id), GOOD)
        return asked

    def answered(self, reply: Message) -> bool:
        """The core has accepted or refused one; False: it was not one of these."""
        seq = reply.seq
        if seq not in self._asked:
            # Of an earlier connection: the client sends it again, and hears then what became of it.
            for id_, asked in self.kept.taken.items():
                if asked == seq:
                    self._took(id_, reply.kind != kinds.ERROR)
                    return True
            return False
        if reply.kind == kinds.ERROR:
            if self.level != V5 and reply.get(kinds.ERROR_CODE) == RateExceeded.code:
                self._later(seq)
                return True
            code = codes.OF_ERRORS.get(reply.get(kinds.ERROR_CODE), codes.UNSPECIFIED)
            self._settle(seq, code, reply.body.decode(errors="replace") if reply.codec == kinds.TEXT else "")
        else:
            self._settle(seq, codes.NOBODY if reply.get(kinds.REACHED, 1) == 0 else GOOD)
        return True

    def release(self, id_: int) -> None:
        """PUBREL: the client has PUBREC, so it does not send the message again."""
        known = self.kept.taken.pop(id_, None) is not None
        self.line.changed()
        self.line.write(_ack(PUBCOMP, id_, GOOD if known or self.level != V5 else NO_SUCH_ID))

    def _topic(self, packet: Publish) -> str:
        """With an alias."""
        alias = packet.properties[wire.ALIAS]
        most = self._options.topic_aliases_max
        if alias > most:
            raise MqttProtocolError(
                BAD_ALIAS, f"topic alias {alias}; at most {most} is allowed (mqtt.topic_aliases_max)"
            )
        if packet.topic:
            self._aliases[alias] = packet.topic
        elif alias not in self._aliases:
            raise MqttProtocolError(PROTOCOL, f"topic alias {alias} has no topic on this connection")
        return self._aliases[alias]

    def _ask(self, qos: int, id_: int) -> int:
        self.kept.asked += 1
        seq = self.kept.asked
        self._asked[seq] = (qos, id_, None)
        if qos == 2:
            self.kept.taken[id_] = seq
        return seq

    def _again(self, id_: int) -> None:
        """A message of QoS 2 that was taken before."""
        seq = self.kept.taken[id_]
        if not seq:
            self.line.write(_ack(PUBREC, id_, GOOD))
        elif seq not in self._asked:
            self._asked[seq] = (2, id_, None)  # it came over an earlier connection; the core has not answered yet

    def _later(self, seq: int) -> None:
        """Too much came at once. MQTT 3.1.1 has no word for that, and forgets what is acknowledged: its client is sent
        away, and sends the message again over its next connection."""
        qos, id_, _ = self._asked.pop(seq)
        if qos == 2:
            self._took(id_, False)
        self.line.overflow()

    def _took(self, id_: int, accepted: bool) -> None:
        self.line.changed()
        if accepted:
            self.kept.taken[id_] = 0
        else:
            del self.kept.taken[id_]

    def _settle(self, seq: int, code: int, text: str = "") -> None:
        """Acknowledge request ``seq``, when those before it are."""
        qos, id_, _ = self._asked[seq]
        if qos == 2:
            self._took(id_, code < FAILURES_FROM or self.level != V5)
        if self.level != V5:
            code = GOOD  # it has no words for a refusal, and would send the message for ever
        ack = _ack(PUBACK if qos == 1 else PUBREC, id_, code, text if self._reasons else "")
        if next(iter(self._asked)) != seq:
            self._asked[seq] = (qos, id_, ack)
            return
        # Fast path: mostly it is the only one.
        del self._asked[seq]
        self.line.write(ack)
        while self._asked:
            seq, (_, _, waiting) = next(iter(self._asked.items()))
            if waiting is None:
                return
            del self._asked[seq]
            self.line.write(waiting)


def _ack(kind: int, id_: int, code: int, text: str = "") -> bytes:
    if not code:
        return bytes((kind, 2)) + id_.to_bytes(2)
    if not text:
        return bytes((kind, 3)) + id_.to_bytes(2) + bytes((code,))
    return wire.packet(kind, id_.to_bytes(2), bytes((code,)), wire.properties({wire.REASON: text}))
