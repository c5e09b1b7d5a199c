"""Tests of acknowledgements, limits and framing, from the bytes of one client to those of another."""

from msgspec.structs import replace

from relay.config import Config, Limits, Timing
from relay.core.sessions.session import NO_RESUME_BUFFER
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.fixtures.mqtt import publish
from relay.test.support.fixtures.twins import PUBLISH, PUSH, TwinsCase
from relay.test.support.models.twins import Device
from relay.wire import kinds
from relay.wire.message import Message


def session_of(side, user):
    (session,) = side.core.hub.realms["default"].users[user]
    return session


def acknowledgement(received):
    return Message(kinds.PONG, fields={kinds.RECEIVED: received})


class ResumeTests(TwinsCase):
    def test_received_frames_are_acknowledged_once_per_iteration(self):
        """Once ``resume_ack_bytes`` have arrived, one pong covers all the frames of that reactor iteration."""
        self.connect_clients(config=Config(timing=Timing(resume_ack_bytes=500)))
        self.ann.send(*[PUSH] * 9, *self.calls(8))
        for _ in range(5):
            self.ann.send(PUSH)
        self.assertEqual([pong.get(kinds.RECEIVED) for pong in self.ann.take()], [17, 21])

    def test_unacknowledged_part_of_a_run_is_resent(self):
        self.ann.send(*(replace(PUBLISH, body=b"%d" % number) for number in range(5)), *self.calls(2, body=b"5"))
        self.bob.received -= 4
        resumed = self.twins.client("json", "bob", was=self.bob)
        self.assertEqual([message.body for message in resumed.take()[1:]], [b"3", b"4", b"5", b"5"])

    def test_impossible_acknowledgement_closes_the_connection(self):
        for count in (1000, 2**56 - 1, 2**64 - 1):
            self.connect_clients()
            self.bob.send(acknowledgement(count))
            self.assertEqual([message.kind for message in self.bob.take()], [kinds.GOODBYE])

    def test_idle_session_releases_its_empty_buffer_until_the_next_frame(self):
        self.bob.send(acknowledgement(self.bob.received))
        self.twins.both(lambda side: side.core.pass_time(self.twins.config.timing.heartbeat_s * 0.6))
        session = session_of(self.twins.together, "bob")
        self.assertIs(session.unacked, NO_RESUME_BUFFER)
        self.ann.send(PUSH, PUSH)
        self.assertEqual((len(session.unacked), len(NO_RESUME_BUFFER)), (2, 0))


class RateTests(TwinsCase):
    def limit(self, **limits):
        self.connect_clients(config=Config(limits=Limits(rate_burst_s=1, rate_delay_s_max=1, **limits)))

    def test_flood_in_one_read_is_cut_off(self):
        self.limit(frames_per_s_max=10)
        self.ann.send(*[PUBLISH] * 200)
        self.assertEqual(len(self.bob.take()), 20)
        self.assertEqual(self.ann.take()[-1].kind, kinds.GOODBYE)

    def test_metadata_counts_towards_the_byte_limit(self):
        self.limit(bytes_per_s_max=1000)
        hundred_bytes = Message(kinds.PUBLISH, "room", fields={kinds.METADATA: {"k": "é" * 38}})
        self.ann.send(*[hundred_bytes] * 5)
        self.ann.send(*[hundred_bytes] * 25)
        self.assertEqual(len(self.bob.take()), 20)


class DeliveryTests(TwinsCase):
    def test_websocket_length_boundaries(self):
        for form in ("ws", "browser"):
            self.connect_clients(bob=form)
            bodies = [b"1" * size for size in (*range(20, 110), *range(65_420, 65_520, 3))]
            self.ann.send(*(Message(kinds.PUBLISH, "room", body, kinds.TEXT) for body in bodies))
            self.assertEqual([event.body for event in self.bob.take()], bodies)

    def test_event_that_can_go_stale_shrinks_the_send_buffer(self):
        peer = session_of(self.twins.together, "bob").peer
        self.ann.send(PUBLISH)
        self.assertFalse(peer.fresh)
        self.ann.send(replace(PUBLISH, fields={kinds.CONFLATION_KEY: "position", kinds.TTL_MS: 1000}))
        self.assertTrue(peer.fresh)

    def test_mqtt_packet_ids_wrap_and_skip_those_in_use(self):
        sender, receiver = Device(self.twins), Device(self.twins)
        receiver.subscribe("room", 1)
        sender.write(publish("room", b"x", 1, 1))
        for side in self.twins.sides:
            adapter = side.transports[receiver.number].protocol.peer.machine
            adapter._session_state.window._last_number = 0xFFFE
        sender.write(publish("room", b"x", 1, 2), publish("room", b"x", 1, 3))
        self.assertEqual([packet.id for packet in receiver.take()], [1, 0xFFFF, 2])


class HandlerTests(TwinsCase):
    def test_slow_handler_is_answered_and_reported(self):
        self.ann.send(*self.calls(1, "own.slow"))
        self.assertEqual([reply.body for reply in self.ann.take()], [b"1"])
        self.assertEqual(self.twins.together.application._timer.slow_calls, 1)

    def test_frames_after_a_handler_has_ended_its_caller_are_dropped(self):
        self.twins.client("ws", "doomed").send(*self.calls(1, "own.closes"), PUSH, PUSH)
        self.assertEqual(self.bob.take(), [])


class LinkTests(MessageTestCase):
    def test_bug_loses_one_message_but_not_the_link(self):
        cluster = self.cluster(2)
        ann, bob, eve = cluster.connect(1, "ann"), cluster.connect(1, "bob"), cluster.connect(2, "eve")
        bob.peer.closed = kinds.NORMAL  # Its ``send`` then raises AssertionError.
        for user in ("bob", "ann"):
            eve.send(kinds.PUSH, "m", b"hi", seq=0, user=user)
        cluster.settle()
        self.assertEqual(len(self.flushLoggedErrors(AssertionError)), 1)
        self.assertEqual(self.bodies(ann), [b"hi"])
