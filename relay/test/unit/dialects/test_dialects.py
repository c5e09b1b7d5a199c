"""Tests that a new dialect (client protocol) needs only an entry in the dialect table, using this toy protocol:

hello CLIENT USER          ◀ hello new | hello known       the client's session, by its id
resume SESSION SECRET      ◀ hello new | hello known       the same, by its secret
publish N TOPIC TEXT       ◀ ok N | no N ERROR
subscribe N TOPIC          ◀ ok N                          + is one level, # all that follow
ack NUMBER                 ◀ event NUMBER TOPIC TEXT       sent again after a reconnect until acknowledged
offer N TOPIC              ◀ ok N
answer N TEXT              ◀ asked N TOPIC TEXT
call N TOPIC TEXT          ◀ result N TEXT | no N ERROR
proof TEXT                 ◀ prove TEXT                    where an authenticator wants more than the hello
will SECONDS TOPIC TEXT    published when the client is lost; not after bye
bye
"""

from __future__ import annotations

import math

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Timing
from relay.config.auth import EVERYTHING
from relay.config.loader.load import read as read_config
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.dialects import registry
from relay.errors import ConfigError, Unauthenticated
from relay.interfaces import IPeer
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.kcp import Client as KcpClient
from relay.test.support.fixtures.kcp import KcpHarness
from relay.test.support.fixtures.listener import MASK, ListenerHarness, request_head
from relay.test.support.fixtures.toy_dialect import Toy
from relay.wire import kinds
from relay.wire.handshake import Hello
from relay.wire.websocket import TEXT, client_frame

ROW = registry.DialectSpec(
    name="toy",
    protocol="toy",
    first=(b"hello ", b"resume "),
    stream=Toy,
    path="/toy",
    subprotocols=("toy.1",),
    text=True,
    messages=Toy,
)


class ToyTests(SynchronousTestCase):
    def setUp(self) -> None:
        registry.SPECS_BY_NAME[ROW.name] = ROW
        self.addCleanup(registry.SPECS_BY_NAME.pop, ROW.name)
        self.core = Core(Config(timing=Timing(resume_window_s=30)))
        self.door = ListenerHarness("toy", "websocket")
        self.door.listener_context.gate = self.core.gate

    def client(self, name: str = "phone", user: str = "ann") -> WireTransport:
        transport = self.door.connect()
        transport.feed(f"hello {name} {user}\n".encode())
        return transport

    def websocket(self) -> WireTransport:
        transport = self.door.connect()
        transport.feed(request_head("/toy", "") + client_frame(TEXT, b"hello tab bob\n", MASK))
        return transport

    def receive_lines(self, transport: WireTransport) -> list[str]:
        self.door.turn()
        return transport.take().decode().splitlines()

    def exchange(self, transport: WireTransport, *lines: str) -> list[str]:
        transport.feed("".join(f"{line}\n" for line in lines).encode())
        return self.receive_lines(transport)

    def test_publish_and_subscribe(self) -> None:
        ann = self.client()
        bob = self.client("pad", "bob")
        native = self.core.connect("eve")
        native.send(kinds.SUBSCRIBE, "news.**")
        native.receive()

        self.assertEqual(self.exchange(ann, "subscribe 1 news/+"), ["hello new", "ok 1"])
        answers = self.exchange(bob, "publish 7 news/a.b hi there", "publish 8 $x hi")
        self.assertEqual(answers, ["hello new", "ok 7", "ok 8"])
        self.assertEqual(self.receive_lines(ann), ["event 1 news/a.b hi there"])
        (event,) = native.receive(kinds.EVENT)
        self.assertEqual((event.name, event.body, event.get(kinds.FROM_USER)), ("news.a%2Eb", b"hi there", "bob"))

        native.send(kinds.PUBLISH, "news.c/d", b"from afar")
        self.assertEqual(self.receive_lines(ann), ["event 2 news/c%2Fd from afar"])

        self.assertEqual(self.exchange(bob, "publish 9 " + "n" * 300), ["no 9 13"])
        bob.feed(b"nonsense\n")
        self.assertEqual(bob.ended, "half")
        self.assertEqual(self.exchange(ann, "subscribe 2 #"), ["ok 2"])

    def test_unacknowledged_events_are_resent(self) -> None:
        ann = self.client()
        bob = self.client("pad", "bob")
        for client in (ann, bob):
            self.exchange(client, "subscribe 1 news/#")
        publisher = self.core.connect("eve")
        for text in (b"one", b"two", b"three"):
            publisher.send(kinds.PUBLISH, "news.x", text)
        self.assertEqual(self.receive_lines(bob)[-1], "event 3 news/x three")
        self.assertEqual(self.exchange(ann, "ack 1", "ack 3")[0], "event 1 news/x one")

        session = next(iter(self.core.hub.realms["default"].users["ann"]))
        ann.lose()
        publisher.send(kinds.PUBLISH, "news.x", b"four")
        ann = self.client()
        self.assertEqual(self.receive_lines(ann), ["hello known", "event 2 news/x two", "event 4 news/x four"])
        self.assertEqual(self.exchange(ann, "ack 2", "ack 4"), [])

        # Another connection of the same client takes over, even if the first is still open.
        again = self.client()
        self.assertEqual(self.receive_lines(again), ["hello known"])
        self.assertEqual((ann.ended, session.peer is not None, list(session.unacked or ())), ("half", True, []))

        again.lose()
        self.core.pass_time(31)
        self.assertEqual(self.receive_lines(self.client()), ["hello new"])

    def test_client_id_is_unique_among_anonymous_clients(self) -> None:
        """A native client with the same device name is not affected."""
        first = self.client(user="")
        native = FakeClient(self.core)
        native.hello(device="phone")
        self.exchange(first, "subscribe 1 x")
        self.assertEqual(self.receive_lines(self.client(user="")), ["hello known"])
        self.assertEqual((first.ended, native.peer.closed), ("half", None))
        self.assertEqual(len(self.core.hub.sessions), 2)

    def test_unacknowledged_events_are_limited(self) -> None:
        """Further events wait. If too many wait, the connection closes but the session survives."""
        ann = self.client()
        publisher = self.core.connect("eve")
        self.exchange(ann, "subscribe 1 x")

        def publish(*texts: str) -> list[str]:
            for text in texts:
                publisher.send(kinds.PUBLISH, "x", text.encode())
            return self.receive_lines(ann)

        self.assertEqual(publish(*"abcd"), ["event 1 x a", "event 2 x b", "event 3 x c"])
        self.assertEqual(self.exchange(ann, "ack 2", "ack 3"), ["event 4 x d"])
        self.assertEqual(publish(*"efghij"), ["event 5 x e"])
        self.assertEqual(ann.ended, "")

        publish("k")
        self.core.pass_time(0.1)
        self.assertEqual(ann.ended, "half")

        ann.lose()
        ann = self.client()
        self.assertEqual(self.receive_lines(ann), ["hello known", "event 1 x a", "event 4 x d", "event 5 x e"])
        lines = []
        for number in (1, 4, 5, 6, 7, 8):
            lines += self.exchange(ann, f"ack {number}")
        self.assertEqual([line[-1] for line in lines], list("fghijk"))

    def test_session_resumes_by_secret(self) -> None:
        """A session can be resumed only with the protocol that created it."""
        native = FakeClient(self.core)
        theirs = native.hello(user="eve", features=["resume"])
        native.disconnect()
        ann = self.client()
        self.exchange(ann, "subscribe 1 news/#")
        (session,) = self.core.hub.realms["default"].users["ann"]
        assert session.peer is not None and isinstance(session.peer.machine, Toy)
        own = session.peer.machine.welcome
        ann.lose()
        self.core.connect("bob").send(kinds.PUBLISH, "news.x", b"one")

        resume = {"session": own.session, "secret": own.secret, "received": 0}
        self.assertFalse(FakeClient(self.core).hello(resume=resume).resumed)
        for welcome, expected in ((theirs, ["hello new"]), (own, ["hello known", "event 1 news/x one"])):
            transport = self.door.connect()
            self.assertEqual(self.exchange(transport, f"resume {welcome.session} {welcome.secret}"), expected)
        self.assertEqual(session.peer.key, "proved")

    def test_authenticator_can_challenge_client(self) -> None:

        async def identify(hello: Hello, peer: IPeer) -> Identity:
            if await peer.challenge("1+2") != "3":
                raise Unauthenticated("wrong")
            return Identity(hello.user, "default", permissions_for(EVERYTHING, hello.user), "test")

        self.core.identify = identify
        ann = self.client()
        self.assertEqual(self.receive_lines(ann), ["prove 1+2"])
        self.assertEqual(self.exchange(ann, "proof 3", "subscribe 1 x"), ["hello new", "ok 1"])
        self.exchange(ann, "proof 3")

        eve = self.client("pad", "eve")
        self.exchange(eve, "proof 4")
        self.assertEqual((ann.ended, eve.ended), ("half", "half"))

        # The handshake timeout disconnects a client that never responds.
        bob = self.client("tab", "bob")
        self.core.pass_time(11)
        self.assertEqual(bob.ended, "half")
        self.assertEqual(self.core.hub.sessions, {})

    def test_will_is_published_only_when_client_is_lost(self) -> None:
        native = self.core.connect("eve")
        native.send(kinds.SUBSCRIBE, "gone")

        def wills(delay: float, *then: str) -> list[bytes]:
            native.receive()
            transport = self.client()
            self.exchange(transport, f"will {delay} gone ann is", *then)
            if then:
                self.assertEqual(transport.ended, "half")
            transport.lose()
            return [event.body for event in native.receive(kinds.EVENT)]

        self.assertEqual(wills(0), [b"ann is"])
        self.assertEqual(wills(0, "bye"), [])

        self.assertEqual(wills(5), [])
        self.core.pass_time(6)
        self.assertEqual(len(native.receive(kinds.EVENT)), 1)

        self.assertEqual(wills(5), [])
        back = self.client()  # in time
        self.core.pass_time(6)
        self.assertEqual(native.receive(kinds.EVENT), [])
        back.lose()

        self.assertEqual(wills(math.inf), [])
        self.core.pass_time(31)  # the end of the session
        self.assertEqual(len(native.receive(kinds.EVENT)), 1)

        # Another connection of the same client takes the place of the first.
        self.exchange(self.client(), "will 0 gone ann was here")
        self.client()
        self.assertEqual([event.body for event in native.receive(kinds.EVENT)], [b"ann was here"])

        # Closed by the server.
        self.exchange(self.client(), "will 0 gone ann was kicked")
        (session,) = self.core.hub.realms["default"].users["ann"]
        self.core.sessions.close(session, kinds.KICKED)
        self.assertEqual([event.body for event in native.receive(kinds.EVENT)], [b"ann was kicked"])
        self.assertEqual(len(self.core.sessions.wills), 0)

    def test_calls_work_across_protocols(self) -> None:
        ann = self.client()
        bob = self.client("pad", "bob")
        self.assertEqual(self.exchange(ann, "offer 1 math/add"), ["hello new", "ok 1"])
        self.assertEqual(self.exchange(bob, "call 5 math/add 1 2", "call 6 math/sub 1 2"), ["hello new", "no 6 31"])
        self.assertEqual(self.receive_lines(ann), ["asked 1 math/add 1 2"])
        self.assertEqual(self.exchange(ann, "answer 1 3"), [])
        self.assertEqual(self.receive_lines(bob), ["result 5 3"])

        native = self.core.connect("eve")
        seq = native.send(kinds.PULL, "math.add", b"2 2")
        self.assertEqual(self.exchange(ann, "answer 2 4"), ["asked 2 math/add 2 2"])
        self.assertEqual(native.reply_to(seq).body, b"4")

    def test_dialect_works_over_websocket(self) -> None:
        for path, subprotocol in (("/ws", "toy.1"), ("/toy", ""), ("/toy", "toy.1")):
            transport = self.door.connect()
            transport.feed(request_head(path, subprotocol))
            response = transport.take().decode()
            self.assertTrue(response.startswith("HTTP/1.1 101 "), response)
            self.assertEqual("sec-websocket-protocol: toy.1" in response.lower(), bool(subprotocol))
            transport.feed(client_frame(TEXT, b"hello tab ann\n", MASK))
            self.door.turn()
            self.assertIn(transport.take(), (b"\x81\x0ahello new\n", b"\x81\x0chello known\n"))

        refused = self.door.connect()
        refused.feed(request_head("/ws", "toy.2"))
        self.assertIn(b"toy.1", refused.take())

    def test_dialect_works_over_kcp(self) -> None:
        world = KcpHarness()
        world.listener_context.apply_settings(
            msgspec.structs.replace(world.listener_context.listener, protocols=("toy",))
        )
        world.listener_context.gate = self.core.gate
        client = KcpClient(world)
        client.send(b"hello phone ann\nsubscribe 1 x\n")
        self.core.connect("bob").send(kinds.PUBLISH, "x", b"y" * 5000)
        world.settle()
        self.assertEqual(client.got, b"hello new\nok 1\nevent 1 x " + b"y" * 5000 + b"\n")

    def test_any_input_resets_idle_timeout(self) -> None:
        for connect in (self.client, self.websocket):
            transport = connect()
            for _ in range(5):
                self.core.pass_time(20)
                transport.feed(b"ack 9\n" if connect == self.client else client_frame(TEXT, b"ack 9\n", MASK))
            self.assertEqual(transport.ended, "")
            self.core.pass_time(80)
            self.assertNotEqual(transport.ended, "")

    def test_dialect_sets_its_own_timeouts(self) -> None:
        self.patch(Toy, "silence_s", 200.0)
        self.patch(Toy, "window_s", 500.0)
        transport = self.client()
        self.core.pass_time(190)
        self.assertEqual(transport.ended, "")
        self.core.pass_time(60)
        self.assertEqual(transport.ended, "half")

        self.core.pass_time(490)
        self.patch(Toy, "silence_s", 0.0)
        transport = self.client()
        self.assertEqual(self.receive_lines(transport), ["hello known"])
        self.core.pass_time(1000)
        self.assertEqual(transport.ended, "")

    def test_dialect_is_known_to_config_and_metrics(self) -> None:
        self.client()
        self.assertEqual([connection.peer.dialect for connection in self.core.gate.connections], ["toy"])
        self.assertIn("toy", registry.protocols())
        listener = read_config(None, {"RELAY_LISTENERS": '[{"address": "tcp:0", "protocols": ["toy"]}]'}).listeners[0]
        self.assertEqual(listener.protocols, ("toy",))
        with self.assertRaisesRegex(ConfigError, "did you mean toy"):
            read_config(None, {"RELAY_LISTENERS": '[{"address": "tcp:0", "protocols": ["toys"]}]'})
