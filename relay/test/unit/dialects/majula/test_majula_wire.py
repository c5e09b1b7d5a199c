"""Tests for Majula's wire format: names, fragments and registration."""

from __future__ import annotations

import json
from itertools import pairwise
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.majula.protocol import frames, names
from relay.compat.majula.protocol.frames import Frame
from relay.compat.majula.protocol.neighbours import DuplicateFilter
from relay.config import Config, Limits, Listener
from relay.config.majula import Majula, MajulaForward, MajulaTarget
from relay.errors import BadName
from relay.node.checks.config import problems
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.majula import TOKEN, MajulaCase, Relay, ScriptedPeer, unframed
from relay.test.support.samples.majula_frames import HEARTBEAT
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.names import check_name

REGISTER = bytes.fromhex("020000c3") + (
    b'{"Type":5,"Data":"py1|1700000000|42|c92d8d688dd8b442e6527c622db6645e","BundleTo":null,"Entity":"","From":"py1",'
    b'"To":"","Route":"","TTL":0,"Lost":false,"VersionSeq":0,"LastSender":"","InvokeId":0}'
)
"""A register frame that Majula's own node accepts."""
TEXTS = st.lists(st.sampled_from([*"a.%*$|\né", "init", "%2E", "%24", "2E", "**"]), max_size=4).map("".join)
JSON = st.recursive(
    st.none() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXTS,
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(
            st.sampled_from(["Fun", "Params", "Result", "topics", "functions", "target_client", "n1", "cost", "seq"]),
            inner,
        )
    ),
    max_leaves=4,
)


class NameTests(SynchronousTestCase):
    """The mapping is a bijection between Majula's names and those of relay that have one."""

    def test_names_match_manual_examples(self) -> None:
        self.assertEqual(
            [names.channel_of("news.eu"), names.procedure_of("calc", "add"), names.procedure_of("init", "add")],
            ["news.eu", "calc.add", "add"],
        )
        self.assertEqual([names.topic_of("a|b"), names.service_of("init.x"), names.node_of("ann")], [None] * 3)

    @given(TEXTS, TEXTS)
    @runs(200)
    def test_majula_names_round_trip(self, one: str, other: str) -> None:
        procedure = names.procedure_of(one, other)
        channel = names.channel_of(one)
        self.assertEqual(names.service_of(procedure), (one, other))
        self.assertEqual(names.topic_of(channel), None if "|" in one else one)
        self.assertEqual((names.node_of(names.user_of(one)), names.client_of(names.push_of(one))), (one, one))
        for name in filter(None, (procedure, channel)):
            check_name(name)
            self.assertFalse(name.startswith("$"))

    @given(TEXTS)
    @runs(200)
    def test_relay_names_round_trip(self, name: str) -> None:
        service = names.service_of(name)
        topic = names.topic_of(name)
        self.assertEqual(name if service is None else names.procedure_of(*service), name)
        self.assertEqual(name if topic is None else names.channel_of(topic), name)
        if name.startswith("$") or name == "**":
            self.assertEqual((service, topic), (None, None))
        elif name and not set("%*|\n") & set(name):
            self.assertEqual(topic, name)

    def test_empty_topic_is_not_a_channel(self) -> None:
        self.assertRaises(BadName, check_name, names.channel_of(""))


class FrameTests(MajulaCase):
    def test_captured_frames_round_trip(self) -> None:
        self.assertEqual(frames.write(frames.build_registration("py1", TOKEN, 1_700_000_000, 42), 4096), REGISTER)
        self.assertEqual(frames.verify_registration(frames.read(REGISTER[4:]), TOKEN), 1_700_000_000)
        signed = frames.build_registration("node1", TOKEN, 1795215436, 2257028639889691942).data
        self.assertEqual(signed.rpartition("|")[2], "b1547afd58df35c64273bb2826706db8")

    def test_relay_reproduces_captured_handshake(self) -> None:
        relay = Relay("node1")
        node2 = ScriptedPeer(relay, "node2")
        (register,) = node2.take(frames.REGISTER)
        self.assertEqual((register.source, frames.verify_registration(register, TOKEN)), ("node1", 10**9))

        node2.send(frames.COST_REQUEST, "1795215437535121226")
        (ack,) = node2.take(frames.COST_ACK)
        self.assertEqual(
            (ack.data, ack.source, ack.last_sender, ack.to, ack.route),
            ("1795215437535121226", "node1", "node1", "node2", "node2"),
        )

        node2.send(frames.HEARTBEAT, HEARTBEAT)
        relay.second()
        expected = json.loads(HEARTBEAT)["node2"]["node1"] | {"LastUpdateTime": "2001-09-09T01:46:41Z"}
        self.assertEqual(node2.data(frames.HEARTBEAT)[-1]["node2"], {"node1": expected})

    @given(st.integers(0, 30), st.text(), st.none() | st.lists(TEXTS), st.integers(0, 2**64 - 1), st.integers(64, 300))
    @runs(50)
    def test_round_trip(self, type_: int, data: str, bundle: list[str] | None, number: int, size: int) -> None:
        frame = Frame(type_, data, bundle, version_seq=number)
        written = frames.write(frame, size)
        self.assertEqual((unframed(written), int.from_bytes(written[1:4]) + 4), ([frame], min(size, len(written))))

    def test_json_is_parsed_as_in_go(self) -> None:
        """Keys are case-insensitive, and unknown keys and empty messages are ignored."""
        self.eve.send(kinds.SUBSCRIBE, "t")
        sent = b'{"type":9,"DATA":"t|\\u003c","from":"n1","to":"relay","entity":null,"new":1}'
        self.n1.transport.feed(b"\2\0\0\0\2\0\0%c%b" % (len(sent), sent))
        self.assertEqual([event.body for event in self.eve.receive(kinds.EVENT)], [b"<"])

    def test_frames_are_independent_of_chunking(self) -> None:
        self.eve.send(kinds.SUBSCRIBE, "t")
        numbers = iter(range(10**6))

        @given(st.lists(st.integers(0, 500)))
        @runs(50)
        def send_in_chunks(places: list[int]) -> None:
            sent = (
                Frame(frames.PUBLISH, f"t|{text}", source="n1", to="relay", version_seq=next(numbers)) for text in "é2"
            )
            data = b"".join(frames.write(frame, 64) for frame in sent)
            for start, end in pairwise(sorted({0, *places, 500})):
                self.n1.transport.feed(data[start:end])
            self.assertEqual([event.body.decode() for event in self.eve.receive(kinds.EVENT)], ["é", "2"])

        send_in_chunks()

    def test_garbage_at_most_closes_link(self) -> None:
        """Corrupt framing may close the link, but invalid ``Data`` must not."""
        data = frames.write(Frame(frames.HEARTBEAT, HEARTBEAT, source="n2"), 64)

        @given(st.lists(st.tuples(st.integers(0, len(data) - 1), st.integers(0, 255)), min_size=1), st.binary())
        @runs(50)
        def send_corrupt_bytes(changes: list[tuple[int, int]], more: bytes) -> None:
            changed = bytearray(data)
            for place, byte in changes:
                changed[place] = byte
            n2 = ScriptedPeer(self.relay, "n2")
            n2.transport.feed(bytes(changed) + more)
            n2.transport.lose()

        @given(st.integers(-1, 25), JSON, TEXTS)
        @runs(200)
        def send_invalid_data(type_: int, value: Any, entity: str) -> None:
            self.n1.send(type_, value, entity=entity)
            self.assertEqual(self.n1.transport.ended, "")

        send_corrupt_bytes()
        send_invalid_data()
        self.n1.take(frames.RESPONSE)  # A generated message may happen to be a valid request.
        self.assertEqual((self.flushLoggedErrors(), self.n1.result("init", "whoami")), ([], {"id": "relay"}))

    def test_oversized_fragments_are_refused(self) -> None:
        """Fragments count together against the limit, which is lower before registration."""
        self.relay.door.listener_context.limits = Limits(frame_bytes_max=2000)
        self.eve.send(kinds.SUBSCRIBE, "t")
        n2 = ScriptedPeer(self.relay, "n2")
        for size in (2001, 9000, 2000):
            frame = Frame(frames.PUBLISH, "t|", source="n2", to="relay")
            frame.data += "x" * (size + 4 - len(frames.write(frame, 4096)))
            n2.transport.feed(frames.write(frame, 64))
        self.assertEqual([event.body.decode() for event in self.eve.receive(kinds.EVENT)], [frame.data[2:]])
        self.assert_logged("is dropped: a message of more than 2000 bytes")

        n2.transport.feed(b"\2\0\7\xd1")
        self.assertEqual(n2.transport.ended, "half")

        for sent in (b"\4\xff\xff\xff", (b"\4\0\4\0" + bytes(1024)) * 65):
            early = self.relay.door.connect()
            early.feed(sent)
            self.assertEqual(early.ended, "half")


class RegistrationTests(MajulaCase):
    def refusal(self, frame: Frame, certificate: str = "") -> str:
        """Open a link with ``frame``, and return why it was closed, or "" if it stays open."""
        transport: WireTransport = self.relay.door.connect()
        link = transport.protocol.dialect
        link.certificate = certificate
        transport.feed(frames.write(frame, 4096))
        self.assertEqual(bool(transport.ended), link.failed is not None)
        return str(link.failed or "")

    def test_each_refusal_has_its_cause(self) -> None:
        now = 10**9
        good = frames.build_registration("n2", TOKEN, now - 300, -1)
        self.assertEqual(self.refusal(good, "n2"), "")
        for frame, words in (
            (good, "was used before"),
            (frames.build_registration("n2", "other", now, 1), "majula.token"),
            (frames.build_registration("n2", TOKEN, now + 301, 1), "majula.clock_skew_s_max"),
            (frames.build_registration("relay", TOKEN, now, 1), "majula.node"),
            (frames.build_registration("n" * 61, TOKEN, now, 1), "length <= 60"),
            (
                Frame(frames.REGISTER, frames.build_registration("n2", TOKEN, now, 1).data, source="n3"),
                "signed node id",
            ),
            (Frame(frames.PUBLISH, "t|a|b|c", source="n2", to="relay"), "a register is expected first"),
        ):
            self.assertIn(words, self.refusal(frame))
        self.assertIn("certificate", self.refusal(frames.build_registration("n3", TOKEN, now, 1), "n2"))

    def test_strangers_get_no_register(self) -> None:
        """A stranger could replay relay's register frame to another node."""
        stranger = self.relay.door.connect()
        stranger.feed(frames.write(frames.build_registration("n2", "guessed", 10**9, 1), 4096))
        self.relay.door.turn()
        self.assertEqual(stranger.take(), b"")

    def test_links_are_limited(self) -> None:
        self.use(links_max=1)
        self.assertIn("majula.links_max", self.refusal(frames.build_registration("n2", TOKEN, 10**9, -1)))
        self.n1.transport.lose()
        self.assertEqual(self.refusal(frames.build_registration("n2", TOKEN, 10**9, -2)), "")

    def test_no_links_without_token(self) -> None:
        self.relay.door.listener_context.common.clear()
        self.assertIn("majula.token is not set", self.refusal(frames.build_registration("n2", "None", 10**9, 1)))

    def test_silent_or_unregistered_link_is_closed(self) -> None:
        n2 = ScriptedPeer(self.relay, "n2")
        mute = self.relay.door.connect()
        for _ in range(14):
            self.relay.second()
            n2.send(frames.HEARTBEAT, {})
        self.assertEqual(
            [bool(transport.ended) for transport in (self.n1.transport, n2.transport, mute)], [True, False, True]
        )
        self.assertEqual((self.relay.nodes(), mute.take()), (["majula:n2"], b""))

    def test_seen_cache_is_bounded(self) -> None:
        seen = DuplicateFilter(5, 4)
        self.assertEqual([seen.is_duplicate("a", at) for at in (0, 4, 9, 20)], [False, True, True, False])
        self.assertEqual([seen.is_duplicate(key, 20) for key in "bcdea"], [False] * 5)

    def test_conflicting_settings_are_reported(self) -> None:
        listeners = (Listener(address="tcp:0:interface=127.0.0.1", protocols=("majula",)),)
        reported = problems(Config(listeners=listeners, majula=Majula(peers=("ws://localhost:1",), topics=("a|b",))))
        self.assertEqual(
            [problem.partition(":")[0] for problem in reported],
            ["majula.peers[0]", "majula.topics[0]", "majula.peers", "listeners[0].protocols"],
        )

        forwards = (MajulaForward(listen="2222", node="n1"),)
        targets = (MajulaTarget(address="db"),)
        reported = problems(Config(listeners=listeners, majula=Majula(token="t", forwards=forwards, targets=targets)))
        self.assertEqual(
            [problem.partition(":")[0] for problem in reported],
            ["majula.targets[0].address", "majula.forwards[0].listen", "majula.forwards[0]"],
        )

        public = (Listener(address="tcp:9001", protocols=("majula",)),)
        self.assertEqual(problems(Config(listeners=public, majula=Majula(token="t"))), [])
        self.assertIn("workers: 1", problems(Config(listeners=listeners, workers=2, majula=Majula(token="t")))[-1])
