"""``user_budget.frame_bytes_max`` limits the messages of users, and neither their services' nor what they receive."""

from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits
from relay.config.auth import EVERYTHING
from relay.dialects.mqtt import codec
from relay.dialects.wamp.codes import PUBLISH, PUBLISHED
from relay.test.support.fixtures.budgets import BudgetCase, with_budget
from relay.test.support.fixtures.centrifuge import CentrifugeNode
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.listener import ListenerHarness, binary_stream
from relay.test.support.fixtures.mqtt import V5, MqttNode
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import filters, kinds
from relay.wire.binary import encode_stream
from relay.wire.handshake import Hello, write
from relay.wire.message import Message

SETTING = "user_budget.frame_bytes_max"
BYTES_MAX = 2000
CONFIG = with_budget(frame_bytes_max=BYTES_MAX)
SMALL = "x" * (BYTES_MAX - 100)
LARGE = "x" * (BYTES_MAX + 1)


class CoreTests(BudgetCase):
    def setUp(self):
        self.start(frame_bytes_max=BYTES_MAX)

    def announced_limit(self):
        limits = FakeClient(self.core).hello().limits
        return limits.frame_bytes_max, limits.frame_limit_name or ""

    def publish_compressed(self, client, text):
        body = filters.wrap(text.encode(), (kinds.GZIP,))
        return self.request(client, kinds.PUBLISH, "news", body, filters=(kinds.GZIP,))

    def test_welcome_names_the_limit(self):
        self.assertEqual(self.announced_limit(), (BYTES_MAX, SETTING))

    def test_limit_of_the_node_applies_if_it_is_lower(self):
        self.start(Config(limits=Limits(frame_bytes_max=1024)), frame_bytes_max=BYTES_MAX)
        self.assertEqual(self.announced_limit(), (1024, ""))

    def test_budget_without_the_setting_has_no_limit(self):
        self.start()
        self.assertEqual(self.announced_limit(), (Limits().frame_bytes_max, ""))

    def test_compressed_body_counts_with_its_full_size(self):
        self.assertEqual(self.publish_compressed(self.eve, SMALL), "")
        self.assertIn(SETTING, self.publish_compressed(self.eve, LARGE))
        self.assertEqual(self.publish_compressed(self.service, LARGE), "")

    def test_user_receives_larger_messages(self):
        self.request(self.eve, kinds.SUBSCRIBE, "news")
        self.publish(self.service, "news", size=len(LARGE))
        self.assertEqual([len(event.body) for event in self.eve.receive(kinds.EVENT)], [len(LARGE)])

    def test_frame_that_arrives_during_the_login_is_limited_too(self):
        identify = self.core._identify
        login = Deferred()
        self.core.identify = lambda hello, peer: login.addCallback(lambda _: identify(hello, peer))
        client = FakeClient(self.core)
        client.send(kinds.HELLO, "", {"user": "eve"}, seq=0)
        client.send(kinds.PUBLISH, "news", LARGE.encode())
        login.callback(None)
        self.assertIn(SETTING, client.goodbye().text)


class ProtocolTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(CONFIG)
        self.subscriber = self.core.connect("ann")
        self.subscriber.send(kinds.SUBSCRIBE, "news")

    def count_events(self):
        return len(self.subscriber.receive(kinds.EVENT))

    def publish_on_a_stream(self):
        listener = ListenerHarness("relay")
        listener.listener_context.gate = self.core.gate
        transport = listener.connect()
        transport.feed(binary_stream(write(kinds.HELLO, Hello(user="eve"))))
        for text in (SMALL, LARGE):
            transport.feed(encode_stream(Message(kinds.PUBLISH, "news", text.encode())))
        listener.turn()
        return transport.take()

    def test_stream_is_closed(self):
        self.assertIn(SETTING.encode(), self.publish_on_a_stream())
        self.assertEqual(self.count_events(), 1)

    def test_unmetered_service_is_exempt(self):
        self.core.permit = structs.replace(EVERYTHING, unmetered=("**",))
        self.publish_on_a_stream()
        self.assertEqual(self.count_events(), 2)

    def test_wamp_session_is_aborted(self):
        client = WampNode(self.core).client()
        self.assertEqual(client.ask(PUBLISH, {"acknowledge": True}, "news", [SMALL])[0], PUBLISHED)
        client.send(PUBLISH, 2, {}, "news", [LARGE])
        self.assertIn(SETTING, str(client.receive()))
        self.assertEqual(self.count_events(), 1)

    def test_mqtt_message_is_skipped(self):
        client = MqttNode(core=self.core, payload_bytes_max="auto").connected(level=V5)
        self.assertEqual(client.welcome[3][codec.PACKET_MAX], BYTES_MAX)
        for text in (LARGE, SMALL):
            client.publish("news", text.encode(), qos=1)
        self.assertEqual((self.count_events(), bool(client.ended)), (1, False))

    def test_centrifuge_client_is_disconnected(self):
        node = CentrifugeNode()
        node.core.hub.reconfigure(CONFIG)
        client = node.client()
        self.assertNotIn("error", client.ask(publish={"channel": "news", "data": SMALL}))
        client.send({"id": 9, "publish": {"channel": "news", "data": LARGE}})
        self.assertFalse(node.core.hub.sessions)
