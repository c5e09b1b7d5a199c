"""Tests for the secure channel: test vectors, round trips and man-in-the-middle attacks."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RemoteProtocolError
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.wire import secure
from relay.wire.secure import ChannelKeys, ClientHandshake, ServerHandshake, WrongIdentity, fingerprint, public_identity
from relay.wire.secure_records import (
    OVERHEAD_BYTES,
    RECORD_BYTES_MAX,
    REPLAY_WINDOW,
    DatagramOpener,
    DatagramSealer,
    StreamOpener,
    StreamSealer,
)

require("checkout")
VECTORS = json.loads((DOCS / "secure-vectors.json").read_text())["handshakes"]
SERVER, CLIENT, MALLORY = (hashlib.sha256(name).digest() for name in (b"server", b"client", b"mallory"))
SECRET = bytes(range(32))


def key(name: str) -> bytes:
    """Thirty-two bytes that look random."""
    return hashlib.sha256(name.encode()).digest()


def trusting(private: bytes) -> secure.Trust:
    """Return a trust function that accepts only the identity of ``private``."""
    return lambda identity: identity == public_identity(private)


def handshake(client: ClientHandshake, server: ServerHandshake) -> tuple[ChannelKeys, ChannelKeys]:
    """Run a handshake, and return the client's and the server's keys."""
    keys = server.finish(client.receive(server.receive(client.hello)))
    assert client.keys is not None
    return client.keys, keys


def tampered_handshake(which: str, bit: int) -> None:
    """Run a handshake in which one bit of the message ``which`` is flipped."""

    def transmit(name: str, message: bytes) -> bytes:
        return (int.from_bytes(message) ^ 1 << bit).to_bytes(len(message)) if name == which else message

    client = ClientHandshake(key("c"), trusting(SERVER), CLIENT)
    server = ServerHandshake(SERVER, key("s"))
    answer = server.receive(transmit("hello", client.hello))
    server.finish(transmit("finish", client.receive(transmit("answer", answer))))


class VectorTests(SynchronousTestCase):
    def test_handshake_matches_vectors(self):
        for vector in VECTORS:
            values = {name: bytes.fromhex(value) for name, value in vector.items() if isinstance(value, str)}
            client = ClientHandshake(
                values["client_ephemeral"], trusting(values["server_key"]), values["client_key"], vector["offered"]
            )
            server = ServerHandshake(values["server_key"], values["server_ephemeral"])

            self.assertEqual(client.hello, values["hello"])
            self.assertEqual(server.receive(client.hello), values["answer"])
            self.assertEqual(client.receive(values["answer"]), values["finish"])
            keys = server.finish(values["finish"])
            assert client.keys is not None
            self.assertEqual((keys.receiving, keys.sending), (values["client_secret"], values["server_secret"]))
            self.assertEqual((client.keys.sending, client.keys.receiving), (keys.receiving, keys.sending))
            self.assertEqual(keys.peer, public_identity(values["client_key"]) if values["client_key"] else b"")

    def test_records_match_vectors(self):
        for vector in VECTORS:
            records = vector["from_client"]
            plain = [bytes.fromhex(chunk) for chunk in records["plain"]]
            secret, suite = bytes.fromhex(vector["client_secret"]), vector["suite"]

            sealer = StreamSealer(suite, secret)
            stream = sealer.seal(plain[0]) + sealer.rekey() + sealer.seal(plain[1]) + sealer.end()
            self.assertEqual(stream.hex(), records["stream"])
            opener = StreamOpener(suite, secret)
            self.assertEqual(list(opener.receive(stream)), plain)
            self.assertTrue(opener.ended)

            datagrams = [bytes.fromhex(chunk) for chunk in records["datagrams"]]
            sender = DatagramSealer(suite, secret)
            sent = [sender.seal(plain[0], b"cid"), sender.seal(plain[1], b"cid")]
            sender.rekey()
            self.assertEqual([*sent, sender.seal(plain[0], b"cid")], datagrams)
            receiver = DatagramOpener(suite, secret)
            self.assertEqual([receiver.open(chunk, b"cid") for chunk in datagrams], [plain[0], plain[1], plain[0]])


class AttackTests(SynchronousTestCase):
    def test_man_in_the_middle_is_rejected(self):
        client = ClientHandshake(key("c"), trusting(SERVER), CLIENT)
        mallory = ServerHandshake(MALLORY, key("m"))
        error = self.assertRaises(WrongIdentity, client.receive, mallory.receive(client.hello))
        self.assertIn(fingerprint(public_identity(MALLORY)), str(error))
        self.assertIsNone(client.keys)

    def test_forwarded_proof_is_rejected(self):
        """A server cannot pass on a client's proof to another server."""
        client = ClientHandshake(key("c"), trusting(MALLORY), CLIENT)
        mallory = ServerHandshake(MALLORY, key("m"))
        server = ServerHandshake(SERVER, key("s"))
        server.receive(client.hello)
        self.assertRaises(RemoteProtocolError, server.finish, client.receive(mallory.receive(client.hello)))

    def test_replayed_handshake_fails(self):
        client = ClientHandshake(key("c"), trusting(SERVER), CLIENT)
        finish = client.receive(ServerHandshake(SERVER, key("s")).receive(client.hello))
        today = ServerHandshake(SERVER, key("another"))
        today.receive(client.hello)
        self.assertRaises(RemoteProtocolError, today.finish, finish)

    def test_downgrade_is_detected(self):
        """A cipher suite is removed from the hello, or the suites are reordered."""
        for changed in (b"\x01\x01\x02", b"\x01\x02\x02\x01"):
            client = ClientHandshake(key("c"), trusting(SERVER))
            answer = ServerHandshake(SERVER, key("s")).receive(changed + client.hello[4:])
            self.assertRaises(RemoteProtocolError, client.receive, answer)

    def test_any_flipped_bit_fails_handshake(self):
        for which, length in (("hello", 36), ("answer", 146), ("finish", 112)):
            for bit in range(length * 8):
                self.assertRaises((RemoteProtocolError, WrongIdentity), tampered_handshake, which, bit)

    def test_low_order_point_is_rejected(self):
        server = ServerHandshake(SERVER, key("s"))
        self.assertRaises(RemoteProtocolError, server.receive, b"\x01\x01\x01" + bytes(32))

    @given(st.binary(max_size=200))
    def test_garbage_is_protocol_error(self, data: bytes):
        self.assertRaises(RemoteProtocolError, ClientHandshake(key("c"), trusting(SERVER)).receive, data)
        server = ServerHandshake(SERVER, key("s"))
        server.receive(ClientHandshake(key("c"), trusting(SERVER)).hello)
        self.assertRaises(RemoteProtocolError, server.finish, data)
        with self.assertRaises(RemoteProtocolError):
            ServerHandshake(SERVER, key("s")).receive(b"\x00" + data)

    def test_oversized_hello_is_rejected(self):
        hello = ClientHandshake(key("c"), trusting(SERVER)).hello
        fits = hello + bytes(secure.MESSAGE_BYTES_MAX - len(hello))
        ServerHandshake(SERVER, key("s")).receive(fits)
        self.assertRaises(RemoteProtocolError, ServerHandshake(SERVER, key("s")).receive, fits + b"\0")


class StreamTests(SynchronousTestCase):
    @given(
        st.lists(st.binary(max_size=300), max_size=12), st.integers(1, 5), st.integers(1, 400), st.sampled_from((1, 2))
    )
    def test_stream_is_independent_of_chunking(self, payloads: list[bytes], records_max: int, size: int, suite: int):
        sealer = StreamSealer(suite, SECRET, records_max + 1)
        opener = StreamOpener(suite, SECRET)
        sent = b"".join(sealer.seal(data) for data in payloads) + sealer.end()
        received = [chunk for at in range(0, len(sent), size) for chunk in opener.receive(sent[at : at + size])]
        self.assertEqual(received, payloads)
        self.assertTrue(opener.ended)

    def test_large_message_spans_records(self):
        data = bytes(range(256)) * 200
        records = StreamSealer(1, SECRET).seal(data)
        received = list(StreamOpener(1, SECRET).receive(records))
        self.assertEqual(
            [len(chunk) for chunk in received], [RECORD_BYTES_MAX] * 3 + [len(data) - 3 * RECORD_BYTES_MAX]
        )
        self.assertEqual(b"".join(received), data)

    @given(st.integers(0, 8 * 70 - 1))
    def test_flipped_bit_never_yields_other_bytes(self, bit: int):
        record = StreamSealer(1, SECRET).seal(b"x" * 52)
        changed = (int.from_bytes(record) ^ 1 << bit).to_bytes(len(record))
        received: list[bytes] = []
        with self.assertRaises(RemoteProtocolError):
            received.extend(StreamOpener(1, SECRET).receive(changed + bytes(2 * RECORD_BYTES_MAX)))
        self.assertEqual(received, [])

    def test_dropped_replayed_or_reordered_record_ends_stream(self):
        sealer = StreamSealer(1, SECRET)
        one, two, three = (sealer.seal(chunk) for chunk in (b"1", b"2", b"3"))
        for sent, good in (
            (one + three, [b"1"]),
            (one + one, [b"1"]),
            (two + one, []),
            (one + two + two, [b"1", b"2"]),
        ):
            received: list[bytes] = []
            with self.assertRaises(RemoteProtocolError):
                received.extend(StreamOpener(1, SECRET).receive(sent))
            self.assertEqual(received, good)

    def test_nothing_is_accepted_after_end(self):
        sealer = StreamSealer(1, SECRET)
        end = sealer.end()
        more = sealer.seal(b"more")
        self.assertRaises(RemoteProtocolError, list, StreamOpener(1, SECRET).receive(end + more))
        unknown = b"".join(StreamSealer(1, SECRET)._seal_record(b"\x09", 0x8000))
        self.assertRaises(RemoteProtocolError, list, StreamOpener(1, SECRET).receive(unknown))

    @given(st.binary(max_size=400))
    def test_garbage_buffers_at_most_one_record(self, data: bytes):
        opener = StreamOpener(1, SECRET)
        try:
            self.assertEqual(list(opener.receive(data)), [])
        except RemoteProtocolError:
            return
        self.assertLess(len(opener._partial_record), RECORD_BYTES_MAX + OVERHEAD_BYTES)


class DatagramTests(SynchronousTestCase):
    @given(st.data())
    def test_each_datagram_opens_once_in_any_order(self, data: Any):
        count = data.draw(st.integers(1, 40))
        rekey_interval = data.draw(st.integers(20, 50))
        sealer = DatagramSealer(1, SECRET, rekey_interval)
        opener = DatagramOpener(1, SECRET)
        sent = [sealer.seal(bytes([number])) for number in range(count)]

        arrivals = data.draw(st.lists(st.integers(0, count - 1), max_size=80))
        received = []
        for number in arrivals:
            opened = opener.open(sent[number])
            if opened is not None:
                received.append(opened)

        self.assertEqual(len(set(received)), len(received))
        self.assertLessEqual(set(received), {bytes([number]) for number in arrivals})
        if count <= rekey_interval:
            self.assertEqual(set(received), {bytes([number]) for number in arrivals})

    def test_number_outside_replay_window_is_refused(self):
        sealer, opener = DatagramSealer(1, SECRET), DatagramOpener(1, SECRET)
        sent = [sealer.seal(b"") for _ in range(REPLAY_WINDOW + 2)]
        self.assertEqual(opener.open(sent[-1]), b"")
        self.assertIsNone(opener.open(sent[1]))
        self.assertEqual(opener.open(sent[2]), b"")
        self.assertIsNone(opener.open(sent[2]))
        self.assertEqual(opener.refused, 2)

    def test_forged_epoch_changes_nothing(self):
        sealer, opener = DatagramSealer(2, SECRET), DatagramOpener(2, SECRET)
        late = sealer.seal(b"late")
        sealer.rekey()
        self.assertIsNone(opener.open(b"\x01" + bytes(40)))
        self.assertEqual(opener.open(sealer.seal(b"new")), b"new")
        self.assertEqual(opener.open(late), b"late")

        for _ in range(300):
            sealer.rekey()
            self.assertEqual(opener.open(sealer.seal(b"on")), b"on")
        self.assertIsNone(opener.open(late))

    def test_associated_data_is_authenticated(self):
        sealer, opener = DatagramSealer(1, SECRET), DatagramOpener(1, SECRET)
        datagram = sealer.seal(b"x", b"one")
        self.assertIsNone(opener.open(datagram, b"two"))
        self.assertEqual(opener.open(datagram, b"one"), b"x")

    @given(st.binary(max_size=80), st.integers(0, 2**63))
    def test_garbage_is_ignored(self, data: bytes, jump: int):
        opener = DatagramOpener(1, SECRET)
        self.assertIsNone(opener.open(data))
        self.assertIsNone(opener.open(jump.to_bytes(8) + data))
        self.assertEqual(opener.open(DatagramSealer(1, SECRET).seal(b"good")), b"good")
