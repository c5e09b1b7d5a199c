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

GIVE_UP_S: Final = 20
QUIET_S: Final = 0.1
"""After this long nothing more is expected."""
BURST: Final = 1000

native_url, ticket, *places = sys.argv[1:]


class Paho:
    """A connected client; ``got``: the messages that came."""

    def __init__(self, name: str, where: str, version: int, clean: bool = True, **more: Any) -> None:
        transport, _, port = where.partition(":")
        self.version = version
        self.got: queue.Queue[MQTTMessage] = queue.Queue()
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
        client.on_message = lambda client, data, message: self.got.put(message)
        client.on_subscribe = self._subscribed
        new: dict[str, Any] = {}
        if version == MQTTv5:
            new = {"clean_start": clean, "properties": properties(PacketTypes.CONNECT, SessionExpiryInterval=60)}
        client.connect("127.0.0.1", int(port), **new)
        client.loop_start()
        assert self.connected.wait(GIVE_UP_S), "no CONNACK"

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
        assert self.subscribed.wait(GIVE_UP_S), "no SUBACK"

    def publish(self, topic: str, payload: bytes, qos: int = 0, retain: bool = False, **more: Any) -> None:
        """Wait until it is acknowledged. Any: properties."""
        given = properties(PacketTypes.PUBLISH, **more) if more else None
        self.client.publish(topic, payload, qos, retain, given).wait_for_publish(GIVE_UP_S)

    def take(self, count: int) -> list[MQTTMessage]:
        """So many messages, and no more."""
        found = [self.got.get(timeout=GIVE_UP_S) for _ in range(count)]
        try:
            more = self.got.get(timeout=QUIET_S)
        except queue.Empty:
            return found
        raise AssertionError(f"one too many: {more.topic} {more.payload!r}")

    def close(self) -> None:
        """Leave."""
        self.client.disconnect()
        self.client.loop_stop()

    def lose(self) -> None:
        """The connection breaks."""
        self.client.loop_stop()
        sock = self.client.socket()
        assert sock is not None
        sock.close()


def properties(kind: int, **values: Any) -> Properties:
    """Of MQTT 5."""
    found = Properties(kind)
    for name, value in values.items():
        setattr(found, name, value)
    return found


def each_qos(where: str, version: int) -> None:
    """Three messages with each QoS, by wildcard."""
    one, two = Paho("one", where, version), Paho("two", where, version)
    for qos in (0, 1, 2):
        one.subscribe(f"paho/{qos}/#", qos)
        for number in range(3):
            two.publish(f"paho/{qos}/x", b"%d" % number, qos)
        found = one.take(3)
        assert [(each.payload, each.qos) for each in found] == [(b"0", qos), (b"1", qos), (b"2", qos)], found
    one.close()
    two.close()


def burst(where: str, version: int) -> None:
    """Many at once, of which none is lost and none comes twice."""
    one, two = Paho("one", where, version), Paho("two", where, version)
    one.subscribe("paho/burst", 2)
    for number in range(BURST):
        two.client.publish("paho/burst", b"%d" % number, 1 + number % 2)
    found = [int(each.payload) for each in one.take(BURST)]
    assert sorted(found) == list(range(BURST))
    assert [each for each in found if each % 2] == list(range(1, BURST, 2))
    one.close()
    two.close()


def native(where: str, version: int) -> None:
    """relay's client in the same channel."""

    async def run() -> None:
        async with await connect(native_url, user="py") as client, client.subscribe("paho.native.*") as events:
            mqtt = await asyncio.to_thread(Paho, "one", where, version)
            await asyncio.to_thread(mqtt.subscribe, "paho/native/+", 1)
            await asyncio.to_thread(mqtt.publish, "paho/native/a.b", b'{"t": 21}', 1)
            event = await asyncio.wait_for(anext(events), GIVE_UP_S)
            assert (event.name, event.value) == ("paho.native.a%2Eb", {"t": 21}), event
            await client.publish("paho.native.x", {"on": True})
            _, got = await asyncio.to_thread(mqtt.take, 2)
            assert (got.topic, got.payload, got.qos) == ("paho/native/x", b'{"on":true}', 1), got.payload
            await asyncio.to_thread(mqtt.close)

    asyncio.run(run())


def session(where: str, version: int) -> None:
    """What comes while a client is away waits for it."""
    one = Paho("lasting", where, version, clean=True)
    one.close()
    one = Paho("lasting", where, version, clean=False)
    one.subscribe("paho/later", 1)
    one.lose()
    two = Paho("two", where, version)
    two.publish("paho/later", b"1", 1)
    two.publish("paho/later", b"2", 2)
    one = Paho("lasting", where, version, clean=False)
    assert one.session_present
    assert [each.payload for each in one.take(2)] == [b"1", b"2"]
    one.close()
    two.close()


def retained(where: str, version: int) -> None:
    """The last value comes with the subscription, by wildcard, and is taken away by an empty one."""
    one, two = Paho("one", where, version), Paho("two", where, version)
    two.publish("paho/last/x", b"1", 1, retain=True)
    two.publish("paho/last/x", b"2", 1, retain=True)
    one.subscribe("paho/last/#", 1)
    assert [(each.payload, each.retain) for each in one.take(1)] == [(b"2", True)]
    two.publish("paho/last/x", b"", 1, retain=True)
    assert [(each.payload, each.retain) for each in one.take(1)] == [(b"", False)]
    two.subscribe("paho/last/x", 1)
    two.take(0)
    one.close()
    two.close()


def shared(where: str, version: int) -> None:
    """Two workers of one group."""
    workers = [Paho("one", where, version), Paho("two", where, version)]
    three = Paho("three", where, version)
    for each in workers:
        each.subscribe("$share/paho/paho/jobs/#", 1)
    for number in range(6):
        three.publish("paho/jobs/x", b"%d" % number, 1)
    found = sorted(each.payload for worker in workers for each in worker.take(3))
    assert found == [b"%d" % number for number in range(6)], found
    for each in (*workers, three):
        each.close()


def will(where: str, version: int) -> None:
    """Published for who is lost."""
    two = Paho("two", where, version)
    two.subscribe("paho/gone", 1)
    one = Paho("one", where, version, will=("paho/gone", b"bye", 1))
    one.lose()
    assert [each.payload for each in two.take(1)] == [b"bye"]
    two.close()


def login(where: str, version: int) -> None:
    """With a token as password."""
    Paho("one", where, version, user="whoever", password=ticket).close()


def request_and_response(where: str, version: int) -> None:
    """Properties of MQTT 5 arrive as they were sent."""
    if version != MQTTv5:
        return
    one, two = Paho("one", where, version), Paho("two", where, version)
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
    (got,) = one.take(1)
    found = got.properties
    assert found is not None
    assert (found.ResponseTopic, found.CorrelationData) == ("paho/answer", b"\x00\x01")  # type: ignore[attr-defined]  # dynamic
    assert (found.UserProperty, found.ContentType) == ([("a", "b")], "text/plain")  # type: ignore[attr-defined]  # dynamic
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
    """All of them."""
    for where in places:
        for version in (MQTTv5,) if where.startswith("ws") else (MQTTv311, MQTTv5):
            for behaviour in BEHAVIOURS[:1] if where.startswith("tls") else BEHAVIOURS:
                behaviour(where, version)
                print(f"right: {behaviour.__name__} {version} {where}", flush=True)
    print("ok")


if __name__ == "__main__":
    main()
