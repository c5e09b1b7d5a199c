"""Tests that stale messages are dropped on resume and for slow clients, while sequence counts stay correct.

See ``docs/reference/protocol.md`` section 6.
"""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.client.protocol.effects import Send
from relay.config import ChannelRule, Config, Timing
from relay.config.history import ChannelHistory
from relay.test.support.fixtures.client import ClientHarness
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.resuming_client import ResumingClient
from relay.wire import kinds
from relay.wire.message import Message

KEPT = ChannelRule(pattern="kept", history=ChannelHistory())


class ServerToClientTests(SynchronousTestCase):
    """From the server to a client that was disconnected."""

    def setUp(self) -> None:
        self.core = Core(Config(channels=(KEPT,)))
        self.other = self.core.connect("other")
        self.device = ResumingClient(self.core, "device")
        names = ("c", "kept")
        self.device.send([Message(kinds.SUBSCRIBE, name, seq=9000 + n) for n, name in enumerate(names)], None)
        self.device.read(None)
        self.device.arrived.clear()

    def publish(self, body: bytes, name: str = "c", **more: Any) -> None:
        self.other.send(kinds.PUBLISH, name, body, seq=0, **more)

    def bodies(self) -> list[bytes]:
        self.device.read(None)
        return [message.body for message in self.device.arrived if message.kind == kinds.EVENT]

    def assert_counts_agree(self) -> None:
        """Assert that both sides have the same frame count, and that the session can be resumed again."""
        (session,) = (candidate for candidate in self.core.hub.sessions.values() if candidate.user == "device")
        self.assertEqual(self.device.received, session.sent)
        self.assertTrue(self.device.break_and_resume(True).resumed)

    def test_only_newest_of_each_key_is_resent(self) -> None:
        def while_disconnected() -> None:
            self.publish(b"first")
            for number in range(99):
                self.publish(b"%d" % number, conflation_key="a")
                if number == 50:
                    self.publish(b"between")
            self.publish(b"b", conflation_key="b")

        self.assertTrue(self.device.break_and_resume(True, while_disconnected).resumed)
        skipped = sum(message.get(kinds.SKIPPED, 0) for message in self.device.client.inbox)
        self.assertEqual((self.bodies(), skipped), ([b"first", b"between", b"98", b"b"], 98))
        self.assert_counts_agree()

    def test_expired_message_is_dropped(self) -> None:
        """An older message with the same key and a longer TTL does not take its place."""

        def while_disconnected() -> None:
            self.publish(b"old", ttl_ms=60_000, conflation_key="a")
            self.publish(b"short", ttl_ms=100, conflation_key="a")
            self.publish(b"gone", ttl_ms=100)
            self.publish(b"long", ttl_ms=60_000)
            self.core.pass_time(1)

        self.assertTrue(self.device.break_and_resume(True, while_disconnected).resumed)
        self.assertEqual(self.bodies(), [b"long"])
        self.assert_counts_agree()

    def test_a_history_promises_each(self) -> None:
        """In a channel with history, superseded publications still arrive, but expired ones do not."""

        def while_disconnected() -> None:
            for number in range(5):
                self.publish(b"%d" % number, "kept", conflation_key="a", **({"ttl_ms": 100} if number == 3 else {}))
            self.core.pass_time(1)

        self.device.break_and_resume(True, while_disconnected)
        self.assertEqual(self.bodies(), [b"0", b"1", b"2", b"4"])
        self.assert_counts_agree()

    def test_worthless_messages_need_no_memory(self) -> None:
        """Superseded messages do not count towards ``resume_bytes_max``."""
        self.core.hub.reconfigure(Config(timing=Timing(resume_bytes_max=100_000)))

        def while_disconnected() -> None:
            self.publish(b"news")
            for _ in range(1000):
                self.publish(b"x" * 2000, conflation_key="a")

        self.assertTrue(self.device.break_and_resume(True, while_disconnected).resumed)
        self.assertEqual(self.bodies(), [b"news", b"x" * 2000])
        self.assert_counts_agree()

    @given(
        st.lists(
            st.tuples(
                st.sampled_from(("publish", "break", "wait")),
                st.sampled_from((None, "a", "b")),
                st.sampled_from((None, 100, 10_000)),
                st.integers(0, 3),
                st.booleans(),
            ),
            max_size=40,
        )
    )
    @settings(max_examples=150)
    def test_counts_agree_after_random_breaks_and_pauses(self, steps: Any) -> None:
        self.setUp()
        plain: list[bytes] = []
        newest: dict[str, bytes] = {}
        for number, (action, key, ttl_ms, reach, noticed) in enumerate(steps):
            if action == "publish":
                body = b"%d" % number
                fields = {name: value for name, value in (("conflation_key", key), ("ttl_ms", ttl_ms)) if value}
                self.publish(body, **fields)
                if not fields:
                    plain.append(body)
                if key is not None:
                    newest[key] = body if ttl_ms is None else b""
            elif action == "wait":
                self.core.pass_time(0.2)
            else:
                self.device.read(reach)
                self.assertTrue(self.device.break_and_resume(noticed).resumed)

        arrived = self.bodies()
        self.assertEqual([int(payload) for payload in arrived], sorted({int(payload) for payload in arrived}))
        self.assertEqual([payload for payload in arrived if payload in plain], plain)
        for body in filter(None, newest.values()):
            self.assertIn(body, arrived)
        self.assert_counts_agree()


class ClientToServerTests(SynchronousTestCase):
    """From a client that was disconnected to the server."""

    def tell(self, bench: ClientHarness, body: bytes, flags: int = 0, ttl_ms: int = 0) -> None:
        message = Message(kinds.PUSH, "move", body, flags=flags, fields={kinds.TTL_MS: ttl_ms} if ttl_ms else None)
        bench.core.requests.tell(message, bench.now)

    def sent(self, bench: ClientHarness) -> list[bytes | int]:
        """Return the sent bodies, with a count in place of each run of skipped frames."""
        messages = [effect.message for effect in bench.effects_of(Send)]
        items = [message.get(kinds.SKIPPED) if message.kind == kinds.PONG else message.body for message in messages]
        return [item for item, message in zip(items, messages, strict=True) if message.kind != kinds.HELLO and item]

    def test_stale_unreceived_messages_are_not_resent(self) -> None:
        bench = ClientHarness().start()
        for body, flags, ttl_ms in ((b"1", kinds.LATEST, 0), (b"2", 0, 50), (b"3", 0, 0), (b"4", kinds.LATEST, 0)):
            self.tell(bench, body, flags, ttl_ms)

        bench.lose()
        bench.wait(0.06)
        bench.reconnect(resumed=True, session="s1", received=0)
        self.assertEqual(self.sent(bench), [2, b"3", b"4"])
        bench.deliver(Message(kinds.PONG, fields={kinds.RECEIVED: 4}))
        self.assertTrue(bench.core.outbound.idle)

    def test_stale_queued_messages_are_not_sent(self) -> None:
        for welcome in ({"resumed": True, "session": "s1"}, {}):
            bench = ClientHarness().start()
            bench.lose()
            for number in range(5):
                self.tell(bench, b"%d" % number, kinds.LATEST)
            self.tell(bench, b"late", ttl_ms=1)
            self.tell(bench, b"plain")
            bench.wait(0.01)
            bench.reconnect(**welcome)
            self.assertEqual(self.sent(bench), [b"4", b"plain"])

    def test_server_count_matches_client_after_resume(self) -> None:
        core = Core()
        device = ResumingClient(core, "device")
        device.send([Message(kinds.PUBLISH, "x", b"%d" % number) for number in range(4)], 1)
        device.read(None)
        device.client.disconnect()
        (session,) = core.hub.sessions.values()
        self.assertEqual(session.received, 1)

        device.unacknowledged.clear()
        device.reported = 1
        device.break_and_resume(False)
        device.client.connection.receive(Message(kinds.PONG, fields={kinds.SKIPPED: 3}))
        device.client.connection.receive(Message(kinds.PING, seq=5))
        pong = next(message for message in device.client.inbox if message.kind == kinds.PONG and message.seq == 5)
        self.assertEqual(pong.get(kinds.RECEIVED), 4)
