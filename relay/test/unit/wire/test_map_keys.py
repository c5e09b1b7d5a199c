"""Tests the limits on map keys whose hashes a sender can choose."""

import itertools
import sys
from functools import cache
from typing import Any
from uuid import UUID

import cbor2
import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.app.arguments import ArgumentDecoder
from relay.dialects.wamp import cbor_values, codes
from relay.dialects.wamp.serializers import CBOR, FAULTS, MSGPACK
from relay.errors import BadBody, RemoteProtocolError
from relay.wire import handshake, kinds
from relay.wire.bodies import decode_body
from relay.wire.message import Message

LIMIT = "at most 16384 bytes of keys"
JSON_LIMIT = "at most 64 integers"
PADDING = "x" * 5000
pack = msgspec.msgpack.encode


def grid(count):
    """Return a map with ``count`` array keys."""
    return {(number, 1000): 0 for number in range(count)}


@cache
def colliding(count, prefix=()):
    """Return a map with ``count`` array keys that have one hash, as -1 and -2 have."""
    keys = itertools.islice(itertools.product((-1, -2), repeat=20), count)
    return {prefix + key: 0 for key in keys}


def equal_hashes(count):
    """Return a map whose keys are long integers with one hash."""
    return {(number + 10) * sys.hash_info.modulus: PADDING[:100] for number in range(count)}


def call(function, body, codec):
    return ArgumentDecoder(function, Message, "test").call(function, body, codec, None)


class CompositeKeysMixin:
    """The rules that MessagePack and CBOR share."""

    def assert_accepted(self, value):
        self.assertEqual(self.decode(self.encode(value)), value)

    def assert_refused(self, value):
        self.assertIn(LIMIT, str(self.assertRaises(self.error, self.decode, self.encode(value))))

    def test_string_keys_are_accepted(self):
        self.assert_accepted({str(number): [b"\x92", 1.5, None] for number in range(5000)})

    def test_integer_keys_are_accepted(self):
        self.assert_accepted({number * 2**40: [-number, "é", b"\xff", 1.5, True] for number in range(5000)})

    def test_many_small_maps_with_array_keys_are_accepted(self):
        self.assert_accepted([colliding(16)] * 500)

    def test_array_keys_with_different_hashes_are_accepted(self):
        self.assert_accepted(dict.fromkeys(itertools.product(range(-40, 40), repeat=2), 0))

    def test_equal_hashes_within_the_limit_are_accepted(self):
        self.assert_accepted(colliding(700))

    def test_too_many_array_keys_are_refused(self):
        self.assert_refused({"nested": [colliding(1000)]})

    def test_limit_is_for_the_whole_message(self):
        self.assert_refused([colliding(17)] * 500)

    def test_long_array_keys_are_refused(self):
        self.assert_refused(colliding(17, (0,) * 1000))

    def test_truncated_data_is_refused(self):
        self.assertRaises(self.error, self.decode, self.encode([grid(16)] * 100)[:-3])


class MessagePackTests(CompositeKeysMixin, SynchronousTestCase):
    error = BadBody
    encode = staticmethod(pack)

    def decode(self, data):
        return decode_body(data, kinds.MSGPACK)

    def test_plain_values_keep_their_types(self):
        body = pack({"a": [1, 1.0, True, None, 2**64 - 1, "1"], 1: {"1": PADDING}})
        self.assertEqual(pack(self.decode(body)), body)

    def test_deeply_nested_array_keys_are_refused(self):
        self.assert_refused([[[[[[[[colliding(1000)]]]]]]]])

    def test_typed_body_is_limited(self):
        self.assertIn(LIMIT, str(self.assertRaises(BadBody, decode_body, pack(colliding(1000)), kinds.MSGPACK, dict)))

    def test_extensions_are_accepted(self):
        self.assert_accepted([PADDING, msgspec.msgpack.Ext(5, b"a"), msgspec.msgpack.Ext(-5, b"a")])


class CborTests(CompositeKeysMixin, SynchronousTestCase):
    error = msgspec.DecodeError
    encode = staticmethod(cbor2.dumps)
    decode = staticmethod(cbor_values.loads)

    def test_truncated_data_is_refused(self):
        self.assertRaises(ValueError, self.decode, self.encode([grid(16)] * 100)[:-3])

    def test_uuid_keys_are_accepted(self):
        self.assertEqual(len(self.decode(self.encode({UUID(int=number): 0 for number in range(2000)}))), 2000)

    def test_large_integers_and_sets_are_not_hashed_as_numbers(self):
        keys, members = self.decode(self.encode([equal_hashes(100), set(equal_hashes(100))]))
        self.assertEqual(len(set(map(hash, keys))), 100)
        self.assertIsInstance(members, cbor2.CBORTag)

    def test_keys_with_other_tags_are_refused(self):
        self.assert_refused({cbor2.CBORTag(1000, key): 0 for key in colliding(1000)})

    def test_arrays_inside_a_scalar_tag_are_refused(self):
        self.assert_refused({cbor2.CBORTag(1, key): 0 for key in colliding(1000)})

    def test_maps_inside_keys_have_no_free_keys(self):
        item = b"\xa1" + self.encode(grid(16)) + b"\x00"
        error = self.assertRaises(self.error, self.decode, b"\x9f" + item * 500 + b"\xff")
        self.assertIn(LIMIT, str(error))

    def test_indefinite_lengths_are_accepted(self):
        data = b"\xbf\x01\x9f\x7f" + self.encode(PADDING) + b"\xff\xff\x02\x03\xff"
        self.assertEqual(self.decode(data), {1: [PADDING], 2: 3})

    def test_map_of_indefinite_length_is_limited(self):
        data = self.encode(colliding(1000), indefinite_containers=True)
        self.assertIn(LIMIT, str(self.assertRaises(self.error, self.decode, data)))


class JsonTests(SynchronousTestCase):
    def test_long_integer_keys_are_accepted(self):
        value = {2**100 + number: 0 for number in range(1000)}
        self.assertEqual(decode_body(msgspec.json.encode(value), kinds.JSON, dict[int, int]), value)

    def test_keys_with_equal_hashes_are_refused(self):
        body = msgspec.json.encode(equal_hashes(65))
        self.assertIn(JSON_LIMIT, str(self.assertRaises(BadBody, decode_body, body, kinds.JSON, dict[int, str])))

    def test_escaped_digits_are_refused(self):
        body = msgspec.json.encode(equal_hashes(65)).replace(b"1", b"\\u0031")
        self.assertIn(JSON_LIMIT, str(self.assertRaises(BadBody, decode_body, body, kinds.JSON, dict[int, str])))

    def test_set_members_with_equal_hashes_are_refused(self):
        body = msgspec.json.encode(list(equal_hashes(500)))
        self.assertIn(JSON_LIMIT, str(self.assertRaises(BadBody, decode_body, body, kinds.JSON, set[int])))

    def test_untyped_keys_stay_strings_and_are_accepted(self):
        self.assertEqual(len(decode_body(msgspec.json.encode(equal_hashes(65)), kinds.JSON)), 65)


class EntryPointTests(SynchronousTestCase):
    """Each place that decodes a client's bytes applies the limits."""

    def test_handler_argument(self):
        def handler(value: Any):
            return value

        self.assertIn(LIMIT, str(self.assertRaises(BadBody, call, handler, pack(colliding(1000)), kinds.MSGPACK)))

    def test_wamp_call_that_is_bound_as_in_python(self):
        def handler(scores: dict[int, str], loud: bool = False):
            return scores

        body = msgspec.json.encode({"args": [equal_hashes(65), True]})
        self.assertIn(JSON_LIMIT, str(self.assertRaises(BadBody, call, handler, body, kinds.WAMP)))

    def test_hello(self):
        hello = Message(kinds.HELLO, body=pack({"info": colliding(1000)}), codec=kinds.MSGPACK)
        self.assertIn(LIMIT, str(self.assertRaises(BadBody, handshake.read, hello, handshake.Hello)))

    def test_wamp_hello(self):
        for serializer in (MSGPACK, CBOR):
            hello = serializer.encode([codes.HELLO, "realm", {"authextra": {"a": colliding(1000)}}])
            self.assertIn(LIMIT, str(self.assertRaises(RemoteProtocolError, serializer.read, hello)))

    def test_wamp_original_in_metadata(self):
        for serializer in (MSGPACK, CBOR):
            original = serializer.encode([[colliding(1000)]])
            self.assertIn(LIMIT, str(self.assertRaises(FAULTS, serializer.split, original)))


class Note(msgspec.Struct):
    text: str
    tags: dict[str, int] = {}
    replies: "list[Note]" = []


class LooseNote(msgspec.Struct):
    extras: list[dict]


class DeclaredTypeTests(SynchronousTestCase):
    def test_type_that_hashes_only_strings_is_not_checked(self):
        body = pack({"text": "hello", "ignored": colliding(1000)})
        self.assertEqual(decode_body(body, kinds.MSGPACK, Note), Note("hello"))

    def test_type_with_an_untyped_part_is_checked(self):
        error = self.assertRaises(BadBody, decode_body, pack({"extras": [colliding(1000)]}), kinds.MSGPACK, LooseNote)
        self.assertIn(LIMIT, str(error))
