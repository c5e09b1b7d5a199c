"""Tests that connections take turns: by the deliveries that they cause, and for their handshakes."""

from functools import partial

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Slow, WebSocket
from relay.core.sessions.flush_backlog import (
    FLUSHES_AT_ONCE_MAX,
    FLUSHES_AT_ONCE_OVERLOADED,
    OVERLOADED_DELAY_S,
    QUIETEST_FLUSHES,
    FlushBacklog,
)
from relay.core.sessions.send_buffer import DROPPABLE, JOIN_BYTES_MAX, Flusher, SendBuffer
from relay.protocols import connection_turn, input_backlog
from relay.reactor.read_queue import SETUP_ABANDONED_S, SETUP_STALE_S, Priority, ReadQueue
from relay.test.support.fixtures.busy_clock import BusyClock
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import (
    ListenerHarness,
    binary_stream,
    open_websocket,
    publication,
    websocket_frames,
)
from relay.util.scheduler import SLICE_S, Scheduler
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.handshake import Hello, write

HELLO = write(kinds.HELLO, Hello(user="publisher"))
BODIES = [b"%0100d" % number for number in range(50)]


class StreamBurstTests(SynchronousTestCase):
    """One read holds 50 publications, and a turn allows five deliveries."""

    def setUp(self):
        self.patch(input_backlog, "DELIVERIES_PER_TURN", 5)
        self.core = Core()
        self.subscriber = self.core.connect("ann")
        self.subscriber.send(kinds.SUBSCRIBE, "room")
        self.transport = self.connect()
        self.transport.feed(b"".join(map(self.encode, BODIES)))

    def listen(self, *protocols, **options):
        listener = ListenerHarness(*protocols, **options)
        listener.listener_context.gate = self.core.gate
        return listener

    def connect(self):
        transport = self.listen("relay").connect()
        transport.feed(binary_stream(HELLO))
        return transport

    def encode(self, body):
        return encode_stream(publication("room", body))

    def delivered(self):
        return [event.body for event in self.subscriber.receive(kinds.EVENT)]

    def test_turn_ends_early_and_pauses_the_publisher(self):
        self.assertIn(len(self.delivered()), range(5, 20))
        self.assertEqual(self.transport.producerState, "paused")

    def test_later_turns_deliver_the_rest_and_resume_the_publisher(self):
        self.core.clock.advance(0)
        self.assertEqual(self.delivered(), BODIES)
        self.assertEqual(self.transport.producerState, "producing")

    def test_further_input_does_not_overtake(self):
        self.transport.feed(self.encode(b"last"))
        self.core.clock.advance(0)
        self.assertEqual(self.delivered(), [*BODIES, b"last"])

    def test_nothing_is_lost_if_the_publisher_closes(self):
        self.transport.lose()
        self.core.clock.advance(0)
        self.assertEqual(self.delivered(), BODIES)


class WebSocketBurstTests(StreamBurstTests):
    def connect(self):
        transport = open_websocket(self.listen("websocket"))
        transport.feed(websocket_frames(HELLO))
        return transport

    def encode(self, body):
        return websocket_frames(publication("room", body))


class CompressedWebSocketBurstTests(WebSocketBurstTests):
    def connect(self):
        listener = self.listen("websocket", websocket=WebSocket(compression=True))
        transport = open_websocket(listener, headers={"Sec-WebSocket-Extensions": "permessage-deflate"})
        transport.feed(websocket_frames(HELLO))
        return transport


class MqttBurstTests(StreamBurstTests):
    CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01d"
    PUBLISH = 0x30

    def connect(self):
        transport = self.listen("mqtt").connect()
        transport.feed(self.CONNECT)
        return transport

    def encode(self, body):
        payload = b"\x00\x04room" + body
        return bytes([self.PUBLISH, len(payload)]) + payload


class PortionSizeTests(SynchronousTestCase):
    """A realm has 100 sessions. A turn allows 100 deliveries, so a message for all of them would fill it."""

    def setUp(self):
        self.patch(input_backlog, "DELIVERIES_PER_TURN", 100)
        self.patch(connection_turn, "WHOLE_READ_LIMIT", 80_000)
        self.core = Core()
        self.clients = [self.core.connect(f"user{number}") for number in range(100)]
        self.clients[0].send(kinds.SUBSCRIBE, "small")
        self.listener = ListenerHarness("relay")
        self.listener.listener_context.gate = self.core.gate
        self.transport = self.listener.connect()
        self.transport.feed(binary_stream(HELLO))

        self.portions = []
        handle_next = input_backlog.InputBacklog._handle_next

        def record_portion(backlog, size):
            self.portions.append(size)
            return handle_next(backlog, size)

        self.patch(input_backlog.InputBacklog, "_handle_next", record_portion)

    def publish(self, channel, bodies):
        self.portions.clear()
        self.transport.feed(b"".join(encode_stream(publication(channel, body)) for body in bodies))

    def subscribe_all(self):
        for client in self.clients:
            client.send(kinds.SUBSCRIBE, "large")

    def test_idle_sessions_stop_dividing_the_reads_of_a_stream(self):
        self.publish("small", BODIES)
        self.assertGreater(len(self.portions), 1)
        self.publish("small", BODIES)
        self.publish("small", BODIES)
        self.assertEqual(self.portions, [])
        self.assertEqual(len(self.clients[0].receive(kinds.EVENT)), 3 * len(BODIES))

    def test_stream_that_turns_to_a_large_channel_is_still_paused(self):
        self.subscribe_all()
        for _ in range(5):
            self.publish("small", BODIES)
        self.publish("large", BODIES)
        self.assertEqual(self.transport.producerState, "paused")

    def test_large_events_count_as_several_deliveries(self):
        for client in self.clients[:20]:
            client.send(kinds.SUBSCRIBE, "medium")
        self.publish("small", BODIES)
        self.patch(input_backlog, "EVENT_BYTES", 10)
        self.publish("medium", [bytes(1000)])
        self.publish("small", BODIES[:20])
        self.assertGreater(len(self.portions), 1)

    def stall_clients(self, count):
        for _ in range(count):
            SendBuffer(self.core.hub.flusher, len, Slow(), on_overflow=self.fail).pauseProducing()

    def test_stalled_clients_make_portions_smaller(self):
        self.patch(input_backlog, "DELIVERIES_PER_TURN", 4000)
        self.stall_clients(100)
        self.publish("small", BODIES)
        self.assertEqual(self.portions[0], input_backlog.PORTION_BYTES_MIN)

    def test_stalled_clients_make_reads_divided_again(self):
        self.publish("small", BODIES)
        self.stall_clients(1)
        self.publish("small", BODIES)
        self.assertGreater(len(self.portions), 1)

    def outdate_portion_size(self):
        """Let the connection work out a portion size that holds 20 publications, and then make those expensive."""
        self.patch(input_backlog, "DELIVERIES_PER_TURN", 4000)
        self.publish("small", BODIES[:20])
        self.stall_clients(100)

    def test_portion_size_is_not_worked_out_for_every_read(self):
        self.outdate_portion_size()
        self.publish("small", BODIES[:20])
        self.assertEqual(self.portions, [])

    def test_portion_size_expires(self):
        self.outdate_portion_size()
        self.listener.clock.advance(1)
        self.publish("small", BODIES[:20])
        self.assertGreater(len(self.portions), 1)

    def test_portion_size_is_forgotten_after_a_divided_read(self):
        self.subscribe_all()
        self.outdate_portion_size()
        self.publish("large", [b""] * 400)
        self.core.clock.advance(0)
        self.publish("small", BODIES[:20])
        self.assertGreater(len(self.portions), 1)

    def test_expiry_of_the_portion_size_lets_no_read_overtake(self):
        self.subscribe_all()
        self.outdate_portion_size()
        self.publish("large", BODIES * 3)
        self.assertEqual(self.transport.producerState, "paused")
        self.listener.clock.advance(1)
        self.publish("large", [b"last"])
        self.core.clock.advance(0)
        self.assertEqual([event.body for event in self.clients[1].receive(kinds.EVENT)], [*BODIES * 3, b"last"])

    def test_transport_that_would_drop_input_is_not_paused(self):
        self.transport.drops_while_paused = True
        self.subscribe_all()
        self.publish("large", BODIES)
        self.assertLess(len(self.clients[1].receive(kinds.EVENT)), len(BODIES))
        self.assertEqual(self.transport.producerState, "producing")

    def test_many_deliveries_make_reads_divided_again(self):
        for client in self.clients[:10]:
            client.send(kinds.SUBSCRIBE, "a.b.c.d")
        for client in self.clients[10:20]:
            client.send(kinds.SUBSCRIBE, "a.**")
        for client in self.clients[20:30]:
            client.send(kinds.SUBSCRIBE, "*.b.**")
        self.publish("small", BODIES)
        self.publish("a.b.c.d", [b""] * 100)
        self.publish("small", BODIES)
        self.assertGreater(len(self.portions), 1)


class LargeFlushTests(SynchronousTestCase):
    """A broadcast has reached twice as many outboxes as one iteration flushes, and a reply one more."""

    def setUp(self):
        self.clock = BusyClock()
        self.backlog = FlushBacklog(Scheduler(self.clock))
        flusher = Flusher(partial(self.clock.callLater, 0), backlog=self.backlog)
        self.written = []
        self.frames = [b"broadcast"] * (2 * FLUSHES_AT_ONCE_MAX) + [b"a longer reply"]
        for frame in self.frames:
            SendBuffer(flusher, self.written.append, Slow(), on_overflow=self.fail).send(frame)
        self.clock.iterate()

    def test_reply_is_sent_in_the_first_iteration(self):
        self.assertEqual(len(self.written), FLUSHES_AT_ONCE_MAX)
        self.assertIn(b"a longer reply", self.written)

    def test_next_turn_starts_after_all_output_is_sent(self):
        written_before_turn = []
        self.backlog.wait_for_turn(lambda: written_before_turn.extend(self.written))
        self.clock.advance(0)
        self.assertCountEqual(written_before_turn, self.frames)
        self.assertEqual(self.backlog.size, 0)


class OverloadedFlushTests(SynchronousTestCase):
    def setUp(self):
        self.clock = BusyClock()
        self.backlog = FlushBacklog(Scheduler(self.clock), input_delay_s=lambda: 2 * OVERLOADED_DELAY_S)
        self.flusher = Flusher(lambda flush: None, backlog=self.backlog)
        self.written = []
        self.busy = [self.build_outbox() for _ in range(2 * FLUSHES_AT_ONCE_OVERLOADED)]
        self.broadcast(b"first.")

    def build_outbox(self):
        return SendBuffer(self.flusher, self.written.append, Slow(), on_overflow=self.fail)

    def broadcast(self, frame):
        for outbox in self.busy:
            outbox.send(frame)
        self.flusher.flush()

    def test_postponed_frames_share_a_write(self):
        self.broadcast(b"second.")
        self.clock.advance(0)
        self.assertEqual(self.written.count(b"first.second."), FLUSHES_AT_ONCE_OVERLOADED)

    def test_new_connection_goes_before_busy_ones_with_smaller_frames(self):
        self.build_outbox().send(b"hello")
        self.broadcast(b"x")
        self.assertIn(b"hello", self.written)

    def test_quiet_connection_that_was_postponed_overtakes_the_round(self):
        self.build_outbox().send(b"looks busy at first")
        self.broadcast(b"x")
        self.broadcast(bytes(1000))
        self.written.clear()
        self.clock.advance(0)
        self.assertIn(b"looks busy at first", self.written[:QUIETEST_FLUSHES])

    def test_output_that_collects_while_postponed_counts(self):
        self.busy += [self.build_outbox() for _ in range(FLUSHES_AT_ONCE_OVERLOADED)]
        quiet = self.build_outbox()
        self.broadcast(b"x")
        self.broadcast(bytes(1000))
        # A turn runs when the round has been flushed, and before its totals are forgotten.
        self.backlog.wait_for_turn(lambda: self.send_with_broadcast(quiet, b"larger than a first frame"))
        self.clock.advance(0)
        self.assertIn(b"larger than a first frame", self.written[: FLUSHES_AT_ONCE_OVERLOADED + QUIETEST_FLUSHES])

    def test_output_of_outboxes_that_flush_themselves_counts(self):
        self.build_outbox().send(b"quieter than the others")
        for _ in range(2):
            for outbox in self.busy:
                outbox.send(bytes(JOIN_BYTES_MAX))
                outbox.send(b"x")
        self.flusher.flush()
        self.assertIn(b"quieter than the others", self.written)

    def send_with_broadcast(self, outbox, frame):
        outbox.send(frame)
        self.written.clear()
        self.broadcast(b"x")

    def test_publishers_do_not_wait(self):
        self.assertEqual(self.backlog.size, FLUSHES_AT_ONCE_OVERLOADED)
        self.assertFalse(self.backlog.is_behind)


class OverflowTests(SynchronousTestCase):
    def test_queue_without_anything_to_drop_is_not_scanned(self):
        overflows = []
        slow = Slow(queue_bytes_max=65_536)
        outbox = SendBuffer(Flusher(lambda flush: None), self.fail, slow, partial(overflows.append, True))
        self.patch(SendBuffer, "_policy", lambda outbox, flags: self.fail("a frame was examined"))
        self.patch(SendBuffer, "_merge_skips", lambda outbox: self.fail("the queue was copied"))
        outbox.pauseProducing()
        for _ in range(100):
            outbox.send(bytes(1000), None, DROPPABLE)
        outbox.stop_borrowing()
        self.assertEqual(overflows, [True])

    def test_connections_that_overflow_together_are_closed_in_turns(self):
        clock = BusyClock()
        core = Core(clock=clock)
        clients = [core.connect(f"user{number}") for number in range(3)]
        core.gate.on_closed = lambda *details: clock.spend(2 * SLICE_S)
        for client in clients:
            client.peer.overflowed()

        closed_counts = []
        for _ in clients:
            clock.iterate()
            closed_counts.append(core.hub.metrics.goodbyes)
        self.assertEqual(closed_counts, [1, 2, 3])


class FairOrderTests(SynchronousTestCase):
    def test_small_reads_overtake_a_large_one_only_for_a_while(self):
        clock = Clock()
        queue = ReadQueue(clock.seconds, cpu_seconds=clock.seconds)
        served = []
        queue.add(Priority.BULK, partial(served.append, "large"), size=60_000)
        for _ in range(100):
            queue.add(Priority.BULK, partial(served.append, "small"), size=6000)
            queue.serve_class(Priority.BULK, deadline=0)
        self.assertIn(served.index("large"), range(5, 21))


class HandshakeOrderTests(SynchronousTestCase):
    def order_after(self, wait_s):
        clock = Clock()
        queue = ReadQueue(clock.seconds, cpu_seconds=clock.seconds)
        served = []
        queue.add(Priority.SETUP, partial(served.append, "old"))
        clock.advance(wait_s)
        queue.add(Priority.SETUP, partial(served.append, "new"))
        queue.add(Priority.BULK, partial(served.append, "established"))
        queue.serve(send_output=lambda: None)
        return served

    def test_handshakes_follow_established_connections(self):
        self.assertEqual(self.order_after(0.1), ["established", "old", "new"])

    def test_newest_goes_first_once_clients_may_give_up(self):
        self.assertEqual(self.order_after(SETUP_STALE_S + 1), ["established", "new", "old"])

    def test_abandoned_handshake_leaves_the_queue(self):
        self.assertEqual(self.order_after(SETUP_ABANDONED_S + 1), ["established", "old", "new"])

    def test_started_handshakes_go_first_in_order(self):
        clock = Clock()
        queue = ReadQueue(clock.seconds, cpu_seconds=clock.seconds)
        served = []
        queue.add(Priority.SETUP, partial(served.append, "old"))
        queue.add_started_setup(partial(served.append, "first"))
        clock.advance(SETUP_STALE_S + 1)
        queue.add_started_setup(partial(served.append, "second"))
        queue.add(Priority.SETUP, partial(served.append, "new"))
        queue.add(Priority.INTERACTIVE, partial(served.append, "health check"))
        queue.serve(send_output=lambda: None)
        self.assertEqual(served, ["health check", "first", "second", "new", "old"])


class HandshakeShareTests(SynchronousTestCase):
    """Many handshakes are waiting, and each takes 1.1 ms."""

    def count_handshakes(self, other_work_s):
        """Return how many start in an iteration that spends ``other_work_s`` outside the queue."""
        clock = Clock()
        queue = ReadQueue(clock.seconds, clock.seconds)
        for _ in range(100):
            queue.add(Priority.SETUP, partial(clock.advance, 0.0011))
        queue.serve(send_output=lambda: None)
        waiting = queue.size

        clock.advance(other_work_s)
        queue.serve(send_output=lambda: None)
        return waiting - queue.size

    def test_share_grows_with_the_work_of_links_and_timers(self):
        self.assertEqual(self.count_handshakes(other_work_s=0), 6)
        self.assertEqual(self.count_handshakes(other_work_s=0.03), 14)

    def test_share_is_limited(self):
        self.assertEqual(self.count_handshakes(other_work_s=1), 19)
