"""Tests that a publication for a stored session is acknowledged only once that session is on disk."""

from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Application, Context, call
from relay.config import Handlers
from relay.core.sessions.internal_session import SEQ, InternalSession
from relay.core.sessions.stored import subscriptions as stored_subscriptions
from relay.core.sessions.stored.local_writes import RETRY_S
from relay.dialects.mqtt.codec import USER_PROPERTY
from relay.dialects.mqtt.packets import PUBACK, PUBREC, V5
from relay.errors import BadBody, Full
from relay.node.workers.session_writes import RemoteSessionWrites, SessionWriteServer
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.mqtt import MqttNode, publish
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.twins import TwinsCase
from relay.wire import kinds
from relay.wire.message import Message

DISK_FULL = Full("the disk is full")
HUGE_METADATA = {"much": "x" * 70_000}


def leave_subscribed(node, *filters, client="device"):
    device = node.connected(client, clean=False)
    device.subscribe(*filters, options=2)
    device.lose()


class PublisherTests:
    """The tests for a publisher in any process. ``core`` is the publisher's, and ``node`` has the stored sessions."""

    def prepare(self):
        leave_subscribed(self.node, "cmd", "all/+", "kept/a", "$share/g/jobs")
        self.turn()
        self.disk.at_once = False

    def sync(self, error=None):
        self.turn()
        self.disk.failing = error
        self.disk.complete_writes()
        self.turn()

    def replies(self):
        self.turn()
        return [reply.kind for reply in self.ann.receive()]

    def assert_waits(self, channel, **options):
        self.ann.send(kinds.PUBLISH, channel, b"x", **options)
        self.assertEqual(self.replies(), [])
        self.sync()
        self.assertEqual(self.replies(), [kinds.REPLY])

    def test_subscription_by_name(self):
        self.assert_waits("cmd")

    def test_pattern(self):
        self.assert_waits("all.a")

    def test_shared_subscription(self):
        self.assert_waits("jobs")

    def test_retained_message(self):
        self.assert_waits("cmd", flags=kinds.RETAINED)

    def test_other_channel_does_not_wait(self):
        self.ann.send(kinds.PUBLISH, "cmd", b"x")
        self.ann.send(kinds.PUBLISH, "other", b"x")
        self.assertEqual(self.replies(), [kinds.REPLY])

    def test_full_disk_is_an_error_with_unknown_outcome(self):
        seq = self.ann.send(kinds.PUBLISH, "cmd", b"x")
        self.sync(DISK_FULL)
        error = self.ann.reply_to(seq)
        self.assertEqual((error.get(kinds.ERROR_NAME), error.get(kinds.OUTCOME)), ("full", "unknown"))

    def test_node_api(self):
        published = self.core.node.publish("cmd", "x")
        self.turn()
        self.assertNoResult(published)
        self.sync(DISK_FULL)
        self.failureResultOf(published, Full)

    def test_request_of_the_http_api(self):
        session = InternalSession(self.core.hub, self.ann.connection.session.identity)
        request = Message(kinds.PUBLISH, "cmd", b"x", seq=SEQ)
        published = Deferred.fromCoroutine(session.request(self.core.router.channels.publish, request))
        self.turn()
        self.assertNoResult(published)
        self.sync()
        self.assertEqual(self.successResultOf(published).get(kinds.REACHED), 1)

    def test_names_are_forgotten_with_their_session(self):
        self.disk.at_once = True
        self.node.connected("device", clean=True)
        self.turn()
        self.assertEqual(self.core.hub.stored_subscriptions.counts, {})


class SecondaryWorkerTests(PublisherTests, SynchronousTestCase):
    def setUp(self):
        cluster = MessageCluster(2)
        self.turn = cluster.settle
        self.disk = FakeSessionStore()
        self.node = MqttNode(self.disk, core=cluster.cores[1])
        self.core = cluster.cores[2]
        self.server = SessionWriteServer(self.node.core.hub, cluster.worker_rpc(1))
        RemoteSessionWrites(self.core.hub, cluster.worker_rpc(2))
        self.server.worker_ready(1)
        self.ann = cluster.connect(2, "ann")
        self.prepare()

    def test_returning_worker_learns_the_names_that_it_missed(self):
        self.disk.at_once = True
        self.server.worker_lost(1)
        leave_subscribed(self.node, "late", client="other")
        self.server.worker_ready(1)
        self.turn()
        self.disk.at_once = False
        self.assert_waits("late", flags=kinds.RETAINED)


class SingleProcessTests(PublisherTests, SynchronousTestCase):
    def setUp(self):
        self.disk = FakeSessionStore()
        self.start()
        self.prepare()

    def start(self):
        self.node = MqttNode(self.disk)
        self.core = self.node.core
        self.turn = self.node.turn
        self.ann = self.core.connect("ann")

    def fill_disk(self):
        self.disk.at_once = True
        self.disk.failing = DISK_FULL

    def free_disk(self):
        self.disk.failing = None
        self.core.pass_time(2 * RETRY_S)

    def payloads_after_crash(self):
        self.disk.at_once = True
        self.start()
        _, *packets = self.node.client("device", clean=False).receive()
        return [packet.payload for packet in packets]

    def prepare_for_huge_metadata(self):
        hub = self.core.hub
        hub.config = structs.replace(hub.config, limits=structs.replace(hub.config.limits, metadata_bytes_max=100_000))
        # Delivery to a disconnected session would itself reject the message.
        self.node.client("device", clean=False)
        self.sync()

    def test_unstorable_publication_fails_alone(self):
        self.prepare_for_huge_metadata()
        self.ann.send(kinds.PUBLISH, "cmd", b"one", metadata=HUGE_METADATA)
        self.ann.send(kinds.PUBLISH, "cmd", b"two")
        self.sync()
        self.assertEqual(self.replies(), [kinds.ERROR, kinds.REPLY])

    def test_unstorable_publication_fails_in_the_node_api(self):
        self.prepare_for_huge_metadata()
        published = self.core.node.publish("cmd", "x", metadata=HUGE_METADATA)
        self.sync()
        self.failureResultOf(published, BadBody)

    def test_largest_limit_refuses_unstorable_metadata_before_delivery(self):
        hub = self.core.hub
        hub.config = structs.replace(hub.config, limits=structs.replace(hub.config.limits, metadata_bytes_max=49_152))
        seq = self.ann.send(kinds.PUBLISH, "cmd", b"x", metadata=HUGE_METADATA)
        error = self.ann.reply_to(seq)
        self.assertEqual((error.get(kinds.ERROR_NAME), error.get(kinds.OUTCOME)), ("limit", "not_done"))

    def test_user_properties_whose_names_fit_no_metadata_are_stored(self):
        self.disk.at_once = True
        publisher = self.node.connected("publisher", V5)
        sent = [{USER_PROPERTY: [(name, "value")]} for name in ("", "é" * 128)]
        for properties in sent:
            publisher.publish("cmd", b"x", qos=1, properties=properties)
        self.turn()
        self.start()
        _, *packets = self.node.client("device", V5, clean=False).receive()
        self.assertEqual([packet.properties for packet in packets], sent)

    def test_restored_session(self):
        self.start()
        self.assert_waits("cmd")

    def test_channel_with_history(self):
        self.assert_waits("kept.a")

    def test_handler(self):
        class Commands:
            @call
            async def send(self, context: Context) -> int:
                return await context.publish("cmd", "x")

        application = Application(self.core.node, Handlers(), self.core.clock, self.core.hub.metrics)
        application.add(Commands())
        self.core.hub.add_local_providers(application.providers())
        self.ann.send(kinds.PULL, *application.providers())
        self.assertEqual(self.replies(), [])
        self.sync()
        self.assertEqual(self.replies(), [kinds.REPLY])

    def test_other_realm_is_not_affected(self):
        self.fill_disk()
        self.ann.send(kinds.PUBLISH, "all.a", b"x")
        stranger = self.core.connect("bob", realm="other")
        self.assertEqual(stranger.reply_to(stranger.send(kinds.PUBLISH, "all.a", b"x")).kind, kinds.REPLY)

    def test_repeated_publication_succeeds_only_once_it_is_stored(self):
        self.fill_disk()
        for _ in range(2):
            self.ann.send(kinds.PUBLISH, "kept.a", b"x", idempotency_key="k")
            self.assertEqual(self.replies(), [kinds.ERROR])
        self.free_disk()
        self.ann.send(kinds.PUBLISH, "kept.a", b"x", idempotency_key="k")
        self.assertEqual(self.replies(), [kinds.REPLY])
        self.assertEqual(self.payloads_after_crash(), [b"x"])

    def test_change_on_top_of_a_failed_write_is_not_acknowledged(self):
        for body in (b"one", b"two"):
            self.ann.send(kinds.PUBLISH, "cmd", body)
            self.turn()
        _, done = self.disk.waiting.pop(0)
        done(DISK_FULL)
        self.sync()
        self.assertEqual(self.replies(), [kinds.ERROR, kinds.ERROR])

    def test_waiting_replies_are_limited(self):
        self.patch(stored_subscriptions, "WAITING_MAX", 1)
        self.ann.send(kinds.PUBLISH, "cmd", b"one")
        self.ann.send(kinds.PUBLISH, "cmd", b"two")
        self.assertEqual(self.replies(), [kinds.ERROR])

    def test_reply_does_not_wait_for_the_next_write_too(self):
        publisher = self.node.connected("publisher")
        publisher.publish("cmd", b"one", qos=1)
        self.assertEqual(publisher.receive(), [])
        self.ann.send(kinds.PUBLISH, "cmd", b"two")
        self.disk.complete_writes()
        self.assertEqual(len(publisher.receive()), 1)

    def test_mqtt_3_publisher_is_disconnected_on_a_full_disk(self):
        self.fill_disk()
        for clean in (True, False):
            publisher = self.node.connected("publisher", clean=clean)
            self.assertEqual(publisher.publish("cmd", b"x", qos=1), [])
            self.assertTrue(publisher.ended)

    def test_mqtt_5_publisher_gets_a_failure_code_on_a_full_disk(self):
        self.fill_disk()
        ((kind, _, code, *_),) = self.node.connected("publisher", V5).publish("cmd", b"x", qos=1)
        self.assertEqual(kind, PUBACK)
        self.assertGreaterEqual(code, 0x80)

    def test_qos_2_is_stored_once_and_acknowledged_only_when_there_is_space(self):
        def connect_and_publish():
            publisher = self.node.client("publisher", clean=False)
            return [packet[0] for packet in publisher.exchange(publish("cmd", b"x", qos=2, id_=1, again=True))]

        self.fill_disk()
        self.assertNotIn(PUBREC, connect_and_publish())
        self.assertNotIn(PUBREC, connect_and_publish())
        self.free_disk()
        self.assertIn(PUBREC, connect_and_publish())
        self.assertEqual(self.payloads_after_crash(), [b"x"])


class RunTests(TwinsCase):
    def subscribe_device(self, topic):
        self.connect_clients()
        self.publish()  # Nothing that is cached for this may outlast the subscription.
        self.disks = [FakeSessionStore() for _ in self.twins.sides]
        for side, disk in zip(self.twins.sides, self.disks, strict=True):
            leave_subscribed(MqttNode(disk, core=side.core), topic)
            disk.at_once = False

    def publish(self):
        """Publish twice in one read, and return the numbers of sessions reached in the replies so far."""
        self.ann.send(*(Message(kinds.PUBLISH, "room", b"x", seq=seq) for seq in (5, 6)))
        return [reply.get(kinds.REACHED) for reply in self.ann.take()]

    def test_run_waits_for_a_new_stored_subscriber(self):
        for topic in ("room", "+"):
            self.subscribe_device(topic)
            self.assertEqual(self.publish(), [])
            for disk in self.disks:
                disk.complete_writes()
            self.twins.agree()
            self.assertEqual([reply.get(kinds.REACHED) for reply in self.ann.take()], [2, 2])

    def test_other_channels_do_not_wait(self):
        self.subscribe_device("other/#")
        self.assertEqual(self.publish(), [1, 1])
