"""MQTT session state (MQTT 5 section 4.1).

The state survives reconnects. If the node has a store, it also survives restarts. A "session frame" is a message from
the core that is counted, so that it can be replayed when the client resumes.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

A stored session is written:

- when its device connects, disconnects, subscribes, unsubscribes or renews its token;
- for each QoS 1 or 2 message that it receives, and again for each acknowledgement;
- for each such message while it is offline, even if the subscription has QoS 0;
- before PUBREC and PUBCOMP, and in a cluster or on Redis before PUBACK, so that a cut-off node acknowledges nothing;
- whenever other messages have replaced a quarter of the journal, so that an idle session's position stays within it.

A delivery with QoS 0 causes a write in two cases. On a channel with a durable history, the session records how far it
has read, although a single node does that only for publications with QoS 1 or 2. Such a publication also causes one if
the node has just been paused or cannot reach another node, and once more after they have reconnected, because that node
may have taken over the session and would deliver the message again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from relay.dialects.inflight import InflightWindow
from relay.dialects.mqtt.delivery_options import MqttSubscription
from relay.dialects.mqtt.packets import SubscriptionRequest
from relay.dialects.mqtt.payload import EncodedPublish
from relay.dialects.mqtt.publish_keys import PublishKeys
from relay.dialects.mqtt.subscriptions import Subscriptions
from relay.dialects.mqtt.topics import SYSTEM, filter_of
from relay.wire import kinds
from relay.wire.message import Message

QueuedDelivery = tuple[EncodedPublish, int, bytes]
"""A queued message, the first byte of its packet, and its encoded subscription identifiers."""

SUBSCRIPTIONS: Final = "subscriptions"
"""The state is stored as several named parts. This one holds the subscriptions, and is always present."""
PACKETS: Final = "packets"
"""The name of the part that holds the packet IDs of unfinished QoS 2 exchanges. It is always present."""
KEYS: Final = "keys"
"""The name of the part that holds the QoS 2 idempotency key state (``PublishKeys``). It is optional when loading."""
NARROWED: Final = "narrowed"
"""The name of an optional part, which records the filters that were narrowed to readable channels or a procedure."""
PENDING: Final = "asked"
"""The name of the part that holds pending requests. It is included only when the session migrates to another node."""

_decode_subscriptions: Final = msgspec.msgpack.Decoder(list[tuple[SubscriptionRequest, int]]).decode
_decode_pending: Final = msgspec.msgpack.Decoder(tuple[int, dict[int, int]]).decode
_decode_keys: Final = msgspec.msgpack.Decoder(tuple[str, bytes]).decode
_decode_narrowed: Final = msgspec.msgpack.Decoder(dict[str, tuple[str, ...]]).decode
_decode_packets: Final = msgspec.msgpack.Decoder(tuple[dict[int, bool], list[int]]).decode


class MqttSessionState:
    """The ``PersistentSessionState`` of an MQTT client.

    Attributes:
        window: Outgoing messages that await acknowledgement.
        outbound_qos2: For each outgoing QoS 2 packet ID, whether the client has sent PUBREC.
        inbound_qos2: The packet IDs of incoming QoS 2 messages that await PUBREL. Each maps to the sequence number of
            the request to the core, or to 0 once the core has answered.
        last_request_seq: The sequence number of the most recent request to the core.
        shared: In-flight QoS 1 messages of shared subscriptions, by packet ID.
        response_prefix: The prefix of the response topics that only this client may subscribe to, or "".
        decided_until: The position up to which the stored window must list the queued frames. If a restored session is
            given the later frames again, it treats them exactly as this one has.
    """

    __slots__ = (
        "decided_until",
        "inbound_qos2",
        "lacks_system_topics",
        "last_request_seq",
        "outbound_qos2",
        "publish_keys",
        "response_prefix",
        "shared",
        "subscriptions",
        "window",
    )

    def __init__(self) -> None:
        self.subscriptions = Subscriptions()
        self.window: InflightWindow[QueuedDelivery] = InflightWindow()
        self.outbound_qos2: dict[int, bool] = {}
        self.inbound_qos2: dict[int, int] = {}
        self.publish_keys = PublishKeys()
        self.last_request_seq = 0
        self.decided_until = 0
        self.response_prefix = ""
        self.shared: dict[int, Message] = {}
        self.lacks_system_topics = False
        """Whether ``$SYS`` filters were loaded, whose subscription the core neither stores nor migrates."""

    @property
    def received(self) -> int:
        """The number of session frames before the first unacknowledged one.

        When the client resumes its session, the replay starts with that unacknowledged frame.
        """
        return self.window.received

    @property
    def seen(self) -> int:
        """The number of session frames that were passed to this state."""
        return self.window.seen

    def can_receive(self, message: Message) -> bool:
        """Return False, because MQTT has no direct messages, and a call must name a procedure instead of a client."""
        return False

    def is_transient(self, message: Message, position: int) -> bool:
        """Return whether the session frame at ``position`` will be sent at once, and never again.

        That includes calls and replies. If one changes the state, its handler calls ``DialectOutput.changed``.
        """
        if not self.window.is_next_new_frame(position):
            return False
        if message.kind != kinds.EVENT:
            return message.kind in (kinds.REPLY, kinds.PULL)
        if message.flags & kinds.UNRELIABLE:
            return True

        options = self.subscriptions.options_for_event(message)
        return options is not None and not options.qos

    def is_undelivered(self, position: int) -> bool:
        """Return whether another member of a shared subscription may be given the session frame at ``position``.

        A QoS 2 delivery that has already begun stays with this client.
        """
        packet_id = self.window.find_number(position)
        return packet_id is not None and packet_id not in self.outbound_qos2

    def record_finished_event(self, event: Message) -> bool:
        """Record an event that is sent with QoS 0, or not at all. See ``InflightWindow.record_unnumbered``."""
        is_new = self.window.record_unnumbered()
        if is_new and not event.flags & kinds.UNRELIABLE:
            self.decided_until = self.window.seen  # The event may be stored, and must not be sent after a restart.
        return is_new

    def join(self, other: MqttSessionState) -> None:
        """Merge ``other``, the state of a reconnecting client's new connection, into this resumed session.

        The connection may have recorded subscriptions and incoming QoS 2 packets before the session was found.
        """
        self.subscriptions.join(other.subscriptions)
        self.last_request_seq = max(self.last_request_seq, other.last_request_seq)  # Its requests are still pending.
        self.inbound_qos2.update(other.inbound_qos2)
        self.response_prefix = self.response_prefix or other.response_prefix

    def reliable_names(self) -> set[str]:
        """Return the core's names and patterns of the subscriptions with QoS 1 or 2."""
        reliable = (subscription for subscription in self.subscriptions if subscription.request.qos)
        return {name for subscription in reliable for name in subscription.filter.core_names}

    def pending_requests(self) -> list[int]:
        """Return the sequence numbers of the QoS 2 publications that the core has not answered."""
        return [seq for seq in self.inbound_qos2.values() if seq]

    def expect(self, frames: int) -> None:
        """Allow a backlog of ``frames`` frames to be queued."""
        self.window.expect(frames)

    def skip(self, position: int) -> None:
        """Give up on the session frames up to ``position``, and count them as received."""
        self.window.skip(position)
        is_in_flight = self.window.is_in_flight
        self.outbound_qos2 = {
            packet_id: has_pubrec for packet_id, has_pubrec in self.outbound_qos2.items() if is_in_flight(packet_id)
        }

    def dump(self) -> Mapping[str, bytes]:
        """Serialize the state for storage.

        Publications that the core has not answered are omitted. They were not acknowledged, so the client resends them.
        """
        inbound_ids = [packet_id for packet_id, pending_seq in self.inbound_qos2.items() if not pending_seq]
        if self.subscriptions.dumped is None:
            self.subscriptions.dumped = self._dump_subscriptions()
            self.decided_until = self.window.seen  # The queued frames were matched against the earlier subscriptions.
        return {
            **self.window.dump_without_queue(self.decided_until),
            **self.subscriptions.dumped,
            PACKETS: msgspec.msgpack.encode((self.outbound_qos2, inbound_ids)),
            KEYS: msgspec.msgpack.encode(self.publish_keys.dump()),
        }

    def _dump_subscriptions(self) -> dict[str, bytes]:
        requests = [(subscription.request, subscription.number) for subscription in self.subscriptions]
        narrowed = {
            subscription.filter.text: subscription.filter.core_names
            for subscription in self.subscriptions
            if subscription.filter.narrowed
        }
        parts = {SUBSCRIPTIONS: msgspec.msgpack.encode(requests)}
        if narrowed:
            parts[NARROWED] = msgspec.msgpack.encode(narrowed)
        return parts

    def hand_over(self) -> Mapping[str, bytes]:
        """Serialize the state for migration, including pending publications."""
        pending = msgspec.msgpack.encode((self.last_request_seq, self.inbound_qos2))
        return {**self.dump(), **self.window.hand_over(), PENDING: pending}


def load_session_state(parts: Mapping[str, bytes]) -> MqttSessionState:
    """Load the state from the result of ``MqttSessionState.dump`` or ``hand_over``."""
    session_state = MqttSessionState()
    session_state.window.restored(parts)
    narrowed = _decode_narrowed(parts[NARROWED]) if NARROWED in parts else {}
    for request, subscription_id in _decode_subscriptions(parts[SUBSCRIPTIONS]):
        topic_filter = filter_of(request.filter).narrowed_to(narrowed.get(request.filter, ()))
        session_state.subscriptions.add(MqttSubscription(topic_filter, request, subscription_id))
        if SYSTEM in topic_filter.core_names:
            session_state.lacks_system_topics = True
    session_state.subscriptions.dumped = {name: parts[name] for name in (SUBSCRIPTIONS, NARROWED) if name in parts}
    session_state.decided_until = session_state.window.seen

    if KEYS in parts:
        session_state.publish_keys = PublishKeys(*_decode_keys(parts[KEYS]))
    session_state.outbound_qos2, inbound_ids = _decode_packets(parts[PACKETS])
    session_state.inbound_qos2 = dict.fromkeys(inbound_ids, 0)
    if PENDING in parts:
        session_state.last_request_seq, session_state.inbound_qos2 = _decode_pending(parts[PENDING])
    return session_state
