"""Tests that a resumed session delivers every frame once and in order, in both directions."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits, Timing
from relay.dialects.base import PersistentSessionState
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.resuming_client import ResumingClient
from relay.wire import kinds
from relay.wire.message import Message

STEPS = st.lists(
    st.tuples(
        st.sampled_from(["upstream", "downstream", "break"]),
        st.integers(1, 6),  # frames
        st.integers(0, 6),  # how many get through before the next break
        st.booleans(),
    ),
    max_size=25,
)


class FullBufferTests(SynchronousTestCase):
    def test_deliveries_do_not_check_for_a_protocol_class(self):
        """Each check takes ten times as long as a delivery, so frozen subscribers would stall the node."""
        core = Core(Config(timing=Timing(resume_bytes_max=1024)))
        ResumingClient(core, "frozen").send([Message(kinds.SUBSCRIBE, "room", seq=9999)], None)
        publisher = core.connect("publisher")
        publisher.send(kinds.PUBLISH, "room", bytes(2000), seq=0)

        checks = []
        self.patch(type(PersistentSessionState), "__instancecheck__", lambda cls, instance: checks.append(cls))
        publisher.send(kinds.PUBLISH, "room", bytes(2000), seq=0)
        self.assertEqual(checks, [])


class ResumeTests(SynchronousTestCase):
    @given(STEPS)
    @settings(max_examples=120)
    def test_frames_arrive_once_in_order(self, steps):
        core = Core()
        other = core.connect("other")
        device = ResumingClient(core, "device")
        device.send([Message(kinds.SUBSCRIBE, "down", seq=9999)], None)
        other.send(kinds.SUBSCRIBE, "up")
        other.receive()

        sent_up: list[bytes] = []
        sent_down: list[bytes] = []
        for number, (step, count, reach, noticed) in enumerate(steps):
            if step == "upstream":
                bodies = [b"%d.%d" % (number, n) for n in range(count)]
                sent_up += bodies
                device.send([device.publish("up", body) for body in bodies], reach if reach < count else None)
                if reach < count:
                    device.read(reach)
                    self.assertTrue(device.break_and_resume(noticed).resumed)
            elif step == "downstream":
                bodies = [b"%d.%d" % (number, n) for n in range(count)]
                sent_down += bodies
                for body in bodies:
                    other.send(kinds.PUBLISH, "down", body, seq=0)
                device.read(reach if reach < count else None)
                if reach < count:
                    self.assertTrue(device.break_and_resume(noticed).resumed)
            else:
                device.read(reach)
                self.assertTrue(device.break_and_resume(noticed).resumed)

        device.read(None)
        self.assertEqual([message.body for message in other.receive(kinds.EVENT)], sent_up)
        self.assertEqual([message.body for message in device.arrived if message.kind == kinds.EVENT], sent_down)
        replies = [message.seq for message in device.arrived if message.kind == kinds.REPLY]
        self.assertEqual(replies, [9999, *range(1, len(sent_up) + 1)])

    def test_session_state_survives_resume(self):
        core = Core(Config(limits=Limits(provider_grace_s=5)))
        device = ResumingClient(core, "device")
        ann = core.connect("ann")
        device.send([Message(kinds.SUBSCRIBE, "c", seq=1), Message(kinds.REGISTER, "job", seq=2)], None)
        ann.send(kinds.SUBSCRIBE, "c", {"presence": True})
        ann.receive()
        in_flight = ann.send(kinds.PULL, "job", b"?")
        device.read(None)

        welcome = device.break_and_resume(True)
        self.assertEqual((welcome.session, welcome.resumed), (device.welcome.session, True))
        pull = next(message for message in device.arrived if message.kind == kinds.PULL)
        device.send([Message(kinds.REPLY, "", b"!", seq=pull.seq)], None)
        self.assertEqual(ann.reply_to(in_flight).body, b"!")
        self.assertEqual([message.kind for message in ann.receive()], [kinds.REPLY])

    def test_session_ends_after_resume_window(self):
        core = Core()
        device = ResumingClient(core, "device")
        ann = core.connect("ann")
        device.send([Message(kinds.SUBSCRIBE, "c", seq=1)], None)
        ann.send(kinds.SUBSCRIBE, "c", {"presence": True})
        ann.receive()

        device.client.disconnect()
        core.pass_time(29)
        self.assertEqual((len(core.hub.sessions), core.sessions.detached_count), (2, 1))
        core.pass_time(2)
        self.assertEqual((len(core.hub.sessions), core.sessions.detached_count), (1, 0))
        self.assertEqual([message.kind for message in ann.receive(kinds.LEFT)], [kinds.LEFT])
        self.assertFalse(device.break_and_resume(False).resumed)

    def test_invalid_resume_starts_new_session(self):
        core = Core()
        device = ResumingClient(core, "device")
        plain = core.connect("plain")
        plain_id = next(session.id for session in core.hub.sessions.values() if session.user == "plain")
        good = device.welcome

        for session, secret, received in (
            (good.session, "guess", 0),
            ("s-99", good.secret, 0),
            (good.session, good.secret, 7),
            (plain_id, "", 0),
        ):
            guest = FakeClient(core)
            resume = {"session": session, "secret": secret, "received": received}
            welcome = guest.hello(user="new", resume=resume)
            self.assertEqual((welcome.resumed, welcome.user), (False, "new"))
        self.assertIsNone(device.client.peer.closed)
        self.assertIsNone(plain.peer.closed)

    def test_resume_buffer_overflow_prevents_resume(self):
        core = Core(Config(timing=Timing(resume_bytes_max=10_000)))
        device = ResumingClient(core, "device")
        device.send([Message(kinds.SUBSCRIBE, "c", seq=1)], None)
        device.read(None)
        ann = core.connect("ann")
        device.client.disconnect()
        (session,) = [session for session in core.hub.sessions.values() if session.user == "device"]
        for _ in range(100):
            ann.send(kinds.PUBLISH, "c", b"x" * 1000, seq=0)
            self.assertLessEqual(session.unacked_bytes, 10_000)
        self.assertFalse(device.break_and_resume(False).resumed)

    def test_acknowledged_frames_are_released(self):
        core = Core(Config(timing=Timing(resume_ack_bytes=2000)))
        device = ResumingClient(core, "device")
        device.send([Message(kinds.SUBSCRIBE, "c", seq=1)], None)
        ann = core.connect("ann")
        for _ in range(10):
            ann.send(kinds.PUBLISH, "c", b"x" * 100, seq=0)
        device.read(None)
        (session,) = [session for session in core.hub.sessions.values() if session.user == "device"]
        self.assertEqual(len(session.unacked or ()), 11)

        device.client.send(kinds.PONG, seq=0, received=device.received)
        self.assertEqual((len(session.unacked or ()), session.unacked_bytes), (0, 0))

        device.send([device.publish("x", b"y" * 500) for _ in range(5)], None)
        core.clock.advance(0)
        device.read(None)
        self.assertEqual(len(device.unacknowledged), 0)

    def test_detached_sessions_are_limited(self):
        core = Core(Config(limits=Limits(detached_sessions_max=1)))
        first, second = ResumingClient(core, "a"), ResumingClient(core, "b")
        first.client.disconnect()
        second.client.disconnect()
        self.assertEqual([session.user for session in core.hub.sessions.values()], ["a"])

    def test_goodbye_ends_session_unless_reconnecting(self):
        core = Core()
        device = ResumingClient(core, "device")
        device.client.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL, "reconnect": True}, seq=0)
        self.assertEqual(len(core.hub.sessions), 1)
        device.break_and_resume(False)
        device.client.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL}, seq=0)
        self.assertEqual((len(core.hub.sessions), core.hub.realms), (0, {}))

    def test_not_done_is_never_done(self):
        """A call that failed as "not_done" is not delivered when its provider resumes."""
        core = Core()
        device = ResumingClient(core, "device")
        ann = core.connect("ann")
        device.send([Message(kinds.REGISTER, "job", seq=1)], None)
        device.read(None)

        seq = ann.send(kinds.PULL, "job")
        device.client.peer.held = 1
        device.client.peer.inbox.clear()
        device.client.disconnect()
        self.assertEqual(ann.reply_to(seq).get(kinds.OUTCOME), "not_done")

        self.assertTrue(device.break_and_resume(False).resumed)
        device.read(None)
        self.assertEqual([message.kind for message in device.arrived], [kinds.REPLY, kinds.CANCEL])
