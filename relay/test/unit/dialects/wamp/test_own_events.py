"""Tests when a WAMP publisher that receives its own event gets PUBLISHED."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import alsoProvides

from relay.core.last_values.table import LastValueTable
from relay.core.last_values.writes import ValueWriter
from relay.errors import Full
from relay.interfaces import ISharedHistory
from relay.interfaces.records import Publication
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.stored_session_case import Qos2Case
from relay.test.support.fixtures.last_values import FakeLastValueStore, core_with_last_values
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import ERROR, EVENT, PUBLISH, PUBLISHED, SUBSCRIBE, SUBSCRIBED


def received_codes(client):
    return [message[0] for message in client.receive()]


def publish_to_self(core, topic, settle=None, **options):
    client = WampNode(core).client()
    client.send(SUBSCRIBE, 1, {}, topic)
    (settle or core.store)()
    assert received_codes(client) == [SUBSCRIBED]
    client.send(PUBLISH, 2, {"acknowledge": True, "exclude_me": False, **options}, topic, [1])
    return client


class OwnEventTests(SynchronousTestCase):
    def setUp(self):
        self.disk = FakeLastValueStore()
        self.core = core_with_last_values(self.disk)

    def add_sink(self):
        written = Deferred()
        sink = SimpleNamespace(forwards=lambda realm, channel: True, store=lambda *args: written)
        self.core.histories.shared_subscriptions.add_recorder(sink)
        return written

    def test_waits_for_the_last_value(self):
        client = publish_to_self(self.core, "a", retain=True)
        (event,) = client.receive()
        self.disk.complete_writes()
        self.assertEqual(client.receive(), [[PUBLISHED, 2, event[2]]])

    def test_refused_publication_does_not_stop_the_sharing_of_events(self):
        def refuse(session, message):
            raise Full()

        self.core.hub.hooks.before_publish = refuse
        client = publish_to_self(self.core, "a")
        self.assertEqual(received_codes(client), [ERROR])
        (session,) = self.core.hub.sessions.values()
        self.assertIn("a", session.peer.machine.ready)

    def test_full_store_is_reported(self):
        client = publish_to_self(self.core, "a", retain=True)
        client.receive()
        self.disk.complete_writes(Full())
        self.assertEqual(received_codes(client), [ERROR])

    def test_waits_for_a_stored_session(self):
        disk = FakeSessionStore()
        node = MqttNode(disk)
        node.connected("device", clean=False).subscribe("a", options=1)
        disk.at_once = False
        client = publish_to_self(node.core, "a")
        self.assertEqual(received_codes(client), [EVENT])
        node.turn()
        disk.complete_writes()
        self.assertEqual(received_codes(client), [PUBLISHED])

    def test_waits_for_a_sink(self):
        written = self.add_sink()
        client = publish_to_self(self.core, "disk.a")
        self.core.store()
        self.assertEqual(received_codes(client), [EVENT])
        written.callback(None)
        self.assertEqual(received_codes(client), [PUBLISHED])

    def test_waits_for_a_sink_if_a_shared_history_delivers_first(self):
        alsoProvides(self.core.durable, ISharedHistory)
        written = self.add_sink()
        finish = self.core.histories.finish

        def deliver_and_finish(append, pending):
            publication = Publication(append.offset, append.at_ms, 0, append.frame)
            self.core.histories.deliver_shared(append.realm, append.channel, append.epoch, publication)
            return finish(append, pending)

        self.patch(self.core.histories, "finish", deliver_and_finish)
        client = publish_to_self(self.core, "disk.a")
        self.core.store()
        self.assertEqual(received_codes(client), [EVENT])
        written.callback(None)
        self.assertEqual(received_codes(client), [PUBLISHED])

    def test_comes_first_if_last_values_have_no_store(self):
        client = publish_to_self(core_with_last_values(), "a", retain=True)
        self.assertEqual(received_codes(client), [PUBLISHED, EVENT])

    def test_comes_first_if_the_history_has_stored_everything(self):
        client = publish_to_self(self.core, "disk.a", retain=True)
        self.core.store()
        self.assertEqual(received_codes(client), [PUBLISHED, EVENT])

    def test_comes_first_on_several_nodes(self):
        cluster = MessageCluster(2)
        WampNode(cluster.cores[2]).client().send(SUBSCRIBE, 1, {}, "a")
        client = publish_to_self(cluster.cores[1], "a", cluster.settle)
        self.assertEqual(received_codes(client), [PUBLISHED, EVENT])


class JournalTests(Qos2Case):
    def begin(self, **more):
        disk = self.disk = FakeLastValueStore()
        super().begin(last_values=lambda slots, hub: LastValueTable(hub, ValueWriter(hub, disk.keep)), **more)

    def test_waits_for_the_last_value(self):
        for node in self.all.cores:
            self.all.share_journal(node)
        self.listen("plain/a")
        core = self.all.cores[2]
        client = publish_to_self(core, "plain.a", lambda: self.all.run(0.5), retain=True)
        self.all.run(0.5)
        self.assertEqual(received_codes(client), [EVENT])
        self.disk.complete_writes()
        self.assertEqual(received_codes(client), [PUBLISHED])
