"""Tests for the Cable protocol, using the original client's bytes."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.compat.cable.protocol import packets
from relay.compat.cable.udp import CablePort
from relay.config import Listener
from relay.config.cable import Cable, CableCopy, CableKind
from relay.core.identity import Identity
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.length_prefixed import FramedCase
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.fixtures.tls import TlsCase, TlsClient
from relay.test.support.samples.cable_packets import (
    ACCEPTED,
    AUTH_FAILED,
    CONNECT,
    DUPLICATE,
    HELLO,
    INVALID,
    KICKED,
    LARGE,
    NORMAL,
    NOT_FOUND,
    OK,
    PING,
    PING_UDP,
    PONG,
    REQUEST,
    TO_CHANNEL,
    TO_USER,
    connect,
)
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.handshake import Hello
from relay.wire.websocket import BINARY, client_frame, server_frame

CONNECT_UDP = bytes.fromhex("000d 01 0131 0132 03746f6b 01 030132")


class CableTests(FramedCase):
    protocol = "cable"

    def client(self, user: str, client: str = "c") -> WireTransport:
        transport = self.door.connect()
        self.assertEqual(self.exchange(transport, connect(user, client)), ACCEPTED)
        return transport

    def test_login_becomes_hello_and_refusals_are_reported(self) -> None:
        seen: list[Hello] = []
        identify = self.core.identify

        def checked(hello: Hello, peer: Any) -> Identity:
            seen.append(hello)
            if hello.password != "tok":
                raise errors.Unauthenticated
            return identify(hello, peer)  # type: ignore[return-value]

        self.core.identify = checked
        self.assertEqual(self.exchange(self.door.connect(), CONNECT, PING, CONNECT), ACCEPTED + PONG)
        self.assertEqual((seen[0].user, seen[0].device), ("1", "2"))

        for data, answer in ((connect("1"), AUTH_FAILED), (PING, INVALID), (CONNECT + b"\x80\0", ACCEPTED + INVALID)):
            client = self.door.connect()
            self.assertEqual((self.exchange(client, data), client.ended), (answer, "half"))

        self.door.listener_context.apply_settings(
            Listener(address="tcp:0", protocols=("cable",), cable=Cable(passwords=False))
        )
        self.exchange(self.door.connect(), CONNECT)
        self.assertEqual(seen[-1].password, "")

    def test_duplicate_login_closes_old_connection(self) -> None:
        old = self.client("u7")
        other = self.client("u7", "d")
        new = self.client("u7")
        self.assertEqual((self.exchange(old), old.ended), (DUPLICATE, "half"))
        old.lose()
        self.exchange(self.client("ann"), TO_USER)
        self.assertEqual((self.exchange(new), self.exchange(other)), (TO_USER, TO_USER))

    def test_connection_close_and_idle_ping(self) -> None:
        leaves = self.client("a")
        kicked = self.client("b")
        self.core.sessions.close(self.core.hub.sessions[self.session()], kinds.KICKED)
        self.assertEqual((self.exchange(leaves, NORMAL), leaves.ended, self.exchange(kicked)), (b"", "half", KICKED))

        silent = self.client("c")
        self.core.pass_time(self.core.config.timing.heartbeat_s * 1.6)
        self.assertEqual(self.exchange(silent), PING)

    def test_message_is_routed_by_its_target(self) -> None:
        """Without a routing table, a message goes to its user, its channel, or the procedure for its kind."""
        self.provide("cable.0")
        self.native.send(kinds.SUBSCRIBE, "c1")
        ann = self.client("ann")
        u7 = self.client("u7")
        self.core.node.subscribe(self.core.hub.sessions[self.session()], "c1")

        own = bytes.fromhex("200b 09 02 01027537 070178 6869")
        self.exchange(ann, TO_USER, TO_CHANNEL, own, HELLO, bytes.fromhex("24000d") + HELLO[2:], LARGE)
        self.assertEqual(self.exchange(u7), TO_USER + TO_CHANNEL + own)
        received = [
            (message.name, message.body, message.get(kinds.FROM_USER))
            for message in self.native.receive(kinds.EVENT, kinds.PUSH)
        ]
        pushed = [("cable.0", body, "ann") for body in (b"hello world", b"hello world", bytes(1022))]
        self.assertEqual(received, [("c1", b"hi", "ann"), *pushed])

        self.native.send(kinds.PUSH, "anything", b"hi", user="u7", metadata={"cable.1": "forged"})
        self.assertEqual(self.exchange(u7), TO_USER)

    def test_table_routes_messages_by_kind(self) -> None:
        self.use(cable=Cable(kinds=(CableKind(kind=0, to="all"), CableKind(kind=1, to="user"))))
        ann = self.client("ann")
        bob = self.client("bob")
        self.assertEqual(self.exchange(ann, HELLO, LARGE, TO_CHANNEL, b"\x20\x02\x05\0"), HELLO + LARGE)
        self.assertEqual(self.exchange(bob), HELLO + LARGE)
        self.assert_logged("dropped a message of kind 1 that names no user")

    def test_requests_work_both_ways(self) -> None:
        ann = self.client("ann")
        self.assertEqual(self.exchange(ann, REQUEST)[2:6], NOT_FOUND[2:])

        self.provide("test")
        ann.feed(REQUEST * 2)
        for call in self.native.receive(kinds.PULL):
            self.native.send(kinds.REPLY, seq=call.seq)
        self.assertEqual(self.exchange(ann), OK * 2)

        for answer, kind in ((OK, kinds.REPLY), (NOT_FOUND, kinds.ERROR)):
            seq = self.native.send(kinds.PULL, "test", user="ann")
            request = self.exchange(ann)
            self.assertEqual(request[4:], REQUEST[4:])
            ann.feed(answer[:2] + request[2:4] + answer[4:])
            self.assertEqual(self.native.reply_to(seq).kind, kind)

    def test_packets_may_span_websocket_messages(self) -> None:
        self.use("websocket")
        client = self.door.connect()
        self.assertIn(b"protocol: cable", self.exchange(client, request_head("/", "cable")).lower())
        parts = (client_frame(BINARY, chunk, MASK) for chunk in (CONNECT[:5], CONNECT[5:] + PING))
        self.assertEqual(self.exchange(client, *parts), server_frame(BINARY, ACCEPTED) + server_frame(BINARY, PONG))

    def test_shared_password_is_required(self) -> None:
        """A client without it gets no session, even if it sends more packets at once."""
        self.use(cable=Cable(shared_password="tok"))
        self.assertEqual(self.exchange(self.door.connect(), CONNECT), ACCEPTED)
        client = self.door.connect()
        self.assertEqual((self.exchange(client, connect("ann") + TO_USER)[:4], client.ended), (AUTH_FAILED, "half"))
        self.assertNotIn("ann", self.core.hub.realms["default"].users)

    def test_copies_are_published(self) -> None:
        """The original is still delivered, and a message that is dropped for lack of a destination has no copy."""
        rules = CableKind(kind=0, to="user"), CableKind(kind=1, to="none")
        copies = tuple(CableCopy(kind=kind, channel=f"copies.{kind}") for kind in (0, 1))
        self.use(cable=Cable(kinds=rules, copies=copies))
        self.native.send(kinds.SUBSCRIBE, "copies.*")
        self.assertEqual(self.exchange(self.client("u7", "phone"), TO_USER, HELLO, TO_CHANNEL), TO_USER)
        self.assertEqual(
            [(message.name, message.body, message.get(kinds.METADATA)) for message in self.native.receive(kinds.EVENT)],
            [
                ("copies.0", b"hi", {"toUser": "u7", "fromClient": "phone"}),
                ("copies.1", b"hi", {"toChannel": "c1", "fromClient": "phone"}),
            ],
        )

    def test_origin_of_go_client_is_ignored(self) -> None:
        """A browser with that origin is still rejected, and so is any other origin."""
        self.use("websocket")
        for headers, status in (
            ({"Origin": "http://localhostt"}, b"101"),
            ({"Origin": "http://localhostt", "User-Agent": "Mozilla/5.0"}, b"403"),
            ({"Origin": "http://localhostt.example"}, b"403"),
        ):
            self.assertEqual(self.exchange(self.door.connect(), request_head("/", "cable", headers))[9:12], status)

    def test_udp_client_is_identified_by_address(self) -> None:
        sent: list[tuple[bytes, int]] = []

        class Socket:
            def send(self, datagrams: list[bytes], place: tuple[str, int]) -> None:
                sent.extend((datagram, place[1]) for datagram in datagrams)

            def close(self) -> None:
                sent.append((b"closed", 0))

        port = CablePort(self.door.factory, self.door.clock)
        port.open(Socket())  # type: ignore[arg-type]

        def said(number: int, *datagrams: bytes) -> list[tuple[bytes, int]]:
            sent.clear()
            port.receive([(datagram, ("192.0.2.7", number)) for datagram in datagrams])
            self.door.turn()
            return sent

        self.assertEqual(said(1, CONNECT_UDP, PING_UDP, PING_UDP[:-1], b""), [(ACCEPTED, 1), (PONG, 1)])
        self.assertEqual((said(2, PING_UDP), port.ignored), ([], 3))
        self.assertEqual(said(1, CONNECT_UDP), [(ACCEPTED, 1)])
        self.assertEqual(sorted(said(2, CONNECT_UDP)), [(ACCEPTED, 2), (DUPLICATE, 1)])

        with capturedLogs() as logged:
            for body in (bytes(1018), bytes(70_000), bytes(1017)):
                self.native.send(kinds.PUSH, "x", body, user="1")
            self.assertEqual([len(datagram) for datagram, _ in said(2)], [1024])
        self.assertIn("a packet of 1025 bytes is dropped", "".join(map(formatEvent, logged)))

        port.stopListening()
        self.assertEqual((said(3, connect("x"))[:], said(2, NORMAL)), ([], [(b"closed", 0)]))
        self.assertEqual(self.door.listener_context.open, 0)

    @given(st.integers(0, 7), st.integers(0, 2**34 - 1) | st.sampled_from((1023, 1024, 2**18 - 1, 2**18, 2**26)))
    @runs(200)
    def test_shortest_header_is_used(self, type_: int, size: int) -> None:
        head = packets.encode_header(type_, size)
        self.assertEqual((head[0] >> 4, packets.packet_size(head, 0)), (type_, len(head) + size))
        self.assertEqual(len(head), 2 + sum(size >= 2**bits for bits in (10, 18, 26)))

    def test_parser_handles_chunking_and_corruption(self) -> None:
        self.assert_parses(lambda: (CONNECT, PING, TO_USER, TO_CHANNEL, REQUEST, OK, NORMAL), b"\x0f\xff\xff\xff\xff")


class TlsTests(TlsCase):
    """Cable's client reads a packet's body with one call, which returns at most one TLS record."""

    def test_no_body_spans_two_records(self) -> None:
        core = Core()
        door = self.door("cable")
        door.listener_context.gate = core.gate
        client = TlsClient(door.connect(), spoken=())
        client.send(connect("ann"))
        door.turn()
        client.pump()
        self.assertEqual(client.received, ACCEPTED)

        payloads = [bytes(100)] * 400 + [bytes(16_377), bytes(5000), bytes(100)]
        sender = core.connect("bob")
        for payload in payloads:
            sender.send(kinds.PUSH, "cable.0", payload, user="ann")
        door.turn()

        client.tls.bio_write(client.transport.take())
        for payload in payloads:
            body = b"\0" + packets.encode_properties({packets.USER: "ann"}) + payload
            head = packets.encode_header(packets.MESSAGE, len(body))
            self.assertEqual((client.tls.recv(len(head)), client.tls.recv(len(body))), (head, body))


class FastPathTests(SynchronousTestCase):
    """Compares the optimized parser with the general one."""

    @given(st.integers(0, 255), st.text(max_size=4), st.sampled_from((b"", b"hi", bytes(1024))), st.data())
    @runs(300)
    def test_to_user(self, kind: int, user: str, payload: bytes, more: st.DataObject) -> None:
        data = bytearray(
            packets.encode_packet(
                packets.MESSAGE, bytes((kind,)) + packets.encode_properties({packets.USER: user}) + payload
            )
        )
        self.assertEqual(packets.packet_size(bytes(data), 0), len(data))
        self.assertEqual(packets.decode_direct_message(bytes(data)), (kind, user, payload))

        data[more.draw(st.integers(0, min(len(data) - 1, 8)))] = more.draw(st.integers(0, 255))
        parsed = packets.decode_direct_message(bytes(data))
        body = packets.Reader(bytes(data))
        if parsed is not None:
            expected = packets.MESSAGE, parsed[0], {packets.USER: parsed[1]}, parsed[2]
            self.assertEqual((body.type, body.read_byte(), body.read_properties(), body.read_payload()), expected)
