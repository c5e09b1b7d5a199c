"""Tests sessions that cannot receive a message, in cases that ``test_true_counts`` does not reach with real clients."""

from twisted.internet.defer import succeed

from relay.config import Config
from relay.config.queues import PushRule
from relay.core.lifecycle_events import OFFLINE_MESSAGE
from relay.dialects.mqtt.codec import PACKET_MAX
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.fixtures.mqtt import V5, MqttNode, subscribe
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import REGISTER
from relay.wire import kinds

CONFIG = Config(pushes=(PushRule(pattern="chat.*", inbox="away"),))


class UnreachableSessionTests(MessageTestCase):
    """Ann is connected to node 1, which has the inboxes. Bob connects to that node or to node 2."""

    def setUp(self):
        self.home = QueueCore(config=CONFIG, prefix="s1")
        self.cluster(2, CONFIG, made=[self.home])
        self.events = []
        self.home.hub.store_lifecycle_event = lambda event, *_: succeed(self.events.append(event))
        self.ann = self.all.connect(1, "ann")

    def bind_newest_session(self, node):
        core = self.all.cores[node]
        core.node.bind(list(core.hub.sessions.values())[-1], "bob")
        self.all.settle()

    def connect_mqtt(self, node, **options):
        client = MqttNode(core=self.all.cores[node]).connected(**options)
        self.bind_newest_session(node)
        return client

    def connect_wamp(self, node, **details):
        client = WampNode(self.all.cores[node]).client(**details)
        self.bind_newest_session(node)
        return client

    def settle(self):
        for _ in range(2):
            self.all.settle()
            self.home.turn()

    def send(self, kind, name, body=None, **fields):
        seq = self.ann.send(kind, name, body, **fields)
        self.settle()
        return self.ann.reply_to(seq)

    def offline_messages(self):
        return [event.message.name for event in self.events if event.event == OFFLINE_MESSAGE]

    def test_error_names_the_cause(self):
        self.connect_mqtt(1)
        self.assertIn(b"with a protocol that can receive", self.send(kinds.PUSH, "note", user="bob").body)

    def test_disconnected_mqtt_session_is_not_counted(self):
        self.connect_mqtt(1, clean=False).lose()
        self.assertEqual(self.send(kinds.PUSH, "note", user="bob").get(kinds.ERROR_NAME), "no_receiver")

    def test_disconnected_wamp_session_is_counted_only_for_its_procedures(self):
        client = self.connect_wamp(1, resumable=True)
        client.send(REGISTER, 1, {}, "note")
        self.settle()
        client.transport.lose()
        counts = [self.send(kinds.PUSH, name, user="bob").get(kinds.REACHED) for name in ("note", "other")]
        self.assertEqual(counts, [1, None])

    def test_event_that_is_too_large_for_the_client_is_not_counted(self):
        client = self.connect_mqtt(1, level=V5, properties={PACKET_MAX: 100})
        client.send_raw(subscribe(1, "news", level=V5))
        counts = [self.send(kinds.PUBLISH, "news", bytes(size)).get(kinds.REACHED) for size in (10, 200)]
        self.assertEqual(counts, [1, 0])

    def test_call_passes_over_a_newer_session_that_cannot_answer(self):
        bob = self.all.connect(1, "bob")
        self.connect_mqtt(1)
        self.ann.send(kinds.PULL, "ring", user="bob")
        self.assertEqual(len(bob.receive(kinds.PULL)), 1)

    def test_call_passes_over_a_local_session_that_cannot_answer(self):
        bob = self.all.connect(2, "bob")
        self.connect_mqtt(1)
        self.ann.send(kinds.PULL, "ring", user="bob")
        self.settle()
        self.assertEqual(len(bob.receive(kinds.PULL)), 1)

    def test_away_message_is_stored_although_its_sender_wants_no_count(self):
        self.connect_mqtt(2)
        self.assertEqual(self.send(kinds.PUSH, "chat.note", user="bob", flags=kinds.NO_COUNT).get(kinds.OFFSET), 1)

    def test_away_message_is_stored_although_its_sender_leaves_at_once(self):
        self.connect_mqtt(2)
        self.ann.send(kinds.PUSH, "chat.note", user="bob", seq=0)
        self.ann.disconnect()
        self.settle()
        self.assertEqual(self.offline_messages(), ["chat.note"])

    def test_offline_message_is_reported_for_a_local_session_that_cannot_receive(self):
        self.connect_wamp(1)
        self.send(kinds.PUSH, "note", user="bob", level=1)
        self.assertEqual(self.offline_messages(), ["note"])

    def test_offline_message_is_reported_for_a_remote_session_that_waits_to_be_resumed(self):
        self.all.connect(2, "bob", features=["resume"]).disconnect()
        self.settle()
        self.send(kinds.PUSH, "note", user="bob", level=1)
        self.assertEqual(self.offline_messages(), ["note"])
