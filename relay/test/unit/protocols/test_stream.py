"""Tests for stream connections, from the first byte to the core, including every limit."""

from __future__ import annotations

import weakref
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import IProtocol, IProtocolFactory
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.config import Limits, Timing
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.protocols.listener_context import host_of
from relay.protocols.rejection import RejectionProtocol
from relay.test.support.fixtures.listener import (
    CLIENT,
    LOCAL,
    ListenerHarness,
    binary_stream,
    echo,
    json_lines,
    publication,
)
from relay.wire import kinds
from relay.wire.binary import FRAME_BYTES_MAX_AT_FIRST, encode_stream
from relay.wire.message import Message
from relay.wire.text import encode_line

NAMES = ["one", "two", "three"]
MESSAGES = [publication(name) for name in NAMES]


def fail_at(name: str) -> Any:
    """Return a receive callback that raises an exception for the message called ``name``."""

    def on_receive(connection: Any, message: Message) -> None:
        if message.name == name:
            raise ZeroDivisionError(name)

    return on_receive


class FirstBytesTests(SynchronousTestCase):
    def test_connection_objects_are_twisted_protocols(self):
        door = ListenerHarness()
        transport = door.connect()
        self.assertTrue(verifyObject(IProtocolFactory, door.factory))
        self.assertTrue(verifyObject(IProtocol, transport.protocol))
        transport.feed(binary_stream())
        self.assertTrue(verifyObject(IProtocol, transport.protocol))

    def test_preface_selects_binary_encoding(self):
        door = ListenerHarness()
        door.connect().feed(binary_stream(*MESSAGES))
        self.assertEqual((door.gate.last.names, door.gate.last.peer.dialect), (NAMES, "relay.binary"))

    def test_brace_selects_json_encoding(self):
        door = ListenerHarness()
        door.connect().feed(json_lines(*MESSAGES))
        self.assertEqual((door.gate.last.names, door.gate.last.peer.dialect), (NAMES, "relay.json"))

    def test_tcp_and_unix_are_distinguished(self):
        door = ListenerHarness()
        for address, label in ((CLIENT, "tcp"), (LOCAL, "unix")):
            transport = door.connect(address)
            transport.feed(binary_stream())
            self.assertEqual((door.gate.last.peer.transport, transport.nodelay), (label, label == "tcp"))

    def test_nodelay_false_keeps_nagle(self):
        self.assertFalse(ListenerHarness(nodelay=False).connect().nodelay)

    def test_client_address_is_normalized(self):
        for address, host in (
            (IPv4Address("TCP", "192.0.2.1", 5), "192.0.2.1"),
            (IPv6Address("TCP", "2001:db8::1", 5), "2001:db8::1"),
            (IPv6Address("TCP", "::ffff:192.0.2.1", 5), "192.0.2.1"),
            (IPv6Address("TCP", "::ffff:c000:201", 5), "192.0.2.1"),
            (LOCAL, ""),
        ):
            self.assertEqual(host_of(address), host)

    def test_unknown_protocol_closes_connection(self):
        door = ListenerHarness()
        transport = door.connect()
        transport.feed(b"SSH-2.0-x\r\n")
        self.assertEqual((transport.ended, door.listener_context.unknown, door.gate.connections), ("lost", 1, []))

    def test_http_client_is_told_that_http_is_disabled(self):
        door = ListenerHarness("relay")
        transport = door.connect()
        transport.feed(b"GET / HTTP/1.1\r\n\r\n")
        self.assertEqual((transport.ended, door.listener_context.unknown, door.gate.connections), ("lost", 1, []))
        self.assertTrue(transport.value().startswith(b"HTTP/1.1 400 "))

    def test_input_after_unknown_protocol_is_ignored(self):
        """TLS keeps delivering data until the peer has closed too."""
        door = ListenerHarness()
        transport = door.connect()
        protocol = transport.protocol
        transport.feed(b"?")
        protocol.dataReceived(binary_stream(*MESSAGES))
        self.assertEqual((door.listener_context.unknown, door.gate.connections, transport.protocol), (1, [], protocol))

    @settings(max_examples=60)
    @given(st.sampled_from([binary_stream, json_lines]), st.lists(st.integers(1, 40), max_size=30))
    def test_messages_are_independent_of_chunking(self, form, sizes):
        door = ListenerHarness()
        transport = door.connect()
        data = form(*MESSAGES)
        for size in sizes:
            transport.feed(data[:size])
            data = data[size:]
        transport.feed(data)
        self.assertEqual(door.gate.last.names, NAMES)

    @settings(max_examples=150)
    @given(st.binary(max_size=64), st.sampled_from([b"", kinds.PREFACE, b"{", binary_stream(publication())]))
    def test_garbage_closes_only_its_connection(self, data, prefix):
        door = ListenerHarness()
        transport = door.connect()
        transport.feed(prefix + data, step=7)
        for connection in door.gate.connections:
            self.assertLessEqual(len(connection.errors), 1)
            self.assertEqual(bool(connection.errors), transport.ended != "")
        transport.lose()
        door.connect().feed(binary_stream(*MESSAGES))
        self.assertEqual(door.gate.last.names, NAMES)


class SilenceTests(SynchronousTestCase):
    def test_ten_thousand_silent_connections_time_out(self):
        door = ListenerHarness(
            timing=Timing(handshake_timeout_s=3.0), limits=Limits(connections_per_address_max=10_000)
        )
        for _ in range(10_000):
            door.connect()
        door.pass_time(2.5)
        self.assertEqual((door.listener_context.open, door.listener_context.expired), (10_000, 0))

        door.pass_time(1.0)
        self.assertEqual((door.listener_context.open, door.listener_context.expired, len(door.wheel)), (0, 10_000, 0))

    def test_silent_connections_count_for_their_address(self):
        door = ListenerHarness(limits=Limits(connections_per_address_max=3))
        first = door.connect()
        door.connect()
        door.connect()
        self.assertIsInstance(door.connect().protocol, RejectionProtocol)

        first.lose()
        door.connect()
        self.assertEqual((door.listener_context.refused, sum(door.listener_context.addresses.counts.values())), (1, 3))

    def test_trickling_bytes_do_not_extend_timeout(self):
        door = ListenerHarness(timing=Timing(handshake_timeout_s=3.0))
        transport = door.connect()
        for byte in kinds.PREFACE:
            transport.feed(bytes([byte]))
            door.pass_time(1.0)
        self.assertEqual((transport.ended, door.listener_context.open), ("aborted", 0))

    def test_core_handles_timeouts_once_peer_exists(self):
        door = ListenerHarness(timing=Timing(handshake_timeout_s=3.0))
        transport = door.connect()
        transport.feed(kinds.PREFACE)
        door.pass_time(10)
        self.assertEqual((transport.ended, len(door.wheel)), ("", 0))

    def test_early_close_leaves_no_timer(self):
        door = ListenerHarness()
        door.connect().lose()
        self.assertEqual((door.listener_context.open, len(door.wheel)), (0, 0))


class AdmissionTests(SynchronousTestCase):
    def test_refused_by_the_gate(self):
        door = ListenerHarness()
        door.gate.refuse[CLIENT.host] = kinds.LIMIT
        self.assertIsNone(door.attempt())
        self.assertEqual(
            (door.gate.asked, door.listener_context.refused, door.listener_context.open),
            ([(CLIENT.host, "test")], 1, 0),
        )

    def test_unnamed_listener_is_named_by_address(self):
        door = ListenerHarness(name="")
        door.connect()
        self.assertEqual(door.gate.asked, [(CLIENT.host, "tcp:0")])

    def test_connection_limit_counts_handshakes(self):
        door = ListenerHarness(limits=Limits(connections_max=3))
        for _ in range(3):
            door.connect()
        self.assertIsInstance(door.connect().protocol, RejectionProtocol)
        door.transports[0].lose()
        self.assertNotIsInstance(door.connect().protocol, RejectionProtocol)

    def test_connections_over_accept_rate_are_closed(self):
        door = ListenerHarness(limits=Limits(accepts_per_s_max=10))

        def count_admitted() -> int:
            return sum(door.attempt() is not None for _ in range(50))

        self.assertIn(count_admitted(), (10, 11))
        self.assertLessEqual(count_admitted(), 1)
        door.clock.advance(1.0)
        self.assertIn(count_admitted(), (9, 10, 11))

    def test_stopped_listener_accepts_nothing(self):
        door = ListenerHarness()
        door.factory.accepting = False
        self.assertIsNone(door.attempt())

    def test_gate_error_refuses_connection(self):
        door = ListenerHarness()
        door.gate.asked = None  # type: ignore[assignment]  # makes the admission check raise
        self.assertIsNone(door.attempt())
        self.assertEqual(len(self.flushLoggedErrors(AttributeError)), 1)


class ConversationTests(SynchronousTestCase):
    def test_output_is_flushed_in_one_write(self):
        door = ListenerHarness(on_receive=echo)
        transport = door.connect()
        transport.feed(binary_stream(*MESSAGES))
        self.assertEqual(transport.take(), b"")
        door.turn()
        self.assertEqual(transport.take(), b"".join(map(encode_stream, MESSAGES)))

    def test_output_waits_for_full_transport(self):
        door = ListenerHarness(on_receive=echo)
        transport = door.connect()
        transport.feed(binary_stream(MESSAGES[0]))
        door.turn()
        transport.take()

        transport.producer.pauseProducing()
        transport.feed(b"".join(map(encode_stream, MESSAGES[1:])))
        door.turn()
        self.assertEqual(transport.take(), b"")

        transport.producer.resumeProducing()
        self.assertEqual(transport.take(), b"".join(map(encode_stream, MESSAGES[1:])))

    def test_first_frame_is_bounded(self):
        """The first frame has a fixed limit, whatever ``frame_bytes_max`` allows."""
        door = ListenerHarness(limits=Limits(frame_bytes_max=1_000_000))
        door.connect().feed(binary_stream(publication(body=b"x" * FRAME_BYTES_MAX_AT_FIRST)))
        self.assertIsInstance(door.gate.last.errors[0], FrameTooLarge)
        self.assertEqual(door.gate.last.peer.ended, "closed: too_large")

    def test_later_frames_are_bounded(self):
        for form, encode in ((binary_stream, encode_stream), (json_lines, encode_line)):
            door = ListenerHarness(limits=Limits(frame_bytes_max=100_000))
            transport = door.connect()
            transport.feed(form(publication()))
            transport.feed(encode(publication(body=b"x" * 99_000)))
            self.assertEqual((len(door.gate.last.messages), door.gate.last.errors), (2, []))
            transport.feed(encode(publication(body=b"x" * 100_000)))
            self.assertIsInstance(door.gate.last.errors[0], FrameTooLarge)

    def test_frames_before_bad_input_are_delivered(self):
        door = ListenerHarness()
        transport = door.connect()
        transport.feed(binary_stream(*MESSAGES) + b"\x00" * 16)
        transport.feed(b"".join(map(encode_stream, MESSAGES)))
        connection = door.gate.last
        self.assertEqual(connection.names, NAMES)
        self.assertEqual([type(error) for error in connection.errors], [RemoteProtocolError])
        self.assertEqual((connection.peer.ended, transport.ended), ("closed: protocol", "half"))

    def test_nothing_is_delivered_after_close(self):

        def close(connection: Any, message: Message) -> None:
            if message.name == "two":
                connection.peer.close(kinds.KICKED)

        for form in (binary_stream, json_lines):
            door = ListenerHarness(on_receive=close)
            door.connect().feed(form(*MESSAGES))
            self.assertEqual(door.gate.last.names, ["one", "two"])

    def test_close_is_reported_once(self):
        door = ListenerHarness()
        transport = door.connect()
        transport.feed(binary_stream(*MESSAGES))
        transport.lose()
        self.assertEqual(([clean for _, clean in door.gate.last.ends], door.listener_context.open), ([True], 0))

    def test_closed_connection_is_freed(self):
        door = ListenerHarness()
        transport = door.connect()
        pending_connection = weakref.ref(transport.protocol.pending)
        transport.feed(binary_stream(*MESSAGES))
        self.assertIsNone(pending_connection())

        protocol = transport.protocol
        peer = door.gate.last.peer
        transport.lose()
        self.assertEqual((protocol.connection, protocol.transport, peer._io), (None, None, None))

    def test_internal_error_closes_only_its_connection(self):
        door = ListenerHarness(on_receive=fail_at("two"))
        other = door.connect()
        other.feed(binary_stream(MESSAGES[0]))
        door.connect().feed(binary_stream(*MESSAGES))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual((door.gate.last.names, door.gate.last.peer.ended), (["one", "two"], "closed: internal"))

        other.feed(encode_stream(MESSAGES[2]))
        self.assertEqual(door.gate.connections[0].names, ["one", "three"])

    def test_internal_error_on_connect_is_contained(self):
        door = ListenerHarness()
        door.gate.connections = None  # type: ignore[assignment]  # makes accepting the peer raise
        transport = door.connect()
        transport.feed(binary_stream(*MESSAGES))
        self.assertEqual(len(self.flushLoggedErrors(AttributeError)), 1)
        self.assertEqual(transport.ended, "half")
        transport.lose()
        self.assertEqual(door.listener_context.open, 0)

    def test_internal_error_on_disconnect_is_contained(self):
        door = ListenerHarness()
        transport = door.connect()
        transport.feed(binary_stream(*MESSAGES))
        door.gate.last.ends = None  # type: ignore[assignment]  # makes the close callback raise
        transport.lose()
        self.assertEqual((len(self.flushLoggedErrors(AttributeError)), door.listener_context.open), (1, 0))
