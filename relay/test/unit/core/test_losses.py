"""Every message that relay drops on purpose is reported to the application."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, StoredSessions
from relay.config.auth import Permit
from relay.core.losses import DETAILED_EVENTS_MAX, PERIOD_S, PROBLEM_S
from relay.dialects.mqtt import codec
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import V5, MqttNode, Published
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import kinds

DAY_S = 86_400


class LossCase(SynchronousTestCase):
    def watch(self, core):
        self.core = core
        self.events = []
        core.hub.on_lifecycle_event = self.events.append

    def reported(self):
        """Return the reason, name, device and count of each event."""
        self.core.pass_time(PERIOD_S + 0.5)
        drops = [event for event in self.events if event.event == "messages_dropped"]
        return [(event.reason, event.name, event.device, event.count) for event in drops]

    def problem_kinds(self):
        return [problem.kind for problem in self.core.hub.losses.problems()]


class ReportTests(LossCase):
    def setUp(self):
        self.watch(Core())

    def test_flood_is_summed_up_in_a_bounded_number_of_events(self):
        for number in range(10_000):
            self.core.hub.losses.report("expired", "default", f"queue{number % 1000}", 2)
        reported = self.reported()
        self.assertEqual(len(reported), DETAILED_EVENTS_MAX + 1)
        self.assertEqual(sum(count for *_, count in reported), 20_000)

    def test_time_to_live_is_no_problem(self):
        self.core.hub.losses.report("expired", "default", "jobs")
        self.assertEqual(self.problem_kinds(), [])

    def test_problem_ends_by_itself(self):
        self.core.hub.losses.report("session_full", "default")
        self.assertEqual(self.problem_kinds(), ["dropped"])
        self.core.clock.advance(PROBLEM_S)
        self.assertEqual(self.problem_kinds(), [])


class StoredSessionTests(LossCase):
    def start(self, config=None, at=0.0):
        self.watch(Core(config))
        self.node = MqttNode(self.disk, at, self.core)

    def setUp(self):
        self.disk = FakeSessionStore()
        self.start(Config(stored_sessions=StoredSessions(session_bytes_max=100_000)))

    def leave_messages(self, count, size=1, **options):
        van = self.node.connected("van", clean=False)
        van.subscribe("cmd", options=1)
        van.lose()
        sender = self.core.connect("office")
        for _ in range(count):
            sender.send(kinds.PUBLISH, "cmd", b"x" * size, **options)
        self.node.turn()

    def receive_on_return(self):
        packets = self.node.client("van", clean=False).receive()
        return [packet for packet in packets if isinstance(packet, Published)]

    def test_delivered_messages_cause_no_report(self):
        self.leave_messages(3)
        self.assertEqual(len(self.receive_on_return()), 3)
        self.assertEqual(self.reported(), [])

    def test_full_session(self):
        self.leave_messages(12, 10_000)
        received = len(self.receive_on_return())
        self.assertEqual(self.reported(), [("session_full", "cmd", "van", 12 - received)])
        self.assertEqual(self.problem_kinds(), ["dropped"])

    def test_clean_start(self):
        self.leave_messages(3)
        self.node.connected("van", clean=True)
        self.assertEqual(self.reported(), [("session_ended", "", "van", 3)])

    def test_session_that_expires_while_the_node_is_down(self):
        self.leave_messages(3)
        self.start(at=8 * DAY_S)
        self.assertEqual(self.reported(), [("session_ended", "", "van", 3)])

    def test_time_to_live(self):
        self.leave_messages(2, ttl_ms=1000)
        self.core.pass_time(2)
        self.node.door.listener_context.on_lost = self.core.hub.losses.report
        self.assertEqual(self.receive_on_return(), [])
        self.assertEqual(self.reported(), [("expired", "cmd", "van", 2)])


class ProtocolTests(LossCase):
    def start(self, **options):
        self.watch(Core(**options))
        self.node = MqttNode(core=self.core)
        self.node.door.listener_context.on_lost = self.core.hub.losses.report

    def test_message_larger_than_the_subscriber_accepts(self):
        self.start()
        self.node.connected(level=V5, properties={codec.PACKET_MAX: 100}).subscribe("cmd", options=1)
        self.core.connect("office").send(kinds.PUBLISH, "cmd", b"x" * 200)
        self.assertEqual(self.reported(), [("unsuitable", "cmd", "", 1)])

    def test_forbidden_publication_that_mqtt_3_acknowledges(self):
        self.start(permit=Permit())
        self.node.connected().publish("cmd", b"x", qos=1)
        self.assertEqual(self.reported(), [("forbidden", "", "", 1)])


class QueueTests(LossCase):
    def test_jobs_whose_time_to_live_ends(self):
        self.watch(QueueCore())
        sender = self.core.connect("office")
        for _ in range(3):
            sender.send(kinds.PUSH, "mail", b"x", queue="jobs", ttl_ms=1000)
        self.core.pass_time(30)
        self.assertEqual(self.reported(), [("expired", "jobs", "", 3)])
