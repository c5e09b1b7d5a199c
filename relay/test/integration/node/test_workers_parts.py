"""Tests for the components of a multi-worker node, without starting processes."""

from __future__ import annotations

import errno
import os
import socket
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock
from twisted.logger import capturedLogs
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Listener, Proxies
from relay.config.auth import Auth, Jwt
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.peek import needs_persistent_session
from relay.errors import Full, InternalError, NotFound, RelayError, Unavailable
from relay.interfaces.records import HistoryAppend, Retention
from relay.internode import history_fanout, peer_rpc
from relay.internode.history_fanout import HistoryFanout
from relay.internode.remote_history import StoredPublication
from relay.node.workers import control_channel, supervisor
from relay.node.workers.control_channel import ControlMessage
from relay.node.workers.deployment import PrimaryWorker
from relay.node.workers.http_handoff import (
    DRAIN_TIMEOUT_S,
    LENGTH,
    ClientEnd,
    HandoffHeader,
    HandoffReceiver,
    HttpHandoff,
)
from relay.node.workers.links import WorkerLinkService
from relay.node.workers.shared_tables import WorkerTables
from relay.node.workers.sockets import SharedSockets
from relay.node.workers.supervisor import Worker
from relay.protocols.listener_context import PendingConnection
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.listener import ListenerHarness, request_head
from relay.wire import kinds


class Outcomes(list[Any]):
    """Collects the result of each request, or its error's type and outcome."""

    def __call__(self, result: object, error: RelayError | None) -> None:
        self.append(result if error is None else (type(error), error.outcome))


class WorkTests(SynchronousTestCase):
    """Worker 1 sends requests to worker 0, which doubles numbers."""

    def setUp(self) -> None:
        self.cluster = MessageCluster(2)
        self.first, self.other = (self.cluster.worker_rpc(node) for node in (1, 2))
        self.first.register_with_sender("double", int, self.double)
        self.outcomes = Outcomes()

    def double(self, worker: int, number: int) -> int:
        if number < 0:
            raise Full("no negative numbers")
        return 2 * number

    def request(self, number: int, what: str = "double") -> None:
        self.other.request(0, what, number, int, self.outcomes)

    def test_replies_and_errors_return_in_order(self) -> None:
        self.cluster.settle()
        self.request(21)
        self.request(-1)
        self.request(1, "halve")
        self.cluster.settle()
        self.assertEqual(self.outcomes, [42, (Full, "not_done"), (NotFound, "not_done")])

    def call(self, number: int) -> Deferred[int]:
        return self.other.call(0, "double", number, int)

    def test_call_returns_the_result(self) -> None:
        self.cluster.settle()
        response = self.call(21)
        self.cluster.settle()
        self.assertEqual(self.successResultOf(response), 42)

    def test_call_fails_with_the_handlers_error(self) -> None:
        self.failureResultOf(self.first.call(0, "double", -1, int), Full)

    def test_cancelled_call_is_forgotten(self) -> None:
        self.cluster.settle()
        response = self.call(21)
        response.cancel()
        self.assertFalse(self.other._pending)
        self.cluster.settle()
        self.failureResultOf(response, CancelledError)

    def test_call_to_a_lost_worker_may_cancel_the_next_one(self) -> None:
        self.cluster.settle()
        first = self.call(1)
        second = self.call(2)
        first.addErrback(lambda _: second.cancel())
        self.cluster.partition(2)
        self.failureResultOf(second, CancelledError)

    def test_early_requests_wait_for_link(self) -> None:
        self.patch(peer_rpc, "BUFFERED_RECORDS_MAX", 2)
        self.cluster.partition(2)
        for number in range(3):
            self.request(number)
        self.assertEqual(self.outcomes, [(Unavailable, "not_done")])
        self.cluster.join(2)
        self.cluster.settle()
        self.assertEqual(self.outcomes[1:], [0, 2])

    def test_lost_worker_gives_unknown_outcome(self) -> None:
        self.cluster.settle()
        self.request(1)
        self.cluster.partition(2)
        self.assertEqual(self.outcomes, [(Unavailable, "unknown")])

    def test_call_waits_for_a_slow_worker(self) -> None:
        result: Deferred[int] = Deferred()
        self.first.register("double", int, lambda number: result)
        response = self.call(21)
        self.cluster.settle(30)
        result.callback(42)
        self.cluster.settle()
        self.assertEqual(self.successResultOf(response), 42)

    def test_call_may_have_a_deadline(self) -> None:
        self.first.register("double", int, lambda number: Deferred())
        response = self.other.call(0, "double", 21, int, timeout_s=1)
        self.cluster.settle(1.1)
        self.assertEqual(self.failureResultOf(response, Unavailable).value.outcome, "unknown")

    def test_caller_that_was_blocked_reads_the_response_before_it_gives_up(self) -> None:
        self.cluster.settle()
        self.cluster.transports[1].held.add(2)
        response = self.other.call(0, "double", 21, int, timeout_s=1)
        self.cluster.clock.advance(2)
        self.cluster.transports[1].held.clear()
        self.cluster.transports[1].carry(2)
        self.cluster.settle()
        self.assertEqual(self.successResultOf(response), 42)

    def test_call_of_a_blocked_caller_still_ends(self) -> None:
        self.first.register("double", int, lambda number: Deferred())
        response = self.other.call(0, "double", 21, int, timeout_s=1)
        self.cluster.clock.advance(2)
        self.cluster.clock.advance(2)
        self.failureResultOf(response, Unavailable)

    def test_response_waits_for_a_worker_that_is_silent(self) -> None:
        result: Deferred[int] = Deferred()
        self.first.register("double", int, lambda number: result)
        response = self.call(21)
        self.cluster.settle()
        self.cluster.transports[2].held.add(1)
        self.cluster.settle(self.cluster.options.silent_s + 2)
        self.assertFalse(self.first.is_linked(1))
        result.callback(42)
        self.cluster.transports[2].held.clear()
        self.cluster.settle(2)
        self.assertEqual(self.successResultOf(response), 42)

    def assert_bug_reaches_the_caller(self, response: Deferred[int]) -> None:
        self.cluster.settle()
        self.failureResultOf(response, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_bug_in_a_handler_reaches_the_caller(self) -> None:
        self.first.register("double", int, {}.__getitem__)
        self.assert_bug_reaches_the_caller(self.call(21))

    def test_bug_in_a_handler_that_has_waited_reaches_the_caller(self) -> None:
        stored: Deferred[None] = Deferred()

        async def double(number: int) -> int:
            await stored
            raise KeyError(number)

        self.first.register("double", int, double)
        response = self.call(21)
        self.cluster.settle()
        stored.callback(None)
        self.assert_bug_reaches_the_caller(response)

    def test_result_that_cannot_be_encoded_fails_the_call(self) -> None:
        self.first.register("double", int, lambda number: succeed(object()))
        response = self.call(21)
        self.cluster.settle()
        self.failureResultOf(response, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)

    def test_coroutine_that_does_not_wait_answers_before_the_next_request(self) -> None:
        async def triple(number: int) -> int:
            return 3 * number

        self.first.register("triple", int, triple)
        self.request(1, "triple")
        self.request(1)
        self.cluster.settle()
        self.assertEqual(self.outcomes, [3, 2])


class WorkerViewTests(SynchronousTestCase):
    """Processes 3 and 1 are workers 0 and 1 of one node, and process 2 is another node."""

    def setUp(self) -> None:
        self.cluster = MessageCluster(3)
        self.requests = {node: exchange.requests for node, exchange in self.cluster.messages.items()}
        self.first, self.other = (self.requests[node].for_workers([3, 1]) for node in (3, 1))

    def test_handler_learns_the_senders_worker_number(self) -> None:
        notices: list[tuple[int, str]] = []
        self.other.register_with_sender("note", str, lambda *notice: notices.append(notice))
        self.first.notify_all("note", "hello")
        self.cluster.settle()
        self.assertEqual(notices, [(0, "hello")])

    def test_only_workers_are_observed(self) -> None:
        changes: list[tuple[str, int]] = []
        self.first.observe_peers(
            on_ready=lambda worker: changes.append(("ready", worker)),
            on_lost=lambda worker: changes.append(("lost", worker)),
        )
        self.cluster.partition(3)
        self.cluster.join(3)
        self.cluster.settle()
        self.assertEqual(changes, [("lost", 1), ("ready", 1)])

    def test_only_workers_are_listed(self) -> None:
        self.assertEqual(self.first.peers(), [1])

    def test_method_names_are_separate(self) -> None:
        self.first.register("name", None, lambda _: "worker")
        self.requests[3].register("name", None, lambda _: "node")
        responses = [self.other.call(0, "name", None, str), self.requests[1].call(3, "name", None, str)]
        self.cluster.settle()
        self.assertEqual([self.successResultOf(response) for response in responses], ["worker", "node"])

    def test_only_the_view_buffers_requests(self) -> None:
        self.cluster.partition(3)
        response = self.requests[1].call(3, "name", None, str)
        self.assertEqual(self.failureResultOf(response, Unavailable).value.outcome, "not_done")


class QuestionTests(SynchronousTestCase):
    """Worker 0 asks worker 1, as it does while the node stops."""

    def setUp(self) -> None:
        self.cluster = MessageCluster(2)
        first, other = (self.cluster.worker_rpc(node) for node in (1, 2))
        other.register("stage", None, lambda _: 7)
        self.node = {WorkerLinkService: SimpleNamespace(rpc=first)}
        self.process = PrimaryWorker(SimpleNamespace(number=0, count=2))
        self.cluster.settle()

    def test_running_worker_answers(self) -> None:
        answers = self.process.ask_others(self.node, "stage")
        self.cluster.settle()
        self.assertEqual(self.successResultOf(answers), [7])

    def test_worker_that_has_exited_is_not_waited_for(self) -> None:
        self.cluster.partition(2)
        self.cluster.settle()
        self.assertEqual(self.successResultOf(self.process.ask_others(self.node, "stage")), [])


class TellingTests(SynchronousTestCase):
    """Worker 0 forwards stored publications to worker 1, which has a subscriber."""

    def setUp(self) -> None:
        self.cluster = MessageCluster(2)
        self.first, self.other = (self.cluster.worker_rpc(node) for node in (1, 2))
        self.local_deliveries: list[Any] = []
        wheel = self.cluster.cores[1].hub.wheel
        self.fanout = HistoryFanout(
            self.cluster.messages[1], self.first, wheel, lambda *row: self.local_deliveries.append(row)
        )
        self.remote_offsets: list[int] = []
        self.other.register(
            "stored",
            list[StoredPublication],
            lambda rows: self.remote_offsets.extend(row[3].offset for row in rows),
        )
        self.other.register("missed", None, lambda _: self.remote_offsets.append(0))
        self.cluster.connect(2, "ann").send(kinds.SUBSCRIBE, "room")
        self.cluster.settle()

    def forward(self, offset: int, size: int = 10) -> list[int]:
        """Forward one publication. Return a list that gets its offset once the publisher is acknowledged."""
        acknowledged: list[int] = []
        append = HistoryAppend("default", "room", b"x" * size, 1, Retention(), offset=offset, epoch="e")
        self.fanout.send_batch([append], lambda: acknowledged.append(offset))
        return acknowledged

    def test_publications_reach_workers_in_order(self) -> None:
        self.assertEqual([self.forward(offset) for offset in (1, 2, 3)], [[1], [2], [3]])
        self.cluster.settle()
        self.assertEqual(self.remote_offsets, [1, 2, 3])
        self.assertEqual([row[3].offset for row in self.local_deliveries], [1, 2, 3])

    def test_slow_worker_slows_publishers_without_loss(self) -> None:
        self.patch(history_fanout, "CONGESTED_BYTES", 1000)
        self.cluster.transports[1].held.add(2)
        self.forward(1, 2000)
        self.cluster.settle()
        acknowledged = self.forward(2)
        self.cluster.settle(0.2)
        self.assertEqual((acknowledged, self.remote_offsets), ([], []))
        self.cluster.transports[1].held.clear()
        self.cluster.transports[1].carry(2)
        self.cluster.settle(0.2)
        self.assertEqual((acknowledged, self.remote_offsets), ([2], [1, 2]))

    def test_silent_worker_is_notified_of_gap(self) -> None:
        self.fanout.worker_ready(1)
        self.cluster.settle()
        self.assertEqual(self.remote_offsets, [])
        self.fanout.worker_lost(1)
        self.fanout.worker_ready(1)
        self.cluster.settle()
        self.assertEqual(self.remote_offsets, [0])

    def test_read_waits_until_worker_state_is_known(self) -> None:
        synced: list[int] = []
        version = self.cluster.messages[2].interest.version
        self.fanout.when_synced(1, version, lambda: synced.append(1))
        self.fanout.when_synced(1, version + 1, lambda: synced.append(2))
        self.cluster.settle(0.1)
        self.assertEqual(synced, [1])
        self.cluster.connect(2, "bob")
        self.cluster.settle(0.1)
        self.assertEqual(synced, [1, 2])

    def test_restarted_worker_is_not_waited_for(self) -> None:
        synced: list[int] = []
        self.fanout.when_synced(1, 1_000_000, lambda: synced.append(1))
        self.cluster.settle(0.1)
        self.assertEqual(synced, [])
        self.fanout._peers.by_node[2].interest.boot += 1
        self.cluster.settle(0.1)
        self.assertEqual(synced, [1])


class TableTests(SynchronousTestCase):
    """Tests the tables that all workers share, such as the revoked tokens."""

    def test_changes_reach_every_worker(self) -> None:
        cluster = MessageCluster(2)
        received: tuple[list[Any], list[Any]] = ([], [])
        rpcs = [cluster.worker_rpc(node) for node in (1, 2)]
        first = WorkerTables(0, {"t": lambda *change: received[0].append(change)}, lambda: rpcs[0])
        other = WorkerTables(1, {"t": lambda *change: received[1].append(change)}, lambda: rpcs[1])
        first.serve(rpcs[0])
        other.serve(rpcs[1])
        stored = Deferred.fromCoroutine(other.put("t", "a", b"1"))
        self.assertNoResult(stored)
        cluster.settle()
        self.successResultOf(stored)
        first.want("t", "a", b"2")
        first.want("t", "b", b"3")
        other.want("t", "b", None)
        cluster.settle()
        changes = [(b"1", None), (b"2", b"1"), (b"3", None), (None, b"3")]
        self.assertEqual(received, (changes, changes))
        received[1].clear()
        late = WorkerTables(1, {"t": lambda *change: received[1].append(change)}, lambda: rpcs[1])
        late.serve(rpcs[1])
        first.send_all_rows(1)
        cluster.settle()
        self.assertEqual(received[1], [(b"2", None)])


class LineTests(SynchronousTestCase):
    """Tests the control channel from worker 0 to the processes that it starts."""

    def test_long_configuration_arrives_whole(self) -> None:
        key = "k" * 100_000
        config = Config(auth=Auth(jwt=(Jwt(algorithms=("HS256",), secret=key),)))
        one, other = control_channel.create_socket_pair()
        self.addCleanup(one.close)
        self.addCleanup(other.close)
        file = control_channel.config_to_fd(config)
        control_channel.send(one, ControlMessage("configure", 3, listeners=(("web", "tcp:1"),)), [file])
        os.close(file)
        message = control_channel.receive(other)
        assert message is not None
        note, files = message
        self.assertEqual(note.what, "configure")
        self.assertEqual(note.number, 3)
        self.assertEqual(note.listeners, (("web", "tcp:1"),))
        read = control_channel.config_from_fd(files[0])
        self.assertEqual(read, config)
        self.assertNotIn(key, repr(read))
        one.close()
        self.assertIsNone(control_channel.receive(other))


class SocketTests(SynchronousTestCase):
    def test_workers_share_the_chosen_port(self) -> None:
        for transport, address in (("stream", "tcp:0:interface=127.0.0.1"), ("udp", "udp:127.0.0.1:0")):
            listener = Listener(name="a", address=address, transport=transport)  # type: ignore[arg-type]  # as above
            sockets = SharedSockets(3)
            self.addCleanup(sockets.retain, ())
            own = sockets.local_socket(listener)
            assert own is not None
            others = [sock for number in (1, 2) for sock in sockets.for_worker(number, [listener]).values()]
            self.assertEqual(len({sock.getsockname() for sock in (own, *others)}), 1)
            sockets.retain([listener])
            self.assertGreater(own.fileno(), 0)
            sockets.retain([])
            self.assertEqual({sock.fileno() for sock in (own, *others)}, {-1})

    def test_absent_workers_port_goes_to_others(self) -> None:
        sockets = SharedSockets(2)
        self.addCleanup(sockets.retain, ())
        listener = Listener(name="a", address="tcp:0:interface=127.0.0.1")
        own = sockets.local_socket(listener)
        assert own is not None
        (other,) = sockets.for_worker(1, [listener]).values()
        sockets.close_for_worker(1)
        sockets.close_for_worker(1)
        self.assertEqual(other.fileno(), -1)
        for _ in range(8):
            with socket.create_connection(own.getsockname()):
                own.setblocking(True)
                own.accept()[0].close()
        (again,) = sockets.for_worker(1, [listener]).values()
        self.assertEqual(again.getsockname(), own.getsockname())

    def test_workers_share_one_unix_socket(self) -> None:
        # Trial's own directories can make the path too long for a socket.
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "relay.sock"
        sockets = SharedSockets(2)
        listener = Listener(address=f"unix:{path}:mode=600")
        (other,) = sockets.for_worker(1, [listener]).values()
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(path))
            other.accept()[0].close()
        sockets.retain([])
        self.assertFalse(path.exists())


class MqttTests(SynchronousTestCase):
    def test_persistent_sessions_are_announced(self) -> None:
        old = b"\x00\x04MQTT\x04%b\x00\x00" + codec.text("me")
        new = b"\x00\x04MQTT\x05%b\x00\x00%b" + codec.text("me")
        expiry = codec.properties({codec.SESSION_EXPIRY: 60})
        for body, expected in (
            (old % b"\x00", True),
            (old % b"\x02", False),
            (new % (b"\x02", b"\x00"), False),
            (new % (b"\x00", b"\x00"), True),
            (new % (b"\x02", expiry), True),
        ):
            packet = codec.packet(0x10, body)
            self.assertEqual(needs_persistent_session(packet), expected)
            self.assertEqual({needs_persistent_session(packet[:size]) for size in range(1, len(packet))}, {None})
        self.assertFalse(needs_persistent_session(codec.packet(0x10, b"nonsense")))


class PageTests(SynchronousTestCase):
    """Tests HTTP connections that another worker hands over to worker 0."""

    def test_proxied_clients_are_counted_instead_of_proxy(self) -> None:
        """Otherwise the proxy's own address would eventually reach its connection limit."""
        door = ListenerHarness("relay", "websocket", proxies=Proxies(trusted=("10.0.0.1",)))
        transport = WireTransport()
        transport.protocol = HandoffReceiver({"test": door.listener_context})
        transport.protocol.makeConnection(transport)
        head = msgspec.msgpack.encode(
            HandoffHeader("test", "10.0.0.1", 4711, local=False, secure=False, certificate="")
        )
        transport.feed(LENGTH.pack(len(head)) + head + request_head(headers={"X-Forwarded-For": "203.0.113.7"}))
        self.assertIn(b" 101 ", transport.take())
        self.assertEqual(door.listener_context.addresses.counts, {"203.0.113.7": 1})
        transport.lose()
        self.assertEqual((door.listener_context.open, door.listener_context.addresses.counts), (0, {}))

    def test_worker_0_is_not_reached(self) -> None:
        """The clients are disconnected, and the cause is logged once."""
        door = ListenerHarness()
        reactor = MemoryReactorClock()
        pages = HttpHandoff(door.listener_context, reactor, "folder")
        with capturedLogs() as lines:
            for _ in range(3):
                near = WireTransport()
                door.listener_context.add_connection("10.0.0.1")
                pages.serve(PendingConnection(door.listener_context, None, "10.0.0.1")).makeConnection(near)
                address, factory, *_ = reactor.unixClients.pop()
                factory.clientConnectionFailed(None, Failure(FileNotFoundError("no such socket")))
                self.assertEqual((address, near.ended), ("folder/pages", "lost"))
        self.assertEqual([line["error"] for line in lines], ["no such socket"])

    def test_stalled_client_is_aborted_after_close(self) -> None:
        door = ListenerHarness()
        passage = ClientEnd(b"head", door.listener_context)
        near = WireTransport()
        far = WireTransport()
        passage.makeConnection(near)
        passage.primary_end.makeConnection(far)
        passage.primary_end.connectionLost()
        door.pass_time(DRAIN_TIMEOUT_S / 2)
        self.assertEqual(near.ended, "lost")
        door.pass_time(DRAIN_TIMEOUT_S / 2)
        self.assertEqual(near.ended, "aborted")


class CrewTests(SynchronousTestCase):
    def test_worker_start_is_retried_after_resource_limit(self) -> None:
        def full() -> Any:
            raise OSError(errno.EMFILE, "Too many open files")

        crew: Any = SimpleNamespace(reactor=Clock(), stopping=False)
        worker = Worker(1, crew)
        attempts: list[int] = []
        self.patch(supervisor, "create_socket_pair", full)
        worker.start()
        self.patch(worker, "_spawn", lambda: attempts.append(1))
        crew.reactor.advance(supervisor.RESTART_S / 2)
        self.assertEqual(attempts, [])
        crew.reactor.advance(supervisor.RESTART_S / 2)
        self.assertEqual(attempts, [1])
