"""Tests for QUIC without sockets: connection setup, address migration, garbage input and certificates."""

from __future__ import annotations

import gc
import random
import weakref
from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.compat.teleport.protocol import frames
from relay.config import Limits
from relay.test.support.fixtures.listener import json_lines, publication
from relay.test.support.fixtures.mqtt import connect
from relay.test.support.fixtures.quic import AWAY, HOME, Client, QuicHarness
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.quic_connection import ALPN, ALPN_MQTT, WINDOW_BYTES
from relay.wire.quic_link import APART, first_frame_bytes


class SessionTests(SynchronousTestCase):
    def test_both_encodings_work(self):
        world = QuicHarness()
        client = Client(world).connect()
        self.assertEqual(world.peers, [])
        client.send(publication("a"))
        client.send(publication("b", b"x" * 100_000))
        self.assertEqual([message.name for message in client.frames], ["a", "b"])

        lines = Client(world, AWAY).connect()
        lines.link.write(json_lines(publication("c")))
        world.settle()
        self.assertEqual([(peer.transport, peer.apart) for peer in world.peers], [("quic", APART), ("quic", 0)])
        self.assertEqual([peer.address for peer in world.peers], [HOME[0], AWAY[0]])
        self.assertIn(b'"c"', lines.data)

    def test_data_arrives_before_close(self):
        world = QuicHarness(on_receive=lambda connection, message: None)
        client = Client(world).connect()
        client.send(publication())
        (peer,) = world.peers

        for number in range(20):
            peer.send(encode_stream(publication(str(number), b"x" * 9000)))
        peer.close(kinds.NORMAL)
        world.settle(2)
        self.assertEqual(len(client.frames), 20)
        self.assertEqual(client.over, ("the peer ended the session's stream", True))
        self.assertEqual((world.port.connections, world.port.transports, world.listener_context.open), ({}, set(), 0))

    def test_client_close_reaches_core_immediately(self):
        for leave in (lambda client: client.link.close(), lambda client: client.link.finish()):
            world = QuicHarness()
            client = Client(world).connect()
            client.send(publication())
            leave(client)
            world.settle()
            self.assertEqual([clean for connection in world.gate.connections for _, clean in connection.ends], [True])
            self.assertEqual(world.port.transports, set())

    def test_idle_connection_times_out(self):
        world = QuicHarness(idle_timeout_s=20.0)
        Client(world).connect().send(publication())
        world.clients.clear()
        world.settle(19)
        self.assertEqual(len(world.port.transports), 1)
        world.settle(8)
        self.assertEqual(world.port.transports, set())

    def test_teleport_listener_keeps_idle_connections_alive(self):
        """erpc's clients send no pings. A client that has gone still times out."""
        world = QuicHarness(protocols=("teleport",), idle_timeout_s=8.0, alpn=[ALPN])
        Client(world).connect().link.write(frames.write(frames.V6, frames.Frame(frames.PUSH, b"1", "/a")))
        world.settle(20)
        self.assertEqual((len(world.port.transports), world.heard[-1].name), (1, "a"))

        world.clients.clear()
        world.settle(20)
        self.assertEqual(world.port.transports, set())

    def test_closed_connection_has_no_reference_cycles(self):
        """Calls on the closed transport must also do nothing."""
        world = QuicHarness(idle_timeout_s=20.0)
        Client(world).connect().send(publication())
        (transport,) = world.port.transports
        connection = transport.link.connection
        parts = [weakref.ref(part) for part in (connection.tls, connection._loss)]

        world.clients.clear()
        del connection
        gc.disable()
        try:
            world.settle(28)
            self.assertEqual([part() for part in parts], [None, None])
        finally:
            gc.enable()

        for call in (transport.loseConnection, transport.abortConnection, transport.pauseProducing):
            call()
        transport.write(b"late")
        transport.send_out_of_band(b"late", None)
        world.settle(1)

    def test_stalled_handshake_times_out(self):
        world = QuicHarness()
        Client(world).start()
        world.exchange()
        world.clients.clear()
        Client(world, AWAY).connect()
        self.assertEqual((len(world.port.transports), world.port.handshake_count), (2, 1))

        world.settle(11)
        self.assertEqual(
            (world.port.transports, world.port.handshake_count, world.listener_context.open), (set(), 0, 0)
        )

    def test_silent_connection_closes_cleanly(self):
        world = QuicHarness()
        client = Client(world).connect()
        (transport,) = world.port.transports
        transport.loseConnection()
        world.settle()
        self.assertEqual((world.port.transports, client.over is not None), (set(), True))

    def test_other_alpn_is_rejected(self):
        world = QuicHarness()
        client = Client(world, alpn="h3").connect()
        self.assertFalse(client.complete)
        reason, is_clean = client.connection.outcome
        self.assertIn("no common alpn protocol", reason.lower())
        self.assertFalse(is_clean)
        self.assertEqual((world.peers, world.port.transports, world.listener_context.open), ([], set(), 0))

    def test_mqtt_has_its_own_alpn(self):
        world = QuicHarness(on_receive=lambda connection, message: None, protocols=("relay", "mqtt"))
        client = Client(world, alpn=ALPN_MQTT)
        received = Mock()
        self.patch(client, "received", received)
        client.start()
        hello = connect("a", user="two\nlines")
        client.link.write(hello)
        world.settle()
        (connection,) = world.gate.connections
        self.assertEqual((connection.peer.transport, connection.messages[0].kind), ("quic", kinds.HELLO))

        connection.peer._io.write(b"\x20\x02\0\0")
        world.settle()
        received.assert_called_once_with(b"\x20\x02\0\0")
        self.assertEqual(first_frame_bytes(hello), 0)
        self.assertFalse(Client(QuicHarness(), alpn=ALPN_MQTT).connect().complete)

    def test_paused_client_is_limited_to_its_window(self):
        world = QuicHarness(on_receive=lambda connection, message: None)
        client = Client(world).connect()
        client.send(publication("first"))

        transport = world.gate.last.peer._io
        transport.pauseProducing()
        body = b"x" * 100_000
        client.send(*(publication(str(number), body) for number in range(30)))
        buffered_bytes = sum(len(chunk) for chunk in transport._buffered)
        self.assertGreater(buffered_bytes, 0)
        self.assertLessEqual(buffered_bytes, 2 * WINDOW_BYTES)
        self.assertEqual(len(world.heard), 1)

        transport.resumeProducing()
        world.settle()
        self.assertEqual([message.name for message in world.heard], ["first", *map(str, range(30))])

    def test_slow_client_pauses_its_outbox(self):
        world = QuicHarness(queue_bytes_max=200_000)
        client = Client(world).connect()
        client.send(publication("first"))
        transport = world.gate.last.peer._io
        peer = world.peers[0]

        world.clients.clear()
        for number in range(10):
            peer.send(encode_stream(publication(str(number), b"x" * 50_000)))
            world.clock.advance(0)
        self.assertTrue(transport._is_send_buffer_full)
        self.assertGreater(peer.queued_bytes(), 0)

        world.clients.append(client)
        world.settle()
        self.assertEqual([message.name for message in client.frames], ["first", *map(str, range(10))])
        self.assertFalse(transport._is_send_buffer_full)


class AddressTests(SynchronousTestCase):
    def test_new_address_is_limited_until_validated(self):
        world = QuicHarness()
        client = Client(world).connect()
        client.send(publication("a"))
        client.place = AWAY
        client.send(publication("b"))
        self.assertEqual([message.name for message in client.frames], ["a", "b"])
        self.assertEqual((world.port.migration_count, len(world.port.transports)), (1, 1))
        self.assertTrue(world.gate.last.peer._io.link.connection.proven)

    def test_forged_source_gets_at_most_triple(self):
        world = QuicHarness(on_receive=lambda connection, message: None)
        client = Client(world).connect()
        client.send(publication("a"))

        forged_address = ("203.0.113.66", 6)
        client.link.write(encode_stream(publication("b")))
        sent = client.connection.datagrams_to_send(world.now())
        world.deliver(*((datagram, forged_address) for datagram, _ in sent))
        for _ in range(20):
            world.peers[0].send(encode_stream(publication("c", b"x" * 5000)))
            world.clock.advance(0.01)
        bytes_out = sum(len(datagram) for datagram, address in world.wire.sent if address == forged_address)
        self.assertLessEqual(bytes_out, 3 * world.bytes_received[forged_address])

        world.settle(3)
        self.assertEqual(len([message for message in client.frames if message.name == "c"]), 20)

    def test_connection_ids_work_until_retired(self):
        world = QuicHarness()
        client = Client(world).connect()
        client.send(publication("a"))
        before = set(world.port.connections)
        for name in ("b", "c"):
            client.connection.change_connection_id()
            client.send(publication(name))
        self.assertEqual([message.name for message in client.frames], ["a", "b", "c"])
        self.assertNotEqual(before, set(world.port.connections))
        self.assertEqual(len(world.port.connections), len(before))

    def test_retry_follows_its_setting(self):
        for retry, count in (("always", 3), ("never", 0), ("load", 2)):
            world = QuicHarness(retry=retry, retry_from=1)
            for number in range(3):
                client = Client(world, (HOME[0], number + 1))
                client.start()
                hello = client.datagrams()  # Each of its datagrams gets a Retry.
                world.deliver(*hello)
            world.settle()
            self.assertEqual(world.port.retries, count * len(hello), retry)
            self.assertTrue(all(client.complete for client in world.clients), retry)
            self.assertEqual(world.port.handshake_count, 0)

    def test_invalid_initial_packets_count_as_load(self):
        world = QuicHarness(retry_from=10)
        rng = random.Random(7)

        def invalid_initial() -> bytes:
            ids = b"\x08" + rng.randbytes(8) + b"\x08" + rng.randbytes(8)
            return b"\xc0\0\0\0\1" + ids + b"\0" + (0x4000 | 1170).to_bytes(2) + rng.randbytes(1180)

        for _ in range(30):
            world.deliver((invalid_initial(), HOME))
        self.assertEqual((world.port.retries, world.port.ignored, world.port.transports), (20, 30, set()))

        world.clock.advance(2)
        world.deliver((invalid_initial(), HOME))
        self.assertEqual(world.port.retries, 20)

    def test_token_is_bound_to_address_and_time(self):
        world = QuicHarness(retry="always")
        for address, wait_s in ((AWAY, 0), (HOME, 40)):
            client = Client(world)
            client.start()
            world.exchange()
            (initial_with_token,) = [datagram for datagram, _ in client.connection.datagrams_to_send(world.now())][:1]
            world.clock.advance(wait_s)
            world.deliver((initial_with_token, address))
            ((answer, _),) = world.wire.take()  # A Retry packet, as if there were no token.
            self.assertEqual((answer[0] & 0xF0, world.port.transports), (0xF0, set()))
            world.clients.clear()

    def test_unknown_version_gets_version_negotiation(self):
        """A Version Negotiation packet gets no reply itself."""
        world = QuicHarness()
        head = bytes((0xC0,)) + b"\x0a\x0a\x0a\x0a" + b"\x08" + b"A" * 8 + b"\x08" + b"B" * 8
        world.deliver((head.ljust(1200, b"\0"), HOME))
        ((answer, _),) = world.wire.take()
        self.assertEqual(answer[1:5], b"\0\0\0\0")

        world.deliver((answer.ljust(1200, b"\0"), HOME), (head, HOME))
        self.assertEqual(world.wire.take(), [])

    def test_connections_and_handshakes_are_limited(self):
        world = QuicHarness(limits=Limits(connections_per_address_max=1))
        self.assertTrue(Client(world).connect().complete)
        self.assertFalse(Client(world, (HOME[0], 2)).connect().complete)
        self.assertEqual((world.listener_context.refused > 0, len(world.port.transports)), (True, 1))

        world = QuicHarness(opening_max=2, retry="never")
        for number in range(5):
            client = Client(world, (HOME[0], number + 1))
            client.start()
            world.deliver(*client.datagrams())
        self.assertEqual(world.port.handshake_count, 2)

    def test_closing_port_drains_its_connections(self):
        world = QuicHarness()
        client = Client(world).connect()
        client.send(publication("a"))

        world.port.stopListening()
        self.assertFalse(Client(world, AWAY).connect().complete)
        world.clients = [client]
        client.send(publication("b"))
        self.assertEqual([message.name for message in client.frames], ["a", "b"])

        client.link.close()
        world.settle()
        self.assertFalse(world.wire.open)


class GarbageTests(SynchronousTestCase):
    def test_spoofed_datagrams_create_no_session(self):
        world = QuicHarness(retry_from=8)
        rng = random.Random(5)
        example = Client(world)
        example.start()
        (initial,) = [datagram for datagram, _ in example.connection.datagrams_to_send(world.now())][:1]
        world.clients.clear()

        for number in range(2000):
            address = (f"203.0.113.{number % 250}", 1000 + number)
            mangled = bytearray(initial)
            mangled[rng.randrange(len(mangled))] ^= 0xFF
            batch = [
                rng.randbytes(rng.randrange(1, 1400)),
                bytes(mangled),
                initial[: rng.randrange(1, 1200)],
                bytes((0xC0 | rng.randrange(64),)) + rng.randbytes(1300),
                bytes((0x40 | rng.randrange(64),)) + rng.randbytes(50),
            ]
            world.deliver(*((datagram, address) for datagram in batch))

        for number in range(20):
            fresh = Client(world, (f"198.51.100.{number}", 5))
            fresh.start()
            world.deliver(*fresh.datagrams())

        self.assertEqual(world.peers, [])
        self.assertLessEqual(len(world.port.transports), 8 + 1)
        for datagram, address in world.wire.take():
            world.bytes_sent[address] = world.bytes_sent.get(address, 0) + len(datagram)
        for address, bytes_out in world.bytes_sent.items():
            self.assertLessEqual(bytes_out, 3 * world.bytes_received[address], address)

        world.clients.clear()
        world.settle(15)
        for address, bytes_out in world.bytes_sent.items():
            self.assertLessEqual(bytes_out, 3 * world.bytes_received[address], address)
        self.assertEqual(
            (world.port.transports, world.listener_context.open, world.listener_context.addresses.counts),
            (set(), 0, {}),
        )

    def test_damaged_datagrams_do_not_affect_connection(self):
        world = QuicHarness()
        client = Client(world).connect()
        client.send(publication("a"))
        rng = random.Random(6)

        def drop_or_corrupt(datagram: bytes, to_port: bool) -> bytes | None:
            kind = rng.random()
            if kind < 0.1:
                return None
            if kind < 0.2:
                at = rng.randrange(len(datagram))
                return datagram[:at] + bytes((datagram[at] ^ 0x55,)) + datagram[at + 1 :]
            return datagram

        world.pass_on = drop_or_corrupt
        for number in range(20):
            client.send(publication(str(number), b"x" * 3000))
            world.settle(1)
        self.assertEqual([message.name for message in client.frames], ["a", *map(str, range(20))])


class CertificateTests(SynchronousTestCase):
    def test_refusal_of_another_name_mentions_the_certificate(self):
        client = Client(QuicHarness())
        client.connection.configuration.server_name = "other.example"
        self.assertFalse(client.connect().complete)
        reason, _ = client.connection.outcome
        self.assertIn("certificate", reason)

    def test_reload_affects_only_new_connections(self):
        world = QuicHarness()
        old = Client(world).connect()
        old.send(publication("a"))

        make_certificate(world.folder)
        new = Client(world, AWAY)
        new.connect()
        self.assertFalse(new.complete)  # This client trusts only the new certificate.

        world.clients.remove(new)
        world.contexts.check()
        self.assertTrue(Client(world, ("192.0.2.8", 1)).connect().complete)
        old.send(publication("b"))
        self.assertEqual([message.name for message in old.frames], ["a", "b"])
