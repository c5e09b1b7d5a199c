"""Checks that paho-mqtt interoperates with relay's client. Prints each check that passes, then "ok".

    python -m relay.test.interop.peers.mqtt_paho NATIVE_URL TICKET tcp:PORT|ws:PORT|tls:PORT ...

Every check runs with MQTT 3.1.1 and 5 over TCP, and with MQTT 5 over WebSocket. Only the first runs over TLS.
"""

from __future__ import annotations

import asyncio
import queue
import ssl
import sys
import threading
from collections.abc import Callable
from typing import Any, Final

from paho.mqtt.client import Client, MQTTMessage, MQTTv5, MQTTv311
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

from relay.client.aio import connect

TIMEOUT_S: Final = 20
QUIET_S: Final = 0.1
"""How long to wait for an unexpected extra message."""
BURST: Final = 1000

native_url, ticket, *addresses = sys.argv[1:]


class Paho:
    """A connected client, which queues its messages in ``inbox``."""

    def __init__(self, name: str, address: str, version: int, clean: bool = True, **more: Any) -> None:
        transport, _, port = address.partition(":")
        self.version = version
        self.inbox: queue.Queue[MQTTMessage] = queue.Queue()
        self.connected = threading.Event()
        self.subscribed = threading.Event()
        self.codes: list[Any] = []
        self.session_present = False
        old = {} if version == MQTTv5 else {"clean_session": clean}
        self.client = client = Client(
            CallbackAPIVersion.VERSION2,
            name,
            transport="websockets" if transport == "ws" else "tcp",
            protocol=MQTTProtocolVersion(version),
            **old,
        )
        if transport == "ws":
            client.ws_set_options(path="/mqtt")
        if transport == "tls":
            client.tls_set(cert_reqs=ssl.CERT_NONE)
        if "user" in more:
            client.username_pw_set(more["user"], more["password"])
        if "will" in more:
            client.will_set(*more["will"])
        client.on_connect = self._connected
        client.on_message = lambda client, data, message: self.inbox.put(message)
        client.on_subscribe = self._subscribed
        new: dict[str, Any] = {}
        if version == MQTTv5:
            new = {"clean_start": clean, "properties": properties(PacketTypes.CONNECT, SessionExpiryInterval=60)}
        client.connect("127.0.0.1", int(port), **new)
        client.loop_start()
        assert self.connected.wait(TIMEOUT_S), "no CONNACK"

    def _connected(self, client: Client, data: object, flags: Any, code: Any, properties: object) -> None:
        assert not code.is_failure, code
        self.session_present = flags.session_present
        self.connected.set()

    def _subscribed(self, client: Client, data: object, id_: int, codes: list[Any], properties: object) -> None:
        self.codes = codes
        self.subscribed.set()

    def subscribe(self, filter_: str, qos: int = 0, **options: Any) -> None:
        """Wait for SUBACK."""
        self.subscribed.clear()
        if self.version == MQTTv5:
            self.client.subscribe(filter_, options=SubscribeOptions(qos, **options))
        else:
            self.client.subscribe(filter_, qos)
        assert self.subscribed.wait(TIMEOUT_S), "no SUBACK"

    def publish(self, topic: str, payload: bytes, qos: int = 0, retain: bool = False, **more: Any) -> None:
        """Publish, and wait for the acknowledgement. ``more`` holds MQTT 5 properties."""
        publish_properties = properties(PacketTypes.PUBLISH, **more) if more else None
        self.client.publish(topic, payload, qos, retain, publish_properties).wait_for_publish(TIMEOUT_S)

    def receive(self, count: int) -> list[MQTTMessage]:
        """Return ``count`` messages, and check that no more arrive."""
        messages = [self.inbox.get(timeout=TIMEOUT_S) for _ in range(count)]
        try:
            more = self.inbox.get(timeout=QUIET_S)
        except queue.Empty:
            return messages
        raise AssertionError(f"one too many: {more.topic} {more.payload!r}")

    def close(self) -> None:
        self.client.disconnect()
        self.client.loop_stop()

    def break_connection(self) -> None:
        self.client.loop_stop()
        sock = self.client.socket()
        assert sock is not None
        sock.close()


def properties(kind: int, **values: Any) -> Properties:
    result = Properties(kind)
    for name, value in values.items():
        setattr(result, name, value)
    return result


def each_qos(address: str, version: int) -> None:
    """Three messages with each QoS, by wildcard."""
    one = Paho("one", address, version)
    two = Paho("two", address, version)
    for qos in (0, 1, 2):
        one.subscribe(f"paho/{qos}/#", qos)
        for number in range(3):
            two.publish(f"paho/{qos}/x", b"%d" % number, qos)
        messages = one.receive(3)
        assert [(message.payload, message.qos) for message in messages] == [(b"0", qos), (b"1", qos), (b"2", qos)], (
            messages
        )
    one.close()
    two.close()


def burst(address: str, version: int) -> None:
    """No message of a burst is lost or duplicated."""
    one = Paho("one", address, version)
    two = Paho("two", address, version)
    one.subscribe("paho/burst", 2)
    for number in range(BURST):
        two.client.publish("paho/burst", b"%d" % number, 1 + number % 2)
    numbers = [int(message.payload) for message in one.receive(BURST)]
    assert sorted(numbers) == list(range(BURST))
    assert [number for number in numbers if number % 2] == list(range(1, BURST, 2))
    one.close()
    two.close()


def native(address: str, version: int) -> None:
    """An MQTT client and relay's client share a channel."""

    async def run() -> None:
        async with await connect(native_url, user="py") as client, client.subscribe("paho.native.*") as events:
            mqtt = await asyncio.to_thread(Paho, "one", address, version)
            await asyncio.to_thread(mqtt.subscribe, "paho/native/+", 1)
            await asyncio.to_thread(mqtt.publish, "paho/native/a.b", b'{"t": 21}', 1)
            event = await asyncio.wait_for(anext(events), TIMEOUT_S)
            assert (event.name, event.value) == ("paho.native.a%2Eb", {"t": 21}), event
            await client.publish("paho.native.x", {"on": True})
            _, message = await asyncio.to_thread(mqtt.receive, 2)
            assert (message.topic, message.payload, message.qos) == ("paho/native/x", b'{"on":true}', 1), (
                message.payload
            )
            await asyncio.to_thread(mqtt.close)

    asyncio.run(run())


def session(address: str, version: int) -> None:
    """Messages wait for a client that is offline."""
    one = Paho("lasting", address, version, clean=True)
    one.close()
    one = Paho("lasting", address, version, clean=False)
    one.subscribe("paho/later", 1)
    one.break_connection()
    two = Paho("two", address, version)
    two.publish("paho/later", b"1", 1)
    two.publish("paho/later", b"2", 2)
    one = Paho("lasting", address, version, clean=False)
    assert one.session_present
    assert [message.payload for message in one.receive(2)] == [b"1", b"2"]
    one.close()
    two.close()


def retained(address: str, version: int) -> None:
    """A new subscriber gets the retained message, and an empty message clears it."""
    one = Paho("one", address, version)
    two = Paho("two", address, version)
    two.publish("paho/last/x", b"1", 1, retain=True)
    two.publish("paho/last/x", b"2", 1, retain=True)
    one.subscribe("paho/last/#", 1)
    assert [(message.payload, message.retain) for message in one.receive(1)] == [(b"2", True)]
    two.publish("paho/last/x", b"", 1, retain=True)
    assert [(message.payload, message.retain) for message in one.receive(1)] == [(b"", False)]
    two.subscribe("paho/last/x", 1)
    two.receive(0)
    one.close()
    two.close()


def shared(address: str, version: int) -> None:
    """Two members of a shared subscription split the messages."""
    workers = [Paho("one", address, version), Paho("two", address, version)]
    three = Paho("three", address, version)
    for client in workers:
        client.subscribe("$share/paho/paho/jobs/#", 1)
    for number in range(6):
        three.publish("paho/jobs/x", b"%d" % number, 1)
    payloads = sorted(message.payload for worker in workers for message in worker.receive(3))
    assert payloads == [b"%d" % number for number in range(6)], payloads
    for client in (*workers, three):
        client.close()


def will(address: str, version: int) -> None:
    """The will is published when the connection breaks."""
    two = Paho("two", address, version)
    two.subscribe("paho/gone", 1)
    one = Paho("one", address, version, will=("paho/gone", b"bye", 1))
    one.break_connection()
    assert [message.payload for message in two.receive(1)] == [b"bye"]
    two.close()


def login(address: str, version: int) -> None:
    """A token works as the password."""
    Paho("one", address, version, user="whoever", password=ticket).close()


def request_and_response(address: str, version: int) -> None:
    """Properties of MQTT 5 arrive as they were sent."""
    if version != MQTTv5:
        return
    one = Paho("one", address, version)
    two = Paho("two", address, version)
    one.subscribe("paho/ask")
    two.publish(
        "paho/ask",
        b"?",
        1,
        ResponseTopic="paho/answer",
        CorrelationData=b"\x00\x01",
        UserProperty=("a", "b"),
        ContentType="text/plain",
        MessageExpiryInterval=30,
    )
    (message,) = one.receive(1)
    received = message.properties
    assert received is not None
    assert (received.ResponseTopic, received.CorrelationData) == ("paho/answer", b"\x00\x01")  # type: ignore[attr-defined]  # dynamic
    assert (received.UserProperty, received.ContentType) == ([("a", "b")], "text/plain")  # type: ignore[attr-defined]  # dynamic
    one.close()
    two.close()


BEHAVIOURS: Final[tuple[Callable[[str, int], None], ...]] = (
    each_qos,
    burst,
    native,
    session,
    retained,
    shared,
    will,
    login,
    request_and_response,
)


def main() -> None:
    for address in addresses:
        for version in (MQTTv5,) if address.startswith("ws") else (MQTTv311, MQTTv5):
            for behaviour in BEHAVIOURS[:1] if address.startswith("tls") else BEHAVIOURS:
                behaviour(address, version)
                print(f"right: {behaviour.__name__} {version} {address}", flush=True)
    print("ok")


if __name__ == "__main__":
    main()
