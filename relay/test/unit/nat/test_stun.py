"""Tests for STUN: the published vectors, round trips and the server's response to arbitrary input."""

from __future__ import annotations

import zlib

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.binding import answer
from relay.test.support.samples.stun_messages import REQUEST
from relay.test.support.strategies import runs

TRANSACTION = bytes.fromhex("b7e7a701bc34d686fa87dfae")
ANSWER_4 = bytes.fromhex(
    "0101003c2112a442b7e7a701bc34d686fa87dfae"
    "8022000b7465737420766563746f7220"
    "002000080001a147e112a643"
    "000800142b91f599fd9e90c38c7489f92af9ba53f06be7d7"
    "80280004c07d4c96"
)
ANSWER_6 = bytes.fromhex(
    "010100482112a442b7e7a701bc34d686fa87dfae"
    "8022000b7465737420766563746f7220"
    "002000140002a1470113a9faa5d3f179bc25f4b5bed2b9d9"
    "00080014a382954e4be67bf11784c97c8292c275bfe3ed41"
    "80280004c8fb0b4c"
)
PASSWORD = b"VOkJxbRl1RmTxUk/WvJxBt"
"""RFC 5769, sections 2.1 to 2.3."""

places = st.one_of(
    st.tuples(st.ip_addresses(v=4).map(str), st.integers(0, 65535)),
    st.tuples(st.ip_addresses(v=6).map(str), st.integers(0, 65535)),
)
values = st.fixed_dictionaries(
    {},
    optional={
        stun.XOR_MAPPED_ADDRESS: places,
        stun.MAPPED_ADDRESS: places,
        stun.USERNAME: st.text(max_size=40),
        stun.ERROR_CODE: st.tuples(st.integers(300, 699), st.text(max_size=20)),
        stun.UNKNOWN_ATTRIBUTES: st.lists(st.integers(0, 65535), max_size=5).map(tuple),
        stun.PRIORITY: st.integers(0, 2**32 - 1),
        stun.USE_CANDIDATE: st.just(True),
        stun.ICE_CONTROLLING: st.integers(0, 2**64 - 1),
        0x7FFF: st.binary(max_size=9),
    },
)
messages = st.builds(
    stun.StunMessage, st.integers(0, 0xFFF), st.integers(0, 3), st.binary(min_size=12, max_size=12), values
)


class VectorTests(SynchronousTestCase):
    """RFC 5769."""

    def test_request_vector_verifies(self):
        """The request is read, with its signature; a wrong key, or a changed byte, is noticed."""
        found = stun.decode(REQUEST)
        self.assertEqual((found.method, found.kind, found.transaction), (stun.BINDING, stun.REQUEST, TRANSACTION))
        self.assertEqual(found.attributes[stun.USERNAME], "evtj:h6vY")
        self.assertEqual(found.attributes[stun.PRIORITY], 0x6E0001FF)
        self.assertEqual(found.attributes[stun.ICE_CONTROLLED], 0x932FF9B151263B36)
        self.assertTrue(stun.is_signed(REQUEST, found, PASSWORD))
        self.assertFalse(stun.is_signed(REQUEST, found, b"another"))
        changed = REQUEST.replace(b"evtj", b"evtk")
        self.assertRaises(RemoteProtocolError, stun.decode, changed)
        self.assertFalse(stun.is_signed(changed, found, PASSWORD))

    def test_response_vectors_decode_for_both_families(self):
        """The outside address is read, for both families."""
        for datagram, host in ((ANSWER_4, "192.0.2.1"), (ANSWER_6, "2001:db8:1234:5678:11:2233:4455:6677")):
            found = stun.decode(datagram)
            self.assertEqual((found.kind, found.attributes[stun.XOR_MAPPED_ADDRESS]), (stun.SUCCESS, (host, 32853)))
            self.assertTrue(stun.is_signed(datagram, found, PASSWORD))


class CodecTests(SynchronousTestCase):
    """The three properties of a parser."""

    @runs(200)
    @given(messages, st.binary(max_size=20), st.booleans())
    def test_round_trip(self, message, key, fingerprint):
        """What is written is read again, signed or not."""
        datagram = stun.encode(message, key, fingerprint)
        found = stun.decode(datagram)
        known = {number: value for number, value in found.attributes.items() if number in message.attributes}
        self.assertEqual(
            (found.method, found.kind, found.transaction, known),
            (message.method, message.kind, message.transaction, message.attributes),
        )
        self.assertEqual(stun.is_signed(datagram, found, key or b"x"), bool(key))

    @runs(300)
    @given(
        st.one_of(st.binary(max_size=80), st.binary(max_size=60).map(lambda rest: REQUEST[:20] + rest)),
        st.integers(0, len(REQUEST) - 1),
        st.integers(0, 255),
    )
    def test_garbage_raises_one_error_type(self, garbage, at, byte):
        """Anything else is one kind of error, and a server is silent or gives a short answer."""
        for datagram in (garbage, REQUEST[:at], REQUEST[:at] + bytes((byte,)) + REQUEST[at + 1 :]):
            try:
                stun.decode(datagram)
            except RemoteProtocolError:
                self.assertIsNone(answer(datagram, ("192.0.2.1", 1)))

    def test_work_is_bounded(self):
        """A long message cannot have thousands of attributes, or its fingerprint computed again and again."""

        def with_peers(count: int) -> bytes:
            peers = {stun.XOR_PEER_ADDRESS: [("192.0.2.1", 1)] * count}
            return stun.encode(stun.StunMessage(stun.CREATE_PERMISSION, stun.REQUEST, bytes(12), peers))

        stun.decode(with_peers(stun.ATTRIBUTES_MAX - 1), 65_535)
        self.assertRaises(RemoteProtocolError, stun.decode, with_peers(stun.ATTRIBUTES_MAX), 65_535)
        twice = stun.HEADER.pack(1, 16, stun.COOKIE, bytes(12))
        for _ in range(2):
            twice += stun.ATTRIBUTE.pack(stun.FINGERPRINT, 4) + (zlib.crc32(twice) ^ stun.FINGERPRINT_XOR).to_bytes(4)
        self.assertRaises(RemoteProtocolError, stun.decode, twice)


class AnswerTests(SynchronousTestCase):
    """What a server says."""

    def test_binding_returns_source_address(self):
        """The asker's own address, also to a question without attributes, and never over three times its size."""
        for place in (("192.0.2.7", 4000), ("2001:db8::7", 4000)):
            question = stun.encode(stun.StunMessage(stun.BINDING, stun.REQUEST, TRANSACTION), fingerprint=False)
            said = answer(question, place)
            assert said is not None
            self.assertEqual(stun.decode(said).attributes, {stun.XOR_MAPPED_ADDRESS: place})
            self.assertLessEqual(len(said), 3 * len(question))

    def test_unknown_required_attribute_is_refused(self):
        """A question that must not be misunderstood is refused, with the numbers of what is unknown."""
        question = stun.encode(stun.StunMessage(stun.BINDING, stun.REQUEST, TRANSACTION, {0x7FFF: b"", 0x8FFF: b""}))
        said = answer(question, ("192.0.2.7", 4000))
        assert said is not None
        found = stun.decode(said)
        self.assertEqual((found.kind, found.attributes[stun.ERROR_CODE][0]), (stun.ERROR, stun.UNKNOWN_ATTRIBUTE))
        self.assertEqual(found.attributes[stun.UNKNOWN_ATTRIBUTES], (0x7FFF,))

    def test_non_requests_get_no_response(self):
        """Answers, indications and other methods get nothing."""
        for message in (
            stun.StunMessage(stun.BINDING, stun.SUCCESS, TRANSACTION),
            stun.StunMessage(3, stun.REQUEST, TRANSACTION),
        ):
            self.assertIsNone(answer(stun.encode(message), ("192.0.2.7", 4000)))
