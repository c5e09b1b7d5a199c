"""Tests JSON, metadata, acknowledgements and rate limits on the C fast path, against the Python path."""

from __future__ import annotations

import json

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from relay.config import Config, Limits
from relay.core.fastpath.route_cache import PATHS
from relay.test.support.fixtures.fastpath import PUBLISH, PUSH, FastPathCase, request_with
from relay.wire import kinds
from relay.wire.message import Message

TEXT = st.text(st.characters(codec="utf-8"), max_size=30)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=8,
)
METADATA = st.dictionaries(TEXT.filter(lambda key: key and not key.startswith(("relay.", "wamp."))), TEXT, max_size=3)
HEADS = st.sampled_from(
    (
        {"kind": "publish", "name": "room"},
        {"kind": "publish", "seq": 4, "name": "room"},
        {"kind": "publish", "seq": 5, "name": "room", "flags": [kinds.NO_COUNT]},
        {"kind": "push", "name": "m", "user": "bob"},
        {"kind": "push", "name": "m", "flags": ["no_count"], "user": "bob"},
        {"name": "add", "kind": "pull", "deadline_ms": 500, "seq": 9},
    )
)
BODIES = st.just({}) | st.fixed_dictionaries({"body": VALUES}) | st.fixed_dictionaries({"text": TEXT})
STYLES = st.sampled_from(({"separators": (",", ":"), "ensure_ascii": False}, {}, {"indent": 1}))
INVALID = (
    b'{"kind":"publish","name":"room","name":"room"}',
    b'{"kind":"publish","name":"room","body":1,"text":""}',
    b'{"kind":"publish","name":"room","body":01}',
    b'{"kind":"publish","name":"room","body":[1,]}',
    b'{"kind":"publish","name":"room","seq":4294967296}',
    b'{"kind":"publish","name":"room","seq":1.5}',
    b'{"kind":"publish","name":"room"} x',
    b'{"kind":"publish","name":"room",}',
    b'{"name":"room"}',
    b"",
    b'{"kind":"publish","name":"room","metadata":{"a":"b","a":"c"}}',
    b'{"kind":"publish","name":"room","text":"\n"}',
    b'{"kind":"publish","name":"room","metadata":{"":"b"}}',
    b'{"kind":"publish","name":"room","text":"\xc0\x80"}',
    b'{"kind":"publish","name":"room","metadata":{"%b":"b"}}' % (b"k" * 256),
)


class BrowserCase(FastPathCase):
    """Ann and Bob use JSON over WebSocket."""

    def connect_clients(self, ann="browser", bob="browser", resume=True, **options):
        super().connect_clients(ann, bob, resume, **options)

    def paths(self):
        counts = self.twins.sides[0].core.gate.fast_path.paths
        return {name: count for name, count in zip(PATHS, counts, strict=True) if count}

    def send_text(self, text):
        """Send one WebSocket message from Ann, and return whether it took the fast path."""
        before = self.paths().get("fast", 0)
        self.ann.feed(self.ann.framed(text))
        self.twins.agree()
        return self.paths().get("fast", 0) > before


class JsonTests(BrowserCase):
    @settings(max_examples=60)
    @given(HEADS, METADATA, BODIES, STYLES)
    def test_any_usual_message_takes_fast_path(self, head, metadata, body, style):
        self.connect_clients()
        self.twins.client("tcp").send(request_with(kinds.SUBSCRIBE, "room"))
        message = head | ({"metadata": metadata} if metadata else {}) | body
        if metadata and "deadline_ms" in head:
            message["deadline_ms"] = message.pop("deadline_ms")  # after the metadata and the body
            message.pop("text", None)
        self.assertTrue(self.send_text(json.dumps(message, **style).encode()))
        (received,) = self.bob.take()
        self.assertEqual(received.get(kinds.METADATA, {}), metadata)
        if "body" in message:
            self.assertEqual(json.loads(received.body), message["body"])
        else:
            self.assertEqual(received.body.decode(), message.get("text", ""))

    @settings(max_examples=60)
    @given(st.binary(max_size=20) | VALUES.map(msgspec.json.encode) | TEXT.map(str.encode), st.integers(0, 3))
    def test_any_binary_body_reaches_a_browser(self, body, codec):
        self.connect_clients(ann="tcp")
        self.assertEqual(self.ann.send(Message(kinds.PUBLISH, "room", body, codec)), 0)
        (received,) = self.bob.take()
        self.assertEqual((received.body.strip(), received.codec), (body.strip(), codec))

    def test_websocket_length_boundaries(self):
        for size in (*range(20, 110), *range(65_420, 65_520, 3)):
            self.assertEqual(self.ann.send(Message(kinds.PUBLISH, "room", b"1" * size, kinds.TEXT)), 0)
            self.bob.send(Message(kinds.PONG, fields={kinds.RECEIVED: self.bob.received}))

    def test_message_split_between_reads_takes_fast_path(self):
        for size, steps in ((5, (1, 2, 30)), (200, (1, 3, 101)), (70_000, (16_384,))):
            for step in steps:
                self.connect_clients()
                data = self.ann.written(*[Message(kinds.PUBLISH, "room", b"1" * size, kinds.TEXT)] * 3)
                self.ann.feed(data, step)
                self.twins.agree()
                self.assertEqual((self.paths(), len(self.bob.take())), ({"fast": 3}, 3))

    def test_oversized_message_is_rejected_at_its_header(self):
        self.ann.feed(self.ann.framed(b"1" * (2 * self.twins.config.limits.frame_bytes_max))[:14], 1)
        self.twins.agree()
        self.assertEqual(self.ann.take()[-1].kind, kinds.GOODBYE)

    def test_invalid_messages_are_left_to_python(self):
        for text in INVALID:
            self.connect_clients()
            self.assertFalse(self.send_text(text), text)
            self.assertEqual(self.bob.take(), [])

    def test_pongs(self):
        for extra in (b'"received":2', b'"seq":0,"received":9', b'"received":1,"skipped":1', b'"user":"a"'):
            self.connect_clients()
            self.bob.send(*[Message(kinds.PUSH, "m", fields={kinds.USER: "ann"})] * 3)
            self.assertFalse(self.send_text(b'{"kind":"pong",%b}' % extra))

    def test_unusual_message_does_not_stop_the_read(self):
        text = msgspec.structs.replace(PUBLISH, codec=kinds.TEXT)
        self.assertEqual(self.ann.send(text, PUBLISH, text), 1)
        self.assertEqual(self.paths(), {"fast": 2, "options": 1})


class MetadataTests(BrowserCase):
    def test_calls_and_replies(self):
        self.connect_clients("tcp")
        self.assertEqual(self.ann.send(self.pull(metadata={"a": "é"}, deadline_ms=100)), 0)
        (call,) = self.bob.take()
        self.assertEqual(self.bob.send(Message(kinds.REPLY, seq=call.seq, fields={kinds.METADATA: {"b": "c"}})), 0)
        self.assertEqual(
            [message.get(kinds.METADATA) for message in (call, *self.ann.take())], [{"a": "é"}, {"b": "c"}]
        )

    def test_python_checks_the_info_for_centrifuge_clients(self):
        self.connect_clients("tcp")
        claimed = msgspec.structs.replace(PUBLISH, fields={kinds.METADATA: {"centrifuge.info": "1"}})
        self.assertTrue(self.ann.send(claimed))

    def test_python_checks_reserved_keys_and_the_limit(self):
        self.connect_clients("tcp", config=Config(limits=Limits(metadata_bytes_max=100)))
        cases = ({"a": "b" * 93}, {"a": "b" * 94}, {"relay.x": ""}, {"wamp.disclose": "admin"})
        slow = [
            self.ann.send(msgspec.structs.replace(PUBLISH, fields={kinds.METADATA: metadata})) for metadata in cases
        ]
        self.assertEqual(slow, [0, 1, 1, 1])
        self.assertEqual([message.kind for message in self.ann.take()], [kinds.ERROR] * 2)
        self.assertNotEqual(self.bob.take()[1].get(kinds.METADATA), cases[3])


class AcknowledgementTests(BrowserCase):
    def test_replies_keep_their_order(self):
        self.connect_clients("tcp")
        messages = [
            msgspec.structs.replace(message, seq=seq) for message in (PUBLISH, PUSH) for seq in (3, 0, 1, 2) * 20
        ]
        self.assertEqual(self.ann.send(*messages), 0)
        self.assertEqual([message.seq for message in self.ann.take()], [3, 1, 2] * 40)

    def test_reply_follows_the_senders_own_event(self):
        self.ann.send(request_with(kinds.SUBSCRIBE, "room"))
        self.ann.take()
        self.assertEqual(self.ann.send(*(Message(kinds.PUBLISH, "room", seq=seq) for seq in (1, 2))), 0)
        self.assertEqual([message.kind for message in self.ann.take()], [kinds.EVENT, kinds.REPLY] * 2)


class MemoryHistoryTests(BrowserCase):
    def events(self, count):
        codecs = kinds.JSON, kinds.TEXT
        return [Message(kinds.PUBLISH, "kept", b"%d" % n, codecs[n % 2], seq=n % 3) for n in range(count)]

    def test_events_and_replies_have_their_positions(self):
        for form in ("tcp", "browser"):
            self.connect_clients(form, form)
            slow = self.twins.client("json")
            for subscriber in (self.bob, slow):
                subscriber.send(request_with(kinds.SUBSCRIBE, "kept"))
            self.ann.send(*self.events(1))  # creates the history
            self.assertEqual(self.ann.send(*self.events(300)), 0)
            for subscriber in (self.bob, slow):
                offsets = [event.get(kinds.OFFSET) for event in subscriber.take() if event.kind == kinds.EVENT]
                self.assertEqual(offsets, list(range(1, 302)))
            self.assertEqual(
                [message.get(kinds.OFFSET) for message in self.ann.take()], [n + 2 for n in range(300) if n % 3]
            )
            self.bob.send(request_with(kinds.SUBSCRIBE, "kept", last=2))
            self.assertEqual(
                [message.body for message in self.bob.take() if message.kind == kinds.EVENT], [b"298", b"299"]
            )

    def test_metadata_is_stored_by_python(self):
        self.ann.send(*self.events(1))
        self.assertEqual(self.ann.send(Message(kinds.PUBLISH, "kept", fields={kinds.METADATA: {"a": "b"}})), 1)


class RateTests(BrowserCase):
    def test_only_frames_over_the_limit_leave_the_fast_path(self):
        for limits in (Limits(frames_per_s_max=10, rate_burst_s=1), Limits(bytes_per_s_max=220, rate_burst_s=1)):
            self.connect_clients("tcp", config=Config(limits=limits))
            self.assertEqual(self.ann.send(*[PUBLISH] * 12), 2)
            self.assertEqual(self.paths(), {"fast": 10, "rate": 2})
            self.assertEqual(self.twins.sides[0].transports[self.ann.number].producerState, "paused")

    def test_metadata_counts_towards_the_byte_limit(self):
        hundred_bytes = Message(kinds.PUBLISH, "room", fields={kinds.METADATA: {"k": "é" * 38}})
        self.connect_clients(
            "tcp", config=Config(limits=Limits(bytes_per_s_max=1000, rate_burst_s=1, rate_delay_s_max=1))
        )
        self.ann.send(*[hundred_bytes] * 5)
        self.ann.send(*[hundred_bytes] * 25)
        self.assertEqual(self.paths()["fast"], 10)
        self.assertEqual(len(self.bob.take()), 20)

    def test_flood_in_one_read_is_cut_off(self):
        self.connect_clients(
            "tcp", config=Config(limits=Limits(frames_per_s_max=10, rate_burst_s=1, rate_delay_s_max=1))
        )
        self.ann.send(*[PUBLISH] * 200)
        self.assertEqual(len(self.bob.take()), 20)
        self.assertEqual(self.ann.take()[-1].kind, kinds.GOODBYE)
