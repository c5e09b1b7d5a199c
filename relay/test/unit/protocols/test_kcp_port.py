"""Tests for KCP ports, sessions and streams: admission, address changes, unvalidated addresses and closing."""

from __future__ import annotations

import os
import random
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.options import KcpSettings
from relay.client.transports.kcp import options_of as client_options_of
from relay.config import Limits, Slow, Timing
from relay.config.kcp import Kcp
from relay.errors import ConfigError
from relay.protocols.datagram.sockets import datagram_address
from relay.protocols.kcp import smux as smux_sessions
from relay.protocols.kcp.endpoint import cipher_for, options_of
from relay.test.support.fixtures.kcp import HOME, KEY, Client, KcpHarness
from relay.test.support.fixtures.listener import binary_stream, json_lines, publication
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.kcp import smux
from relay.wire.kcp.options import PROFILES
from relay.wire.kcp.session import KcpSession

OTHER_ADDRESS = ("198.51.100.9", 50_000)


def encode_frames(*messages: Any) -> bytes:
    return b"".join(map(encode_stream, messages))


class AckIntervalTests(SynchronousTestCase):
    def connect(self, **settings):
        self.world = KcpHarness(on_receive=None, **settings)
        self.client = Client(self.world, options=PROFILES["default"])
        self.client.send(binary_stream(publication("first")))

    def unacknowledged_after(self, seconds):
        self.world.clock.advance(seconds)
        self.world.settle()
        return list(self.client.session.kcp.in_flight)

    def test_acks_do_not_wait_by_default(self):
        self.connect()
        self.assertEqual(self.unacknowledged_after(0), [])

    def test_acks_are_collected_for_the_interval(self):
        self.connect(ack_interval_ms=50)
        self.assertEqual(self.unacknowledged_after(0.03), [0])
        self.client.send(encode_frames(publication("second")))
        self.assertEqual(self.unacknowledged_after(0.015), [0, 1])
        self.assertEqual(self.unacknowledged_after(0.015), [])

    def test_delivery_does_not_wait(self):
        self.connect(ack_interval_ms=50)
        self.assertEqual(self.world.gate.last.names, ["first"])

    def test_gap_is_reported_at_once(self):
        self.connect(ack_interval_ms=50)
        self.client.session.send(encode_frames(publication("lost")))
        self.client.datagrams()
        self.client.send(encode_frames(publication("third")))
        self.assertEqual(self.world.gate.last.names, ["first", "lost", "third"])

    def test_closing_session_sends_its_acks(self):
        self.connect(ack_interval_ms=50)
        self.world.port.sessions[HOME].loseConnection()
        self.assertEqual(self.unacknowledged_after(0), [])


class SessionTests(SynchronousTestCase):
    def test_both_encodings_work(self):
        for profile in ("default", "game", "bulk"):
            world = KcpHarness(profile=profile)
            one = Client(world)
            two = Client(world, OTHER_ADDRESS, 78)
            one.send(binary_stream(publication("room", b"x" * 5000)))
            two.send(json_lines(publication("hall")))
            self.assertEqual(one.got, encode_frames(publication("room", b"x" * 5000)))
            self.assertEqual(two.got, json_lines(publication("hall")))
            peer = world.gate.connections[0].peer
            self.assertEqual((peer.transport, peer.address, peer.local), ("kcp", HOME[0], False))

    def test_last_frame_arrives_before_close(self):
        world = KcpHarness(on_receive=lambda connection, message: connection.peer.close(kinds.NORMAL))
        client = Client(world)
        client.send(binary_stream(publication()))
        world.gate.last.peer.send(b"too late")
        world.pass_time(1)
        self.assertEqual((len(world.port.sessions), world.listener_context.open, len(world.gate.last.ends)), (0, 0, 1))

    def test_stalled_handshake_times_out(self):
        world = KcpHarness()
        client = Client(world)
        client.send(b"\xd2")
        self.assertEqual(len(world.port.sessions), 1)
        world.pass_time(Timing().handshake_timeout_s + 1)
        self.assertEqual(
            (len(world.port.sessions), world.listener_context.expired, world.listener_context.open), (0, 1, 0)
        )

    def test_idle_session_times_out(self):
        """An idle session has no timer of its own."""
        world = KcpHarness(idle_timeout_s=60)
        client = Client(world)
        client.send(binary_stream(publication()))
        del world.clients[HOME]
        for _ in range(3):
            world.clock.advance(0.1)
        calls = len(world.clock.getDelayedCalls())
        self.assertEqual(calls, 2)  # the node's wheel and the port's sweep

        for _ in range(70):
            world.clock.advance(1)
        self.assertEqual((len(world.port.sessions), world.listener_context.open), (0, 0))
        self.assertEqual(len(world.gate.last.ends), 1)

    def test_unacknowledged_session_dies(self):
        world = KcpHarness(idle_timeout_s=10_000)
        client = Client(world)
        client.send(binary_stream(publication()))
        del world.clients[HOME]
        world.gate.last.peer.send(encode_frames(publication()))
        world.pass_time(120, 0.02)
        self.assertEqual(len(world.port.sessions), 0)
        self.assertIn("too many retransmissions", world.gate.last.ends[0][0])

    def test_paused_peer_loses_no_data(self):
        world = KcpHarness(on_receive=None)
        client = Client(world)
        client.send(binary_stream(publication("first")))

        peer = world.gate.last.peer
        peer.pause("test")
        client.send(b"".join(encode_stream(publication(f"n{index}", bytes(1300))) for index in range(1500)))
        transport = world.port.sessions[HOME]
        self.assertLessEqual(len(transport.session.kcp._ready), options_of(world.settings).receive_window)
        self.assertEqual(world.gate.last.names, ["first"])

        peer.resume("test")
        world.pass_time(30)
        self.assertEqual(len(world.gate.last.names), 1501)

    def test_slow_consumer_policy_applies(self):
        world = KcpHarness(on_receive=None)
        world.listener_context.slow = Slow(burst_bytes_max=Slow().queue_bytes_max)
        Client(world).send(binary_stream(publication("first")))
        del world.clients[HOME]
        peer = world.gate.last.peer
        for _ in range(400):
            peer.send(bytes(10_000))
            world.clock.advance(0)
        bound = world.port.high_bytes + Slow().queue_bytes_max + 2 * 65_536
        self.assertLess(world.port.sessions[HOME].session.kcp.queued_bytes + peer.queued_bytes(), bound)
        self.assertNotEqual(peer.ended, "")

    def test_stopping_port_drains_its_sessions(self):
        world = KcpHarness()
        one = Client(world)
        one.send(binary_stream(publication()))

        world.port.stopListening()
        Client(world, OTHER_ADDRESS, 78).send(binary_stream(publication()))
        one.send(encode_frames(publication("more")))
        self.assertEqual(world.gate.last.names, ["room", "more"])
        self.assertFalse(world.socket.closed)

        world.gate.last.peer.close(kinds.NORMAL)
        world.pass_time(1)
        self.assertTrue(world.socket.closed)


class DoorTests(SynchronousTestCase):
    def first_datagrams(self, world: KcpHarness, client: Client) -> list[bytes]:
        client.session.send(binary_stream(publication()))
        return client.datagrams()

    def test_garbage_creates_no_state_or_reply(self):
        world = KcpHarness()
        rng = random.Random(3)
        stranger = Client(KcpHarness(key="hex:" + "11" * 32))
        late = Client(world)
        late.session.kcp.una = late.session.kcp.next_sn = 5
        silent = KcpSession(5, options_of(world.settings), cipher_for(world.settings), rng.randbytes)
        silent.kcp._window_probe_due = True
        batch = [(rng.randbytes(rng.randrange(1, 200)), HOME) for _ in range(200)]
        batch += [
            (datagram, OTHER_ADDRESS)
            for datagram in (
                *self.first_datagrams(world, stranger),
                *self.first_datagrams(world, late),
                *silent.flush(0),
            )
        ]
        good = self.first_datagrams(world, Client(world, OTHER_ADDRESS, 3))[0]
        batch += [(good[:-1] + bytes([good[-1] ^ 1]), OTHER_ADDRESS), (good[:40], OTHER_ADDRESS)]

        world.port.receive(batch)
        world.clock.advance(0)
        self.assertEqual((len(world.port.sessions), world.socket.sent), (0, {}))
        self.assertEqual((world.port.unmatched_datagrams, world.listener_context.unknown), (len(batch), len(batch)))

    def test_unverified_sessions_are_limited(self):
        world = KcpHarness(cipher="null", unproven_max=3)
        for index in range(10):
            client = Client(world, ("192.0.2.8", 1000 + index), 100 + index)
            world.port.receive([(datagram, client.place) for datagram in self.first_datagrams(world, client)])
        world.clock.advance(0)
        self.assertEqual(len(world.port.sessions), 3)

        world.socket.sent = {}
        for address in list(world.clients)[3:]:
            del world.clients[address]
        world.pass_time(1)
        Client(world, OTHER_ADDRESS, 5).send(binary_stream(publication()))
        self.assertEqual(len(world.port.sessions), 4)

    def test_unverified_address_gets_at_most_triple(self):
        world = KcpHarness(cipher="null", on_receive=None)
        client = Client(world)
        datagrams = self.first_datagrams(world, client)
        world.port.receive([(datagram, HOME) for datagram in datagrams])
        del world.clients[HOME]

        for _ in range(20):
            world.gate.last.peer.send(bytes(5000))
        for _ in range(300):
            world.clock.advance(0.1)
        bytes_in = sum(map(len, datagrams))
        bytes_out = sum(map(len, world.socket.sent[HOME]))
        self.assertGreater(bytes_out, 0)
        self.assertLessEqual(bytes_out, 3 * bytes_in)

    def test_long_first_reply_arrives_without_timeout(self):
        """The reply is larger than the amplification limit of three times the request."""
        for cipher, profile in (("null", "default"), ("null", "game"), ("aes-256-gcm", "default")):
            for size in (400, 5000):
                world = KcpHarness(
                    cipher=cipher,
                    profile=profile,
                    on_receive=lambda connection, _, size=size: connection.peer.send(bytes(size)),
                )
                client = Client(world)
                client.send(binary_stream(publication()))
                self.assertEqual(len(client.got), size, (cipher, profile))

    def test_connection_limits_apply_to_sessions(self):
        limits = Limits(connections_max=3, connections_per_address_max=2)
        for smuxed in (False, True):
            world = KcpHarness(limits)
            world.gate.refuse["203.0.113.1"] = kinds.UNAUTHORIZED
            addresses = [
                ("203.0.113.1", 1),
                *((HOME[0], port) for port in range(4)),
                ("192.0.2.9", 1),
                ("192.0.2.10", 1),
            ]
            for index, address in enumerate(addresses):
                data = smux._HEADER.pack(2, smux.SYN, 0, 3) if smuxed else binary_stream(publication())
                Client(world, address, 200 + index).send(data)
            hosts = [address[0] for address in world.port.sessions]
            # An smux session and each of its streams count, so the last client gets a session but no stream.
            self.assertEqual(hosts, [HOME[0]] * (1 if smuxed else 2) + ["192.0.2.9"])
            self.assertEqual((world.listener_context.open, len(world.gate.connections)), (3, 0 if smuxed else 3))

    def test_new_conversation_needs_authentication_or_silence(self):
        for cipher, silence, expected in (("aes-256-gcm", 0, 2), ("null", 0, 1), ("null", 6, 2)):
            world = KcpHarness(cipher=cipher)
            Client(world).send(binary_stream(publication()))
            world.clock.advance(silence)
            Client(world, HOME, 99).send(binary_stream(publication()))
            self.assertEqual(len(world.gate.connections), expected, cipher)
            self.assertEqual(len(world.port.sessions), 1)

    def test_migration_needs_authenticated_cipher(self):
        """A replayed datagram does not migrate the session either."""
        world = KcpHarness()
        client = Client(world)
        client.send(binary_stream(publication()))

        client.session.send(encode_frames(publication("second")))
        old = client.datagrams()
        world.port.receive([(datagram, HOME) for datagram in old])
        world.settle()
        world.port.receive([(datagram, OTHER_ADDRESS) for datagram in old])
        self.assertEqual((list(world.port.sessions), world.port.migration_count), ([HOME], 0))

        client.move(OTHER_ADDRESS)
        client.send(encode_frames(publication("third")))
        self.assertEqual((list(world.port.sessions), world.port.migration_count), ([OTHER_ADDRESS], 1))
        self.assertEqual(client.got, encode_frames(publication(), publication("second"), publication("third")))

        world = KcpHarness(cipher="aes")
        client = Client(world)
        client.send(binary_stream(publication()))
        client.move(OTHER_ADDRESS)
        client.send(encode_frames(publication("third")))
        self.assertEqual((list(world.port.sessions), len(world.gate.connections)), ([HOME], 1))

    def test_garbage_does_not_end_session(self):
        rng = random.Random(5)
        for cipher in ("null", "none", "aes"):
            world = KcpHarness(cipher=cipher)
            client = Client(world)
            client.send(binary_stream(publication()))

            conv = (77).to_bytes(4, "little")
            noise = [conv + bytes([rng.randrange(81, 85)]) + rng.randbytes(rng.randrange(60)) for _ in range(300)]
            noise += [rng.randbytes(4) + bytes([rng.randrange(0xF1, 0xF4), 0]) + rng.randbytes(30) for _ in range(300)]
            sealer = cipher_for(world.settings)
            batch = [(sealer.seal(datagram, rng.randbytes(sealer.nonce_bytes)), HOME) for datagram in noise]
            world.port.receive(
                [(datagram, HOME) for datagram, _ in batch if rng.random() < 0.1] if cipher == "null" else batch
            )
            world.clock.advance(0)
            self.assertEqual(list(world.port.sessions), [HOME])


class SmuxTests(SynchronousTestCase):
    def open_streams(self, world: KcpHarness, version: int, count: int = 1) -> tuple[Client, smux.Smux]:
        client = Client(world)
        mux = smux.Smux(True, version)
        for _ in range(count):
            sid = mux.open()
            mux.send(sid, binary_stream(publication(f"s{sid}")))
        self.exchange(client, mux)
        return client, mux

    def exchange(self, client: Client, mux: smux.Smux) -> list[smux.Event]:
        """Send the multiplexer's pending output, and return the events from the response."""
        output, mux.output = mux.output, []
        client.got = b""
        client.send(b"".join(output))
        received, client.got = client.got, b""
        return mux.input(received) if received else []

    def test_each_stream_is_a_connection(self):
        for version in (1, 2):
            world = KcpHarness()
            client, mux = self.open_streams(world, version, 3)
            self.assertEqual([connection.names for connection in world.gate.connections], [["s3"], ["s5"], ["s7"]])

            mux.input(client.got)
            mux.finish(5)
            self.assertIn(("ended", 5, b""), self.exchange(client, mux))
            self.assertEqual(len(world.gate.connections[1].ends), 1)

            world.gate.connections[0].peer.close(kinds.NORMAL)
            world.clock.advance(0)
            self.assertIn(("ended", 3, b""), self.exchange(client, mux))
            # Still open: the session, stream 7, and stream 3 until the client ends it too.
            self.assertEqual(world.listener_context.open, 3)

            mux.finish(3)
            self.exchange(client, mux)
            self.assertEqual(world.listener_context.open, 2)

    def test_streams_end_with_their_session(self):
        world = KcpHarness()
        client, _ = self.open_streams(world, 2, 2)
        client.send(b"\x07" * 8)
        world.clock.advance(0)
        self.assertEqual((len(world.port.sessions), world.listener_context.open), (0, 0))
        self.assertEqual([len(connection.ends) for connection in world.gate.connections], [1, 1])

    def test_keep_alive_is_sent_and_required(self):
        world = KcpHarness(idle_timeout_s=1000)
        client, _ = self.open_streams(world, 1)
        client.got = b""
        world.pass_time(25)
        self.assertIn(smux._HEADER.pack(1, smux.NOP, 0, 0), client.got)
        world.pass_time(20)
        self.assertEqual(len(world.port.sessions), 0)

    def test_session_that_relay_pauses_is_not_silent(self):
        self.patch(smux_sessions, "SMUX_BUFFERED_BYTES_MAX", 1)
        world = KcpHarness(on_receive=None, idle_timeout_s=1000)
        client, mux = self.open_streams(world, 1)
        world.gate.connections[0].peer.pause("test")
        mux.send(3, encode_stream(publication("kept")))
        self.exchange(client, mux)
        for _ in range(9):
            mux.keep_alive()
            self.exchange(client, mux)
            world.pass_time(5)
        self.assertEqual(len(world.port.sessions), 1)

    def test_paused_stream_does_not_block_others(self):
        world = KcpHarness(on_receive=None)
        client, mux = self.open_streams(world, 2, 2)
        mux.input(client.got)

        one = world.gate.connections[0].peer
        one.pause("test")
        frames = [encode_stream(publication(f"n{index}", bytes(1000))) for index in range(1000)]
        mux.send(3, b"".join(frames))
        mux.send(5, b"".join(frames[:5]))
        for _ in range(20):
            self.exchange(client, mux)
        self.assertEqual([len(connection.names) for connection in world.gate.connections], [1, 6])

        mux.finish(3)
        self.exchange(client, mux)
        self.assertEqual(world.gate.connections[0].ends, [])

        one.resume("test")
        for _ in range(20):
            world.clock.advance(0.01)
            self.exchange(client, mux)
        self.assertEqual((len(world.gate.connections[0].names), len(world.gate.connections[0].ends)), (1001, 1))

    def test_data_stays_in_order_after_pause(self):
        """New data arrives after the pause ends, but before the buffered data has been delivered."""
        world = KcpHarness(on_receive=None)
        client, mux = self.open_streams(world, 2)
        mux.input(client.got)
        connection = world.gate.connections[0]
        connection.peer.pause("test")
        for name in ("kept", "later"):
            mux.send(3, encode_stream(publication(name)))
            self.exchange(client, mux)
            connection.peer.resume("test")
        world.clock.advance(0)
        self.assertEqual(connection.names, ["s3", "kept", "later"])


class SettingsTests(SynchronousTestCase):
    def test_udp_addresses_are_parsed(self):
        for address, expected in (
            ("udp:127.0.0.1:4000", ("127.0.0.1", 4000)),
            ("udp:[::1]:0", ("::1", 0)),
            ("udp:\\:\\:1:5", ("::1", 5)),
        ):
            self.assertEqual(datagram_address(address), expected)
        for wrong in ("udp:4000", "tcp:1.2.3.4:5", "udp:1.2.3.4:x", "udp:1.2.3.4:70000", "udp::5"):
            with self.assertRaises(ConfigError):
                datagram_address(wrong)

    def test_options_override_profile(self):
        options = options_of(Kcp(profile="game", error_correction="10/3", window=99, rate_bytes_max=5, mtu=1200))
        self.assertEqual(
            (
                options.data_shards,
                options.send_window,
                options.receive_window,
                options.rate_bytes_max,
                options.mtu,
                options.nc,
            ),
            (10, 99, 99, 5, 1200, True),
        )

        with self.assertRaises(ConfigError):
            cipher_for(Kcp())
        self.assertTrue(cipher_for(Kcp(key="secret")).authenticated)
        self.assertEqual(cipher_for(Kcp(cipher="null")).overhead, 0)


class PacketSizeTests(SynchronousTestCase):
    UDP_PAYLOAD_BYTES_MAX = 1280 - 40 - 8  # without the headers of IPv6 and UDP

    def test_default_datagrams_fit_smallest_ipv6_path(self):
        for profile in PROFILES:
            server, client = Kcp(key=KEY, profile=profile), KcpSettings(key=KEY, profile=profile)
            for options in (options_of(server), client_options_of(client)):
                session = KcpSession(1, options, cipher_for(server), os.urandom)
                session.send(bytes(10_000))
                self.assertLessEqual(max(map(len, session.flush(0))), self.UDP_PAYLOAD_BYTES_MAX)

    def test_message_beyond_fragments_and_window_passes_with_peer_of_larger_datagrams(self):
        """The message needs more than 255 fragments, and more than the peer's window."""
        world = KcpHarness()
        client = Client(world, options=options_of(Kcp(mtu=1400, window=256)))
        message = publication(body=random.Random(1).randbytes(700_000))
        client.send(binary_stream(publication()))
        client.send(encode_stream(message))
        world.pass_time(5)
        self.assertTrue(client.got == encode_frames(publication(), message))
