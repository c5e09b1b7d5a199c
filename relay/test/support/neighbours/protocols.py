"""The requests of a greedy user in each protocol that the site of ``relay new`` offers.

A protocol only encodes. Each method returns a list of messages, which is empty if the protocol lacks the request.
"""

import itertools
import json

import cbor2
import msgspec

from relay.dialects.mqtt import codec as mqtt
from relay.dialects.wamp.uris import entry_id_of
from relay.test.support.fixtures.listener import request_head
from relay.test.support.neighbours.holdings import LONG_MS
from relay.wire import kinds, websocket

LAST_ID = 987_654_321
"""The ID of the request that follows a burst. Its answer shows that the node has handled the burst."""
MESSAGE_BYTES = 16_200
"""Nearly the most that a user's frame may have."""
BURST_BYTES = 1_000_000
"""Nearly the most that a WebSocket message may have."""
WILL = "w" * 8000
BYTES_IN_JSON = "\0"
NESTED = json.loads("[" * 50 + "]" * 50)
NESTED_TAGS = cbor2.loads(b"\xc6" * 50 + b"\0")


def as_json(value):
    return json.dumps(value, separators=(",", ":")).encode()


class Protocol:
    """A protocol on WebSocket if it has a ``subprotocol``, and otherwise on TCP."""

    path = "/ws"
    subprotocol = None
    opcode = websocket.TEXT
    separator = None
    """What joins several messages in one WebSocket message, if the protocol allows that."""
    joined_max = 4000
    joined_bytes_max = MESSAGE_BYTES
    last_answer = b"%d" % LAST_ID

    def __init__(self):
        self.ids = itertools.count(1)

    def port_of(self, node):
        return node.stream if self.subprotocol is None else node.web

    def opening(self):
        return b"" if self.subprotocol is None else request_head(self.path, self.subprotocol)

    def encode(self, messages):
        if self.subprotocol is None:
            return b"".join(map(self.on_tcp, messages))
        if self.separator is not None and messages:
            count = max(1, min(self.joined_max, self.joined_bytes_max // (1 + max(map(len, messages)))))
            messages = [self.separator.join(messages[at : at + count]) for at in range(0, len(messages), count)]
        return b"".join(websocket.client_frame(self.opcode, message, bytes(4)) for message in messages)

    def on_tcp(self, message):
        return message

    def subscribe_to_pattern(self, pattern):
        return self.subscribe(pattern, "")

    def call(self, procedure, text):
        return []

    def add_wills(self, channel):
        return []

    def read_history(self, channel):
        return []

    def most_requests_in_a_frame(self):
        return []

    def most_values_in_a_frame(self):
        """Return values to publish, each of which fills a frame. Bytes make WAMP look at each item in Python."""
        return [[BYTES_IN_JSON, *[item] * (MESSAGE_BYTES // (1 + len(as_json(item))))] for item in ([], NESTED, 0)]

    def unfinished_frame(self):
        """Return bytes, and not a list of messages. A WebSocket message is buffered whole before its size matters."""
        text = "m" * (MESSAGE_BYTES if self.subprotocol is None else BURST_BYTES)
        return self.encode(self.publish("room.a", text))[:-2]


class Relay(Protocol):
    def on_tcp(self, message):
        return message + b"\n"

    def _request(self, kind, name, body, **fields):
        return [as_json({"kind": kind, "name": name, "body": body, "seq": next(self.ids), **fields})]

    def log_in(self, token, will_channel):
        """Yield the steps of a login, each with a part of its answer."""
        yield [as_json({"kind": "hello", "body": {"token": token}})], b"welcome"

    def last_request(self):
        return [as_json({"kind": "subscribe", "name": "denied", "seq": LAST_ID})]

    def subscribe(self, channel, info):
        return self._request("subscribe", channel, {"presence": True, "info": info} if info else {})

    def publish(self, channel, text):
        return [as_json({"kind": "publish", "name": channel, "body": text})]

    def call(self, procedure, text):
        return self._request("pull", procedure, text, deadline_ms=LONG_MS)

    def add_wills(self, channel):
        return self._request("will", channel, WILL)


class RelayOnWebSocket(Relay):
    subprotocol = kinds.SUBPROTOCOL_JSON


class Wamp(Protocol):
    HELLO, AUTHENTICATE, PUBLISH, SUBSCRIBE, UNSUBSCRIBE, CALL = 1, 5, 16, 32, 34, 48
    serialize = staticmethod(as_json)

    def opening(self):
        return super().opening() or b"\x7f\xf1\0\0"

    def on_tcp(self, message):
        return len(message).to_bytes(4) + message

    def log_in(self, token, will_channel):
        details = {"roles": {"subscriber": {}, "caller": {}}, "authmethods": ["ticket"], "authid": "eve"}
        yield [self.serialize([self.HELLO, "default", details])], b"ticket"
        yield [self.serialize([self.AUTHENTICATE, token, {}])], b"broker"

    def last_request(self):
        return [self.serialize([self.SUBSCRIBE, LAST_ID, {}, "denied"])]

    def subscribe(self, channel, info):
        return [self.serialize([self.SUBSCRIBE, next(self.ids), {}, channel])]

    def subscribe_to_pattern(self, pattern):
        return [self.serialize([self.SUBSCRIBE, next(self.ids), {"match": "wildcard"}, pattern.replace("*", "")])]

    def publish(self, channel, text):
        return [self.serialize([self.PUBLISH, next(self.ids), {}, channel, [text]])]

    def call(self, procedure, *args):
        return [self.serialize([self.CALL, next(self.ids), {"timeout": LONG_MS}, procedure, args])]

    def read_history(self, channel):
        subscription = entry_id_of(channel)
        read = ["wamp.subscription.get_events", [subscription, 1000], {"reverse": True}]
        reads = [self.serialize([self.CALL, next(self.ids), {}, *read]) for _ in range(3)]
        return [*self.subscribe(channel, ""), *reads, self.serialize([self.UNSUBSCRIBE, next(self.ids), subscription])]

    def add_wills(self, channel):
        return [self.call("wamp.session.add_testament", channel, ["w" * 1500], {})[0] for _ in range(101)]


class WampOnWebSocket(Wamp):
    subprotocol = "wamp.2.json"


class WampInMessagePack(Wamp):
    subprotocol = "wamp.2.msgpack"
    opcode = websocket.BINARY
    last_answer = LAST_ID.to_bytes(4)
    serialize = staticmethod(msgspec.msgpack.encode)
    costly_items = ([], NESTED, b"", {None: 0}, {(): 0})

    def most_values_in_a_frame(self):
        # These make the node convert each value in Python, and keep the original too.
        unusual = [b"", 2.0**32, {1: 1}]
        return [[*unusual, *[item] * (MESSAGE_BYTES // len(self.serialize(item)))] for item in self.costly_items]


class WampInCbor(WampInMessagePack):
    subprotocol = "wamp.2.cbor"
    serialize = staticmethod(cbor2.dumps)
    costly_items = (*WampInMessagePack.costly_items, cbor2.CBORTag(0, 1), cbor2.CBORTag(1, 1), NESTED_TAGS)


class Mqtt(Protocol):
    """MQTT 3.1.1, with a stored session."""

    CONNECT, PUBLISH, SUBSCRIBE, UNSUBSCRIBE = 0x10, 0x30, 0x82, 0xA2
    WITH_LOGIN_AND_WILL = b"\xc4"
    QOS_1 = b"\x01"
    PING = b"\xc0\0"
    last_answer = b"\xb0\x02\xff\xfe"

    def _text(self, text):
        return len(text).to_bytes(2) + text.encode()

    def _topic(self, name):
        return self._text(name.replace(".", "/").replace("*", "+"))

    def _packet_id(self):
        return (1 + next(self.ids) % 60_000).to_bytes(2)

    def log_in(self, token, will_channel):
        head = self._text("MQTT") + b"\x04" + self.WITH_LOGIN_AND_WILL + bytes(2)
        client_id = self._text(f"{type(self).__name__}{next(self.ids)}")
        will = self._topic(will_channel) + self._text(WILL)
        yield [mqtt.packet(self.CONNECT, head, client_id, will, self._text("eve"), self._text(token))], b"\x20\x02\0\0"

    def last_request(self):
        return [mqtt.packet(self.UNSUBSCRIBE, b"\xff\xfe", self._topic("none"))]

    def subscribe(self, channel, info):
        return [mqtt.packet(self.SUBSCRIBE, self._packet_id(), self._topic(channel), self.QOS_1)]

    def publish(self, channel, text):
        return [mqtt.packet(self.PUBLISH, self._topic(channel), text.encode())]

    def most_values_in_a_frame(self):
        return [as_json(value).decode() for value in super().most_values_in_a_frame()]

    def most_requests_in_a_frame(self):
        subscription = self._topic("a") + self.QOS_1
        counts = (1000, MESSAGE_BYTES // len(subscription))
        subscribes = [mqtt.packet(self.SUBSCRIBE, self._packet_id(), subscription * count) for count in counts]
        return [self.PING * (BURST_BYTES // 2), *subscribes]


class MqttOnWebSocket(Mqtt):
    subprotocol = "mqtt"
    opcode = websocket.BINARY
    separator = b""
    joined_bytes_max = BURST_BYTES


class Centrifuge(Protocol):
    path = "/connection/websocket"
    subprotocol = ""
    separator = b"\n"

    def _command(self, **command):
        return [as_json({"id": next(self.ids), **command})]

    def log_in(self, token, will_channel):
        yield self._command(connect={"token": token}), b'"client"'

    def last_request(self):
        return self._command(id=LAST_ID, subscribe={"channel": "denied"})

    def subscribe(self, channel, info):
        return self._command(subscribe={"channel": channel.replace(".", ":"), "join_leave": True})

    def subscribe_to_pattern(self, pattern):
        return []

    def publish(self, channel, text):
        return self._command(publish={"channel": channel.replace(".", ":"), "data": text})

    def call(self, procedure, text):
        return self._command(rpc={"method": procedure.replace(".", ":"), "data": text})

    def most_requests_in_a_frame(self):
        return [self.subscribe("a", "")[0] for _ in range(self.joined_max)]


class EventStream(Protocol):
    """Server-sent events. The request names all subscriptions, and the client cannot send anything later."""

    CHANNELS_MAX = 50
    last_answer = b""

    def port_of(self, node):
        return node.web

    def log_in(self, token, will_channel):
        channels = [f"room.{next(self.ids)}".ljust(250, "n") for _ in range(self.CHANNELS_MAX - 1)]
        query = "&".join(f"channel={channel}" for channel in (*channels, will_channel))
        yield (
            [f"GET /events?{query} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n".encode()],
            b" 200 ",
        )

    def last_request(self):
        return []

    def subscribe(self, channel, info):
        return []

    def publish(self, channel, text):
        return []


PROTOCOLS = (
    Relay,
    RelayOnWebSocket,
    Wamp,
    WampOnWebSocket,
    WampInMessagePack,
    WampInCbor,
    Mqtt,
    MqttOnWebSocket,
    Centrifuge,
    EventStream,
)
