"""Tests that a peer that sends continuously does not starve other sockets on the uvloop reactor."""

from __future__ import annotations

import socket
import ssl
import struct
import threading
import time
import zlib
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from twisted.internet.error import ConnectionLost
from twisted.internet.task import deferLater

from relay.reactor import iteration, read_queue
from relay.test.support.fixtures.reactor import ReactorTestCase, Recorder, Recorders
from relay.test.support.polling import until_twisted
from relay.test.support.servers.certificates import private_certificate

SENT = b"".join(number.to_bytes(4) for number in range(6_000_000))

PORTION_BYTES = 64 * 1024
PORTION_S = 1.1 * iteration.LARGE_READS_S
#: What ``Slow`` gets in one turn: less than a portion before the deadline, and then the portion that passes it.
TURN_BYTES_MAX = 2 * PORTION_BYTES - 1
#: TLS may also complete a record of the turn before.
TLS_TURN_BYTES_MAX = TURN_BYTES_MAX + 16 * 1024

Listen = Callable[[Recorders], Any]
Connect = Callable[[Any], socket.socket]


class Slow(Recorder):
    """Needs longer than ``LARGE_READS_S`` for a full portion, and counts the bytes of each call and each turn."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[int] = []
        self.turns: list[int] = []
        self.checksum = 0
        self._counting = False

    def dataReceived(self, data: bytes) -> None:
        if not self._counting:
            self._counting = True
            self.turns.append(0)
            self.wire.reactor.turn.loop.call_soon(self._next)
        self.calls.append(len(data))
        self.turns[-1] += len(data)
        self.checksum = zlib.crc32(data, self.checksum)
        time.sleep(PORTION_S * len(data) / PORTION_BYTES)

    def _next(self) -> None:
        self._counting = False


class Pausing(Slow):
    """Pauses at the end of each iteration that delivered data, and resumes shortly afterwards."""

    def __init__(self) -> None:
        super().__init__()
        self.reads_while_paused = 0
        self._paused = False

    def dataReceived(self, data: bytes) -> None:
        super().dataReceived(data)
        self.reads_while_paused += self._paused
        self.wire.reactor.callAtTurnEnd(self._pause)

    def _pause(self) -> None:
        self._paused = True
        self.wire.pauseProducing()
        self.wire.reactor.callLater(0.001, self._resume)

    def _resume(self) -> None:
        self._paused = False
        self.wire.resumeProducing()


class PausingAtOnce(Pausing):
    """Pauses from within every third ``dataReceived``."""

    def dataReceived(self, data):
        Slow.dataReceived(self, data)
        self.reads_while_paused += self._paused
        if len(self.calls) % 3 == 0:
            self._pause()


class Answering(Slow):
    """Responds once it has received ``size`` bytes."""

    def __init__(self, size):
        super().__init__()
        self.size = size

    def dataReceived(self, data):
        super().dataReceived(data)
        if sum(self.calls) == self.size:
            self.wire.write(b"done")


class BusyPeerTests(ReactorTestCase):
    """One peer sends as fast as it can, from a thread."""

    def flood(self, protocol: Slow, listen: Listen, connect: Connect) -> None:
        """Make ``protocol`` receive ``SENT`` from a peer in another thread."""

        def send(address: Any) -> None:
            with connect(address) as peer:
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * 1024 * 1024)
                peer.sendall(SENT)

        async def body() -> None:
            port = listen(Recorders(lambda: protocol))
            sender = threading.Thread(target=send, args=(port.getHost(),))
            sender.start()
            await protocol.lost
            sender.join()
            await port.stopListening()

        self.drive(body)
        self.assertEqual((sum(protocol.turns), protocol.checksum), (len(SENT), zlib.crc32(SENT)))

    def listen_tcp(self, servers: Recorders) -> Any:
        return self.reactor.listenTCP(0, servers, interface="127.0.0.1")

    def test_busy_tcp_peer_does_not_starve_others(self) -> None:
        protocol = Slow()
        self.flood(protocol, self.listen_tcp, _connect)
        self.assertLessEqual(max(protocol.turns), TURN_BYTES_MAX)

    def test_busy_tls_peer_does_not_starve_others(self) -> None:
        options = private_certificate().options()
        protocol = Slow()
        self.flood(
            protocol, lambda servers: self.reactor.listenSSL(0, servers, options, interface="127.0.0.1"), _connect_tls
        )
        self.assertLessEqual(max(protocol.turns), TLS_TURN_BYTES_MAX)

    def test_busy_unix_peer_does_not_starve_others(self) -> None:
        protocol = Slow()
        self.flood(protocol, lambda servers: self.reactor.listenUNIX("busy", servers), _connect_unix)
        self.assertLessEqual(max(protocol.turns), TURN_BYTES_MAX)

    def test_paused_protocol_gets_data_after_resume(self) -> None:
        protocol = Pausing()
        self.flood(protocol, self.listen_tcp, _connect)
        self.assertEqual(protocol.reads_while_paused, 0)

    def test_iteration_delivers_one_whole_read_while_time_remains(self):
        self.patch(iteration, "LARGE_READS_S", 3600.0)
        protocol = Slow()
        self.flood(protocol, self.listen_tcp, _connect)
        self.assertEqual(max(protocol.calls), PORTION_BYTES)
        self.assertGreater(max(protocol.turns), PORTION_BYTES)
        self.assertLessEqual(max(protocol.turns), 256_000)

    def test_pause_takes_effect_between_portions(self):
        self.patch(iteration, "LARGE_READS_S", 3600.0)
        protocol = PausingAtOnce()
        self.flood(protocol, self.listen_tcp, _connect)
        self.assertEqual(protocol.reads_while_paused, 0)

    def test_each_iteration_has_its_own_deadline(self):
        deadlines = []

        async def body():
            for _ in range(2):
                deadlines.append((self.reactor.turn.read_deadline(), self.reactor.turn.read_deadline()))
                await self.turns()

        self.drive(body)
        (first, again), (second, _) = deadlines
        self.assertEqual(first, again)
        self.assertGreater(second, first)

    def test_response_to_large_request_survives_half_close(self):
        responses = []

        def ask(address, size):
            with _connect(address) as peer:
                peer.sendall(SENT[:size])
                peer.shutdown(socket.SHUT_WR)
                responses.append(peer.recv(10))

        sizes = (70_000, 150_000, 256_000, 512_000)

        async def body():
            for size in sizes:
                protocol = Answering(size)
                port = self.listen_tcp(Recorders(lambda protocol=protocol: protocol))
                sender = threading.Thread(target=ask, args=(port.getHost(), size))
                sender.start()
                await protocol.lost
                sender.join()
                await port.stopListening()

        self.drive(body)
        self.assertEqual(responses, [b"done"] * len(sizes))


class TakingTurnsTests(ReactorTestCase):
    """The reactor has no time for direct reads, and serves one queued read of each priority per iteration."""

    def setUp(self):
        super().setUp()
        self.patch(iteration, "DIRECT_READS_S", -1.0)
        self.patch(read_queue, "SERVE_UNTIL_S", dict.fromkeys(read_queue.Priority, 0.0))
        self.patch(read_queue, "SHARE_S_MIN", 0.0)

    def order_of_delivery(self, sizes, is_last_exempt=False):
        """Let one peer for each size send that much and close, all before the next poll. Return the sizes read."""
        delivered = []
        protocols = [Recorder() for _ in sizes]
        for protocol in protocols:
            protocol.dataReceived = lambda data: delivered.append(len(data))

        async def body():
            port = self.reactor.listenUNIX("turns", Recorders(iter(protocols).__next__))
            peers = []
            for protocol in protocols:
                peers.append(_connect_unix(port.getHost()))
                while not protocol.connected:
                    await deferLater(self.reactor, 0.001)
            await self.turns()  # uvloop starts reading an iteration after accepting.
            if is_last_exempt:
                protocols[-1].wire.takes_turns = False
            for peer, size in zip(peers, sizes, strict=True):
                peer.sendall(bytes(size))
                peer.close()
            for protocol in protocols:
                await protocol.lost
            await port.stopListening()

        self.drive(body)
        return delivered

    def test_small_read_overtakes_large_ones(self):
        self.assertEqual(self.order_of_delivery([8000, 8000, 8000, 10]), [10, 8000, 8000, 8000])

    def test_moderate_read_overtakes_those_of_busy_connections(self):
        self.assertEqual(self.order_of_delivery([60_000, 60_000, 8000]), [8000, 60_000, 60_000])

    def test_small_reads_do_not_starve_a_large_one(self):
        self.assertEqual(self.order_of_delivery([10, 10, 10, 8000]), [10, 8000, 10, 10])

    def test_exempt_connection_goes_first(self):
        self.assertEqual(self.order_of_delivery([10, 10, 8000], is_last_exempt=True), [8000, 10, 10])

    def test_response_to_small_read_does_not_wait_for_large_ones(self):
        unsent = []

        async def body():
            quiet, quiet_peer = await self.pair()
            busy, busy_peer = await self.pair()
            quiet.dataReceived = quiet.wire.write
            busy.dataReceived = lambda data: unsent.append(quiet.wire.unsent)
            await self.turns()
            busy_peer.wire.write(bytes(8000))
            quiet_peer.wire.write(b"ping")
            await until_twisted(self.reactor, lambda: unsent and quiet_peer.data)

        self.drive(body)
        self.assertEqual(unsent, [0])

    def test_connection_is_read_in_every_iteration(self):
        events = []

        def note_iteration():
            events.append("iteration")
            if events.count("read") < 3:
                self.reactor.callAtTurnEnd(note_iteration)

        def request_more(peer, data):
            events.append("read")
            if len(events) == 1:
                self.reactor.callAtTurnEnd(note_iteration)
            if events.count("read") < 3:
                peer.sendall(b"ping")

        async def body():
            protocol = Recorder()
            port = self.reactor.listenUNIX("pings", Recorders(lambda: protocol))
            with _connect_unix(port.getHost()) as peer:
                protocol.dataReceived = partial(request_more, peer)
                peer.sendall(b"ping")
                await until_twisted(self.reactor, lambda: events.count("read") == 3)
            await port.stopListening()

        self.drive(body)
        self.assertEqual(events, ["read", "iteration"] * 3)

    def test_sockets_of_peers_that_leave_together_are_closed_in_turn(self):
        protocols = [Recorder() for _ in range(3)]
        open_counts = []

        def count_open_sockets(reason):
            open_counts.append(sum(protocol.wire.fileno() >= 0 for protocol in protocols))

        async def body():
            port = self.reactor.listenUNIX("leaving", Recorders(iter(protocols).__next__))
            peers = [_connect_unix(port.getHost()) for _ in protocols]
            await until_twisted(self.reactor, lambda: all(protocol.connected for protocol in protocols))
            for peer, protocol in zip(peers, protocols, strict=True):
                protocol.lost.addCallback(count_open_sockets)
                peer.close()
            for protocol in protocols:
                await protocol.lost
            await port.stopListening()

        self.drive(body)
        self.assertEqual(open_counts, [2, 1, 0])

    def test_protocols_of_peers_that_reset_together_are_notified_in_turns(self):
        self.patch(iteration, "CLOSINGS_PER_ENTRY", 2)
        protocols = [Recorder() for _ in range(5)]
        notified_counts = []

        def count_notified():
            notified_counts.append(sum(protocol.reason is not None for protocol in protocols))

        async def body():
            port = self.reactor.listenTCP(0, Recorders(iter(protocols).__next__), interface="127.0.0.1")
            peers = [socket.create_connection(("127.0.0.1", port.getHost().port)) for _ in protocols]
            await until_twisted(self.reactor, lambda: all(protocol.connected for protocol in protocols))
            for peer, protocol in zip(peers, protocols, strict=True):
                protocol.lost.addCallback(lambda _: self.reactor.callAtTurnEnd(count_notified))
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                peer.close()
            await until_twisted(self.reactor, lambda: len(notified_counts) == len(protocols))
            await port.stopListening()

        self.drive(body)
        self.assertLessEqual(notified_counts[0], 2)
        for protocol in protocols:
            self.assertEqual((protocol.events, protocol.reason.type), (["made", "lost"], ConnectionLost))

    def test_small_request_overtakes_peers_that_leave(self):
        protocols = [Recorder() for _ in range(4)]
        *leaving, staying = protocols
        served_first = []

        async def body():
            port = self.reactor.listenUNIX("overtaking", Recorders(iter(protocols).__next__))
            peers = []
            for protocol in protocols:
                peers.append(_connect_unix(port.getHost()))
                await until_twisted(self.reactor, lambda protocol=protocol: protocol.connected)
            for peer, protocol in zip(peers, leaving, strict=False):
                protocol.lost.addCallback(lambda _: served_first.append(bool(staying.data)))
                peer.close()
            with peers[-1]:
                peers[-1].sendall(b"GET /healthz")
                await until_twisted(self.reactor, lambda: len(served_first) == len(leaving))
            await until_twisted(self.reactor, lambda: staying.reason)
            await port.stopListening()

        self.drive(body)
        self.assertEqual(served_first, [True] * 3)

    def test_producers_whose_sockets_drain_together_resume_in_turn(self):
        self.patch(read_queue, "SHARE_S_MAX", 0.0)
        protocols = [Recorder() for _ in range(3)]
        events = []

        def resumed():
            events.append("resumed")
            self.reactor.callAtTurnEnd(partial(events.append, "iteration"))

        async def body():
            port = self.reactor.listenUNIX("draining", Recorders(iter(protocols).__next__))
            peers = [self.enterContext(_connect_unix(port.getHost())) for _ in protocols]
            await until_twisted(self.reactor, lambda: all(protocol.connected for protocol in protocols))
            await self.turns()
            for protocol in protocols:
                producer = SimpleNamespace(pauseProducing=list, resumeProducing=resumed, stopProducing=list)
                protocol.wire.bufferSize = 0
                protocol.wire.registerProducer(producer, streaming=True)
                while not protocol.wire.producerPaused:
                    protocol.wire.write(bytes(PORTION_BYTES))
            for peer in peers:
                peer.recv(len(SENT))
            await until_twisted(self.reactor, lambda: len(events) == 6)
            await port.stopListening()

        self.drive(body)
        self.assertEqual(events, ["resumed", "iteration"] * 3)

    def test_large_reads_alternate(self):
        self.patch(iteration, "LARGE_READS_S", 0.0)
        order = self.order_of_delivery([PORTION_BYTES + 5, PORTION_BYTES + 5])
        self.assertEqual(order, [PORTION_BYTES, PORTION_BYTES, 5, 5])


def _connect(address: Any) -> socket.socket:
    return socket.create_connection(("127.0.0.1", address.port))


def _connect_tls(address: Any) -> socket.socket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(_connect(address))


def _connect_unix(address: Any) -> socket.socket:
    peer = socket.socket(socket.AF_UNIX)
    peer.connect(address.name)
    return peer
