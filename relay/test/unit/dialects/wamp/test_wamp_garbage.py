"""Tests that the WAMP parser round-trips messages, and that bad input affects only its connection."""

from __future__ import annotations

import random

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.wamp import payload, serializers
from relay.errors import BadBody, RemoteProtocolError
from relay.test.campaigns import wamp_garbage
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import EVENT, PUBLISH
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.message import Message

VALUES = st.recursive(
    st.one_of(
        st.none(),
        st.booleans(),
        st.integers(-(2**63), 2**64 - 1),
        st.floats(allow_nan=False, allow_infinity=False),
        st.text(max_size=8).filter(lambda text: not text.startswith("\0")),
        st.binary(min_size=1, max_size=8),
    ),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(st.text(max_size=4), inner, max_size=3),
    ),
    max_leaves=6,
)
FORMS = st.sampled_from(list(wamp_garbage.FORMS.values()))


class ParsingTests(SynchronousTestCase):
    @given(st.lists(VALUES, max_size=3), st.dictionaries(st.text(max_size=4), VALUES, max_size=2), FORMS, FORMS)
    @runs(400)
    def test_round_trip(
        self, args: list[object], kwargs: dict[str, object], one: serializers.Serializer, other: serializers.Serializer
    ) -> None:
        parts = msgspec.json.encode(payload.to_json_value(args)), msgspec.json.encode(payload.to_json_value(kwargs))
        sent = one.write([PUBLISH, 1, {}, "x"], one.tail(parts))
        read = one.read(sent)
        message = Message(kinds.EVENT, "x", *one.body(read.args, read.kwargs)[:2])
        received = other.read(other.write([PUBLISH, 1, {}, "x"], serializers.tail_of(other, message)))
        decoded = [
            payload.from_json_value(msgspec.json.decode(part)) if part else None
            for part in other.convert(received.args, received.kwargs)[0]
        ]
        self.assertEqual((decoded[0] or [], decoded[1] or {}), (args, kwargs))

    @given(FORMS, st.one_of(st.binary(max_size=60), st.integers(0, 2**32)))
    @runs(600)
    def test_garbage_parses_or_raises_protocol_error(self, form: serializers.Serializer, data: bytes | int) -> None:
        """An integer is the seed for mutating a valid message."""
        if isinstance(data, int):
            rng = random.Random(data)
            data = mutated(form.write(rng.choice(wamp_garbage.SEEDS)), rng)
        try:
            message = form.read(data)
            if hasattr(message, "args"):
                form.body(message.args, message.kwargs)
        except (RemoteProtocolError, BadBody) as error:
            self.assertTrue(str(error))


class ReencodingTests(SynchronousTestCase):
    def test_arguments_are_rebuilt_from_body(self) -> None:
        """The serializer caches the latest arguments. The output must be the same once they are evicted."""
        for args, kwargs in (
            (b"[1]", b""),
            (b'["\\u0000eA=="]', b"{}"),
            (b'[1, "a"]', b"{}"),
            (b"[ ]", b""),
            (b"null", b'{"a":1}'),
            (b"[]", b'{"a":1}'),
            (b'[{"a":[]}]', b'{"a":1}'),
            (b"", b""),
        ):
            message = Message(kinds.EVENT, "x", *serializers.JSON.body(msgspec.Raw(args), msgspec.Raw(kwargs))[:2])
            cached = serializers.JSON.write([EVENT], serializers.tail_of(serializers.JSON, message))
            serializers.JSON.body(msgspec.Raw(b"[2]"), msgspec.Raw(b""))
            rebuilt = serializers.JSON.write([EVENT], serializers.tail_of(serializers.JSON, message))
            self.assertEqual(msgspec.json.decode(cached), msgspec.json.decode(rebuilt))


class KeyTests(SynchronousTestCase):
    def test_non_string_map_keys_become_json_text(self) -> None:
        """JSON receivers get such a key as text, and the original is kept for MessagePack receivers."""
        args = msgspec.msgpack.encode([{(1, 2): 3}])
        body, _, original = serializers.MSGPACK.body(msgspec.Raw(args), msgspec.Raw(b""))
        self.assertEqual((body, original), (b'{"[1,2]":3}', b"\x91" + args))


class IsolationTests(SynchronousTestCase):
    def test_mutated_messages_do_not_affect_others(self) -> None:
        node = WampNode()
        witness = node.client()
        subscription_id = witness.subscribe("fine")
        rng = random.Random(11)
        ended = 0

        for number in range(600):
            form = number % 3 + 1
            transport = node.door.connect()
            transport.feed(wamp_garbage.login(form))
            for unit in wamp_garbage.units(form, rng, 12):
                transport.feed(unit)
            node.door.turn()
            ended += bool(transport.ended)
            transport.lose()

        self.assertGreater(ended, 300)
        node.client().send(PUBLISH, 1, {}, "fine", ["still"])
        self.assertEqual([event[4] for event in witness.receive() if event[1] == subscription_id], [["still"]])
        self.assertEqual(len(node.core.hub.sessions), 2)
