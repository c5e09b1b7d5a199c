"""Tests for STUN: the published vectors, round trips and the server's response to arbitrary input."""

from __future__ import annotations

import zlib

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.binding import answer_binding_request
from relay.test.support.samples.stun_messages import REQUEST
from relay.test.support.strategies import runs

TRANSACTION = bytes.fromhex("b7e7a701bc34d686fa87dfae")
IPV4_RESPONSE = bytes.fromhex(
    "0101003c2112a442b7e7a701bc34d686fa87dfae"
    "8022000b7465737420766563746f7220"
    "002000080001a147e112a643"
    "000800142b91f599fd9e90c38c7489f92af9ba53f06be7d7"
    "80280004c07d4c96"
)
IPV6_RESPONSE = bytes.fromhex(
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
    """The test vectors of RFC 5769."""

    def test_request_vector_verifies(self):
        decoded = stun.decode(REQUEST)
        self.assertEqual((decoded.method, decoded.kind, decoded.transaction), (stun.BINDING, stun.REQUEST, TRANSACTION))
        self.assertEqual(decoded.attributes[stun.USERNAME], "evtj:h6vY")
        self.assertEqual(decoded.attributes[stun.PRIORITY], 0x6E0001FF)
        self.assertEqual(decoded.attributes[stun.ICE_CONTROLLED], 0x932FF9B151263B36)
        self.assertTrue(stun.is_signed(REQUEST, decoded, PASSWORD))
        self.assertFalse(stun.is_signed(REQUEST, decoded, b"another"))

        changed = REQUEST.replace(b"evtj", b"evtk")
        self.assertRaises(RemoteProtocolError, stun.decode, changed)
        self.assertFalse(stun.is_signed(changed, decoded, PASSWORD))

    def test_response_vectors_decode_for_both_families(self):
        for datagram, host in ((IPV4_RESPONSE, "192.0.2.1"), (IPV6_RESPONSE, "2001:db8:1234:5678:11:2233:4455:6677")):
            decoded = stun.decode(datagram)
            self.assertEqual((decoded.kind, decoded.attributes[stun.XOR_MAPPED_ADDRESS]), (stun.SUCCESS, (host, 32853)))
            self.assertTrue(stun.is_signed(datagram, decoded, PASSWORD))


class CodecTests(SynchronousTestCase):
    @runs(200)
    @given(messages, st.binary(max_size=20), st.booleans())
    def test_round_trip(self, message, key, fingerprint):
        datagram = stun.encode(message, key, fingerprint)
        decoded = stun.decode(datagram)
        attributes = {number: value for number, value in decoded.attributes.items() if number in message.attributes}
        self.assertEqual(
            (decoded.method, decoded.kind, decoded.transaction, attributes),
            (message.method, message.kind, message.transaction, message.attributes),
        )
        self.assertEqual(stun.is_signed(datagram, decoded, key or b"x"), bool(key))

    @runs(300)
    @given(
        st.one_of(st.binary(max_size=80), st.binary(max_size=60).map(lambda rest: REQUEST[:20] + rest)),
        st.integers(0, len(REQUEST) - 1),
        st.integers(0, 255),
    )
    def test_garbage_raises_one_error_type(self, garbage, at, byte):
        for datagram in (garbage, REQUEST[:at], REQUEST[:at] + bytes((byte,)) + REQUEST[at + 1 :]):
            try:
                stun.decode(datagram)
            except RemoteProtocolError:
                self.assertIsNone(answer_binding_request(datagram, ("192.0.2.1", 1)))

    def test_work_is_bounded(self):
        """The number of attributes is limited, and only one fingerprint is allowed."""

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
    def test_binding_returns_source_address(self):
        """The response is at most three times as large as the request."""
        for address in (("192.0.2.7", 4000), ("2001:db8::7", 4000)):
            request = stun.encode(stun.StunMessage(stun.BINDING, stun.REQUEST, TRANSACTION), fingerprint=False)
            response = answer_binding_request(request, address)
            assert response is not None
            self.assertEqual(stun.decode(response).attributes, {stun.XOR_MAPPED_ADDRESS: address})
            self.assertLessEqual(len(response), 3 * len(request))

    def test_unknown_required_attribute_is_refused(self):
        request = stun.encode(stun.StunMessage(stun.BINDING, stun.REQUEST, TRANSACTION, {0x7FFF: b"", 0x8FFF: b""}))
        response = answer_binding_request(request, ("192.0.2.7", 4000))
        assert response is not None
        decoded = stun.decode(response)
        self.assertEqual((decoded.kind, decoded.attributes[stun.ERROR_CODE][0]), (stun.ERROR, stun.UNKNOWN_ATTRIBUTE))
        self.assertEqual(decoded.attributes[stun.UNKNOWN_ATTRIBUTES], (0x7FFF,))

    def test_non_requests_get_no_response(self):
        for message in (
            stun.StunMessage(stun.BINDING, stun.SUCCESS, TRANSACTION),
            stun.StunMessage(3, stun.REQUEST, TRANSACTION),
        ):
            self.assertIsNone(answer_binding_request(stun.encode(message), ("192.0.2.7", 4000)))
