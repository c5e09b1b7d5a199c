"""Tests for KCP's ciphers, forward error correction and smux, using the original implementations' bytes and garbage."""

from __future__ import annotations

import itertools
import random

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import ConfigError, RemoteProtocolError
from relay.wire.kcp import smux
from relay.wire.kcp.ciphers import AUTHENTICATED, CIPHERS, cipher_of, key_of
from relay.wire.kcp.fec import SHARDS_HELD_MAX, FecDecoder, FecEncoder, is_fec
from relay.wire.kcp.reed_solomon import ReedSolomon, inverse, matrix_of, power, times
from relay.wire.kcp.salsa20 import Salsa20

KEY = bytes(range(32))


class CipherTests(SynchronousTestCase):
    def test_key_and_aes_match_go_vectors(self):
        key = key_of("it's a secrect")
        self.assertEqual(key.hex(), "25d7d7bd51050742d8d791f2b653c6c8b2366b7e25a124cf7a2e12eaf4ffa444")
        sealed = "86834343335b168ca911bf584a05f9903ec7bc6a38973c8f06af13125d010b76610a38b74cd6f615aacb90a6"
        self.assertEqual(cipher_of("aes", key).seal(bytes(24), bytes(range(16))).hex(), sealed)

    def test_key_is_remembered(self):
        """Deriving a key costs as much as hundreds of datagrams, so it is cached across connections."""
        self.assertIs(key_of("campaign"), key_of("campaign"))

    def test_salsa20_matches_ecrypt_vectors(self):
        stream = Salsa20(b"\x80" + bytes(31)).stream(bytes(8), 64)
        self.assertEqual(stream[:16].hex(), "e3be8fdd8beca2e3ea8ef9475b29a6e7")
        long = Salsa20(KEY).stream(bytes(range(8)), 1500)
        for size in (1, 63, 64, 65, 700):
            self.assertEqual(Salsa20(KEY).stream(bytes(range(8)), size), long[:size])

    @settings(max_examples=60)
    @given(st.sampled_from(CIPHERS), st.binary(min_size=1, max_size=1400), st.randoms(use_true_random=False))
    def test_round_trip(self, name, payload, rng):
        cipher = cipher_of(name, KEY)
        datagram = cipher.seal(payload, rng.randbytes(cipher.nonce_bytes))
        self.assertEqual(len(datagram), len(payload) + cipher.overhead)
        self.assertEqual(cipher.open(datagram), payload)

    @settings(max_examples=100)
    @given(st.sampled_from(CIPHERS[:-1]), st.binary(max_size=100), st.data())
    def test_garbage_does_not_decrypt(self, name, noise, data):
        """Ciphers without authentication rely on the CRC."""
        cipher = cipher_of(name, KEY)
        self.assertIsNone(cipher.open(noise))
        datagram = bytearray(cipher.seal(b"some payload", bytes(range(cipher.nonce_bytes))))
        if name != "none":
            self.assertIsNone(cipher_of(name, KEY[::-1]).open(bytes(datagram)))

        at = data.draw(st.integers(cipher.nonce_bytes, len(datagram) - 1))
        datagram[at] ^= data.draw(st.integers(1, 255))
        self.assertIsNone(cipher.open(bytes(datagram)))

    def test_cipher_settings_are_validated(self):
        self.assertEqual([name for name in CIPHERS if cipher_of(name, KEY).authenticated], list(AUTHENTICATED))
        self.assertEqual(key_of("hex:" + KEY.hex()), KEY)
        for wrong in ("hex:00", "hex:" + "g" * 64):
            with self.assertRaises(ConfigError):
                key_of(wrong)
        for name, key in (("rot13", KEY), ("aes", b"")):
            with self.assertRaises(ConfigError):
                cipher_of(name, key)


class ReedSolomonTests(SynchronousTestCase):
    """The code of klauspost/reedsolomon."""

    def test_parity_rows_match_go(self):
        self.assertEqual(
            [list(row) for row in matrix_of(10, 3)],
            [
                [129, 150, 175, 184, 210, 196, 254, 232, 3, 2],
                [150, 129, 184, 175, 196, 210, 232, 254, 2, 3],
                [191, 214, 98, 10, 6, 111, 223, 183, 5, 4],
            ],
        )
        self.assertEqual([list(row) for row in matrix_of(5, 2)], [[7, 7, 6, 6, 1], [9, 8, 9, 8, 1]])
        self.assertEqual([list(row) for row in matrix_of(2, 2)], [[3, 2], [2, 3]])
        self.assertEqual([list(row) for row in matrix_of(3, 1)], [[1, 1, 1]])

    def test_arithmetic_forms_a_field(self):
        for a in range(1, 256):
            self.assertEqual(times(a, inverse(a)), 1)
            self.assertEqual(power(a, 3), times(a, times(a, a)))
        self.assertEqual((power(0, 0), power(0, 5), times(0, 7)), (1, 0, 0))

    @settings(max_examples=40)
    @given(st.integers(1, 12), st.integers(1, 6), st.randoms(use_true_random=False))
    def test_any_sufficient_shards_recover_the_rest(self, data, parity, rng):
        code = ReedSolomon(data, parity)
        shards = [rng.randbytes(rng.randrange(1, 40)) for _ in range(data)]
        all_shards = dict(enumerate([*shards, *code.encode(shards)]))
        kept = rng.sample(sorted(all_shards), data)
        missing = [index for index in range(data) if index not in kept]
        if missing:
            recovered = code.recover({position: all_shards[position] for position in kept}, missing)
            longest = max(len(all_shards[position]) for position in kept)
            for position, shard in zip(missing, recovered, strict=True):
                self.assertEqual(shard, shards[position].ljust(longest, b"\0"))

    def test_largest_group_recovers_in_bounded_time(self):
        code = ReedSolomon(128, 128)
        shards = [bytes([index]) * 10 for index in range(128)]
        all_shards = dict(enumerate([*shards, *code.encode(shards)]))
        kept = {position: all_shards[position] for position in range(128, 256)}
        self.assertEqual(code.recover(kept, [0, 77, 127]), [shards[0], shards[77], shards[127]])


class FecTests(SynchronousTestCase):
    def test_parity_matches_kcp_go(self):
        encoder = FecEncoder(2, 1)
        packets = encoder.packets(b"A" * 26, 0) + encoder.packets(b"B" * 24, 1)
        self.assertEqual(
            [packet.hex() for packet in packets],
            ["00000000f1001c00" + "41" * 26, "01000000f1001a00" + "42" * 24, "02000000f2001000" + "47" * 24 + "c3c3"],
        )
        self.assertTrue(all(map(is_fec, packets)))

    @settings(max_examples=40)
    @given(st.sampled_from([(1, 1), (2, 1), (3, 2), (10, 3)]), st.randoms(use_true_random=False))
    def test_decoder_learns_shard_counts(self, shape, rng):
        encoder = FecEncoder(*shape)
        decoder = FecDecoder(*rng.choice([(0, 0), (4, 2)]))
        for index in range(shape[0] * 4):
            for packet in encoder.packets(index.to_bytes(2, "big") * 5, index):
                decoder.receive(packet)
        self.assertEqual((decoder.data, decoder.parity), shape)

        group = [output for index in range(shape[0]) for output in encoder.packets(bytes([index]) * (index + 3), 1000)]
        lost = rng.randrange(shape[0])
        del group[lost]
        payloads = [output for packet in group for output in decoder.receive(packet)[1]]
        self.assertEqual(payloads, [bytes([lost]) * (lost + 3)])

    def test_slow_group_has_no_parity(self):
        encoder = FecEncoder(2, 1)
        packets = encoder.packets(b"a", 0) + encoder.packets(b"b", 600) + encoder.packets(b"c", 601)
        self.assertEqual([packet[0] for packet in packets], [0, 1, 3])

    def test_sequence_wraps_at_group_boundary(self):
        encoder = FecEncoder(2, 1)
        encoder._next_number = (2**32 - 1) // 3 * 3 - 3
        packets = [output for index in range(4) for output in encoder.packets(b"x", index)]
        self.assertEqual([int.from_bytes(output[:4], "little") for output in packets][3:], [0, 1, 2])

    def test_oldest_incomplete_groups_are_dropped(self):
        decoder = FecDecoder(10, 3)
        for number in itertools.islice(itertools.count(0, 13), 2000):
            decoder.receive(number.to_bytes(4, "little") + b"\xf1\0\x03\0x")
        self.assertLessEqual(sum(map(len, decoder._groups.values())), SHARDS_HELD_MAX)

    @settings(max_examples=150)
    @given(st.lists(st.tuples(st.integers(0, 60), st.sampled_from([0xF1, 0xF2, 0xF3, 7]), st.binary(max_size=20))))
    def test_garbage_decodes_or_raises_protocol_error(self, packets):
        decoder = FecDecoder(2, 1)
        for number, kind, rest in packets:
            try:
                decoder.receive(number.to_bytes(4, "little") + kind.to_bytes(2, "little") + rest)
            except RemoteProtocolError:
                continue


class SmuxTests(SynchronousTestCase):
    """Frames and flow control of xtaci/smux."""

    def test_frames_match_smux_bytes(self):
        version_1 = smux.Smux(True, 1)
        self.assertEqual(version_1.open(), 3)
        self.assertEqual(version_1.output[0].hex(), "0100000003000000")

        version_2 = smux.Smux(True, 2)
        version_2.open()
        version_2.output = []
        version_2.send(3, b"hi")
        self.assertEqual(b"".join(version_2.output).hex(), "02020200030000006869")
        self.assertEqual(smux._UPDATE.pack(2, 4, 8, 3, 70_000, 65_536).hex(), "02040800030000007011010000000100")

    def exchange(self, left, right):
        """Deliver output in both directions until there is none, and return the events."""
        events = []
        while left.output or right.output:
            for sender, receiver in ((left, right), (right, left)):
                data = b"".join(sender.output)
                sender.output = []
                if data:
                    events += receiver.input(data)
        return events

    def test_streams_open_and_half_close(self):
        for version in (1, 2):
            client = smux.Smux(True, version)
            server = smux.Smux(False, version)
            self.assertEqual((client.open(), server.open()), (3, 2))
            client.send(3, b"question")
            client.finish(3)
            self.assertEqual(
                self.exchange(client, server),
                [("opened", 3, b""), ("data", 3, b"question"), ("ended", 3, b""), ("opened", 2, b"")],
            )

            server.send(3, b"answer")
            server.finish(3)
            self.assertEqual(self.exchange(client, server), [("data", 3, b"answer"), ("ended", 3, b"")])
            self.assertEqual((list(client.streams), list(server.streams)), ([2], [2]))

    def test_flow_control_respects_window(self):
        client = smux.Smux(True, 2)
        server = smux.Smux(False, 2)
        stream_id = client.open()
        data = random.Random(1).randbytes(3_000_000)
        self.assertGreater(client.send(stream_id, data), 0)
        client.finish(stream_id)

        received = bytearray()
        first = sum(len(piece) for event, _, piece in self.exchange(client, server) if event == "data")
        self.assertEqual(first, smux.PEER_WINDOW_START)

        received += data[:first]
        server.consumed(stream_id, first)
        ended = False
        for _ in range(1000):
            if ended:
                break
            for event, _, piece in self.exchange(client, server):
                if event == "data":
                    received += piece
                    server.consumed(stream_id, len(piece))
                ended = ended or event == "ended"
        self.assertEqual((bytes(received), server.held_bytes), (data, 0))

    def test_exceeding_window_is_protocol_error(self):
        server = smux.Smux(False, 2)
        server.input(bytes.fromhex("0200000003000000"))
        frame = bytes.fromhex("0202ffff03000000") + bytes(65_535)
        with self.assertRaises(RemoteProtocolError):
            for _ in range(100):
                server.input(frame)

    def test_streams_over_limit_are_refused(self):
        server = smux.Smux(False, 1, streams_max=2)
        events = server.input(b"".join(smux._HEADER.pack(1, 0, 0, stream_id) for stream_id in (3, 5, 7)))
        self.assertEqual([stream_id for _, stream_id, _ in events], [3, 5])
        self.assertEqual(server.output, [smux._HEADER.pack(1, smux.FIN, 0, 7)])

    def test_invalid_frames_end_session(self):
        for wrong in (
            "0200000003000000",
            "0105000003000000",
            "0104080003000000",
            "0100000002000000",
            "0100000103000000",
        ):
            with self.assertRaises(RemoteProtocolError):
                smux.Smux(False, 1).input(bytes.fromhex(wrong) + bytes(8))

    @settings(max_examples=100)
    @given(st.binary(max_size=300), st.integers(1, 2), st.integers(1, 50))
    def test_events_are_independent_of_chunking(self, noise, version, step):

        def run(pieces):
            machine = smux.Smux(False, version)
            events = []
            try:
                for piece in pieces:
                    events += machine.input(piece)
            except RemoteProtocolError:
                events.append(("wrong", 0, b""))
            return events, machine.output

        data = smux._HEADER.pack(version, smux.SYN, 0, 3) + smux._HEADER.pack(version, smux.PSH, 4, 3) + b"abcd" + noise
        whole = run([data])
        pieces = run([data[at : at + step] for at in range(0, len(data), step)])
        if whole[0][-1][0] == "wrong":
            self.assertEqual(pieces[0][-1], whole[0][-1])
        else:
            self.assertEqual(pieces, whole)
