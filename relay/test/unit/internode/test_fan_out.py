"""Tests that bursts from other nodes and from histories are spread over reactor iterations, and stay in order."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelHistory, ChannelRule, Config, Slow
from relay.core import fan_out
from relay.core.sessions.flush_backlog import FLUSHES_AT_ONCE_MAX, HALF_FULL_BYTES
from relay.core.sessions.send_buffer import SendBuffer
from relay.errors import RemoteProtocolError
from relay.interfaces.records import Publication
from relay.internode.codec import join_records, message_record
from relay.internode.peers import HEARTBEAT_FRAME
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.busy_clock import BusyClock
from relay.test.support.fixtures.core import Core
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

BODIES = [b"%0200d" % number for number in range(50)]
SLICE = 5
CONFIG = Config(channels=(ChannelRule(pattern="kept", history=ChannelHistory(kind="durable")),))


def frame_of(bodies):
    return join_records([message_record(b"default", Message(kinds.EVENT, "room", body)) for body in bodies])


class BurstCase(SynchronousTestCase):
    """Node 1 of two has a subscriber of all channels, and a slice allows five deliveries."""

    def setUp(self):
        self.patch(fan_out, "DELIVERIES_PER_SLICE", SLICE)
        self.clock = BusyClock()
        self.core = Core(CONFIG, clock=self.clock, prefix="s1")
        self.cluster = MessageCluster(2, made=[self.core])
        self.peers = self.cluster.messages[1].peers
        self.subscriber = self.cluster.connect(1, "ann")
        self.subscriber.send(kinds.SUBSCRIBE, "*")
        self.cluster.settle()

    def delivered(self):
        return [message.body for message in self.subscriber.inbox if message.kind == kinds.EVENT]


class LinkBurstTests(BurstCase):
    def setUp(self):
        super().setUp()
        self.peers.received(2, frame_of(BODIES))

    def test_each_iteration_delivers_one_slice(self):
        self.assertEqual(self.delivered(), BODIES[:SLICE])
        self.clock.iterate()
        self.assertEqual(self.delivered(), BODIES[: 2 * SLICE])

    def test_later_frame_does_not_overtake(self):
        self.peers.received(2, frame_of([b"last"]))
        self.cluster.settle()
        self.assertEqual(self.delivered(), [*BODIES, b"last"])

    def test_excess_is_delivered_in_the_next_iteration(self):
        self.patch(fan_out, "WAITING_BYTES_MAX", len(frame_of(BODIES[: 2 * SLICE])))
        self.clock.iterate()
        self.assertEqual(self.delivered(), BODIES[:-SLICE])

    def test_frames_are_handled_before_the_loss_of_their_node(self):
        self.cluster.partition(2)
        self.assertEqual(self.delivered(), BODIES)

    def test_node_with_waiting_frames_is_not_silent(self):
        self.clock.spend(2 * self.peers.options.silent_s)
        self.clock.iterate()
        self.assertIsNone(self.peers.by_node[2].lost_at)

    def test_waiting_frame_that_is_malformed_ends_the_link(self):
        self.peers.received(2, frame_of([b"truncated"])[:-1])
        self.peers.received(2, frame_of([b"after the gap"]))
        self.cluster.settle()
        self.assertRaises(RemoteProtocolError, self.peers.received, 2, HEARTBEAT_FRAME)
        self.assertEqual(self.delivered(), BODIES)

    def test_nothing_waits_after_shutdown(self):
        self.core.hub.fan_out.stop()
        self.peers.received(2, frame_of([b"last"]))
        self.assertEqual(self.delivered(), [*BODIES, b"last"])


class HistoryBurstTests(BurstCase):
    def setUp(self):
        super().setUp()
        for offset, body in enumerate(BODIES, start=1):
            frame = encode_frame(Message(kinds.EVENT, "kept", body))
            publication = Publication(offset, at_ms=0, expires_ms=0, frame=frame, retained=False)
            self.core.histories.queue_shared("default", "kept", "epoch", publication)

    def test_first_iteration_delivers_one_slice(self):
        self.assertEqual(self.delivered(), BODIES[:SLICE])

    def test_frames_that_wait_for_the_store_do_not_overtake(self):
        self.subscriber.send(kinds.PUBLISH, "kept", b"stored")
        self.subscriber.send(kinds.PUBLISH, "room", b"plain")
        self.core.store(count=1)
        self.cluster.settle()
        self.assertEqual(self.delivered(), [*BODIES, b"stored", b"plain"])

    def test_migration_waits_for_the_burst(self):
        delivered_before = []
        migrations = self.core.hub.migrations
        migrations.set_catch_up(lambda done: done(True))
        migrations.catch_up(["kept"], lambda is_complete: delivered_before.extend(self.delivered()))
        self.cluster.settle()
        self.assertEqual(delivered_before, BODIES)


class FlushWaitTests(SynchronousTestCase):
    """A broadcast has reached more outboxes than one iteration flushes."""

    RECEIVERS = FLUSHES_AT_ONCE_MAX + 1

    def setUp(self):
        self.core = Core(clock=BusyClock())
        self.waits = self.core.hub.fan_out.flush_waits(self.RECEIVERS)

    def broadcast(self, size):
        frame = bytes(size)
        for _ in range(self.RECEIVERS):
            SendBuffer(self.core.flusher, lambda data: None, Slow(), on_overflow=self.fail).send(frame)
        self.core.flusher.flush()

    def must_wait(self):
        return next(self.waits, False)

    def test_source_continues_while_the_outboxes_have_space(self):
        self.broadcast(HALF_FULL_BYTES)
        self.assertFalse(self.must_wait())

    def test_source_waits_until_filling_outboxes_are_flushed(self):
        self.broadcast(HALF_FULL_BYTES + 1)
        self.assertTrue(self.must_wait())
        self.core.clock.advance(0)
        self.assertFalse(self.must_wait())

    def test_wait_is_limited(self):
        self.broadcast(HALF_FULL_BYTES + 1)
        self.assertTrue(self.must_wait())
        self.core.clock.spend(fan_out.FLUSH_WAIT_S_MAX)
        self.assertFalse(self.must_wait())


class ReservedTurnTests(BurstCase):
    def setUp(self):
        super().setUp()
        self.calls = []
        self.turn = self.core.hub.fan_out.reserve()
        self.core.hub.fan_out.run(lambda: self.calls.append("later"))
        self.clock.iterate()

    def test_later_work_waits_for_the_turn(self):
        self.turn.run(lambda: self.calls.append("reserved"))
        self.turn.close()
        self.clock.iterate()
        self.assertEqual(self.calls, ["reserved", "later"])

    def test_work_for_an_expired_turn_runs_late(self):
        self.clock.advance(fan_out.RESERVATION_S_MAX)
        self.clock.iterate()
        self.turn.run(lambda: self.calls.append("reserved"))
        self.assertEqual(self.calls, ["later", "reserved"])

    def test_full_queue_does_not_wait(self):
        self.core.hub.fan_out.run(lambda: self.calls.append("large"), fan_out.WAITING_BYTES_MAX)
        self.clock.iterate()
        self.assertEqual(self.calls, ["later", "large"])
