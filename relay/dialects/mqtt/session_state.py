"""What outlives a connection, and with a store the node: the state of an MQTT session (MQTT 5 section 4.1)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from relay.dialects.inflight import InflightWindow
from relay.dialects.mqtt.packets import SubscriptionRequest
from relay.dialects.mqtt.payload import EncodedPublish
from relay.dialects.mqtt.subscriptions import MqttSubscription, Subscriptions
from relay.dialects.mqtt.topics import filter_of
from relay.wire.message import Message

Waiting = tuple[EncodedPublish, int, bytes]
"""A message on its way out: what it is, the bits of its first byte, its subscription identifiers as properties."""

WISHES: Final = "subscriptions"
PACKETS: Final = "packets"
"""The parts that are stored, beside the window's."""
ASKED: Final = "asked"
"""One more for another node."""

_wishes: Final = msgspec.msgpack.Decoder(list[tuple[SubscriptionRequest, int]]).decode
_asked: Final = msgspec.msgpack.Decoder(tuple[int, dict[int, int]]).decode
_packets: Final = msgspec.msgpack.Decoder(tuple[dict[int, bool], list[int]]).decode


class MqttSessionState:
    """A ``Lasting`` memory. ``window``: messages out that the client acknowledges. ``exact``: by their number, those of
    QoS 2, and whether the client has sent PUBREC. ``taken``: by packet id, messages in of QoS 2 that the client has
    not released; with the number of the request that the core has not answered, else 0. ``asked``: the number of the
    last request. ``shared``: by their number, messages of groups with QoS 1 that are under way.
    ``answers``: begins the topics that it alone subscribes to, '' for none."""

    __slots__ = ("answers", "asked", "exact", "shared", "subscriptions", "taken", "window")

    def __init__(self) -> None:
        self.subscriptions = Subscriptions()
        self.window: InflightWindow[Waiting] = InflightWindow()
        self.exact: dict[int, bool] = {}
        self.taken: dict[int, int] = {}
        self.asked = 0
        self.answers = ""
        self.shared: dict[int, Message] = {}

    @property
    def received(self) -> int:
        """As ``Memory`` has it."""
        return self.window.received

    @property
    def seen(self) -> int:
        """As ``Lasting`` has it."""
        return self.window.seen

    def join(self, others: MqttSessionState) -> None:
        """Go on with what the client has asked for before this was found."""
        self.subscriptions.join(others.subscriptions)
        self.taken.update(others.taken)
        self.answers = self.answers or others.answers

    def expect(self, frames: int) -> None:
        """As ``Lasting`` has it."""
        self.window.expect(frames)

    def skip(self, place: int) -> None:
        """As ``Lasting`` has it."""
        self.window.skip(place)
        knows = self.window.knows
        self.exact = {number: released for number, released in self.exact.items() if knows(number)}

    def dump(self) -> Mapping[str, bytes]:
        """As ``Lasting`` has it. What the core has not answered was not acknowledged either: the client sends it
        again."""
        taken = [id_ for id_, asked in self.taken.items() if not asked]
        wishes = [(each.wish, each.number) for each in self.subscriptions]
        return {
            **self.window.dump(),
            WISHES: msgspec.msgpack.encode(wishes),
            PACKETS: msgspec.msgpack.encode((self.exact, taken)),
        }

    def hand_over(self) -> Mapping[str, bytes]:
        """As ``Lasting`` has it."""
        return {**self.dump(), ASKED: msgspec.msgpack.encode((self.asked, self.taken))}


def restored(parts: Mapping[str, bytes]) -> MqttSessionState:
    """What ``MqttSessionState.dump`` gave, or ``hand_over``."""
    kept = MqttSessionState()
    kept.window.restored(parts)
    for wish, number in _wishes(parts[WISHES]):
        kept.subscriptions.add(MqttSubscription(filter_of(wish.filter), wish, number))
    kept.exact, taken = _packets(parts[PACKETS])
    kept.taken = dict.fromkeys(taken, 0)
    if ASKED in parts:
        kept.asked, kept.taken = _asked(parts[ASKED])
    return kept
