"""``user_budget`` applies to every protocol, and to runs of frames."""

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits
from relay.config.auth import EVERYTHING
from relay.core.identity import Identity
from relay.core.permissions import backend_permissions
from relay.dialects.mqtt import codes as mqtt_codes
from relay.dialects.wamp.codes import CALL, PUBLISH, PUBLISHED, RESULT
from relay.test.support.fixtures.budgets import with_budget
from relay.test.support.fixtures.centrifuge import CentrifugeNode
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.mqtt import PUBACK, V5, MqttNode
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.twins import PUSH, SAFE, TwinsCase, replies_to
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import kinds
from relay.wire.handshake import Hello, write
from relay.wire.message import Message

CONFIG = with_budget(names_per_hour_max=1, calls_max=1, sessions_max=2)
RETAINED_WILL = ("status/ann", b"gone", 1, True)
NOT_AUTHORIZED = 0x87


class MqttTests(SynchronousTestCase):
    def setUp(self):
        self.node = MqttNode(core=Core(CONFIG))

    def connack_code(self, client_id, **options):
        (connack,) = self.node.client(client_id, V5, **options).receive()
        return connack[2]

    def test_version_5_is_told_of_the_quota(self):
        client = self.node.connected(level=V5)
        client.publish("kept/a", b"1", qos=1)
        self.assertEqual(client.publish("kept/b", b"1", qos=1), [(PUBACK, 2, mqtt_codes.QUOTA)])

    def test_version_3_is_disconnected_without_an_acknowledgement(self):
        client = self.node.connected()
        client.publish("kept/a", b"1", qos=1)
        self.assertEqual(client.publish("kept/b", b"1", qos=1), [])
        self.assertTrue(client.ended)

    def test_retained_message_on_a_chosen_topic_is_refused(self):
        answers = self.node.connected(level=V5).publish("status/ann", b"1", qos=1, retain=True)
        self.assertEqual(answers, [(PUBACK, 1, NOT_AUTHORIZED)])

    def test_retained_will_on_a_chosen_topic_refuses_the_login(self):
        self.assertEqual(self.connack_code("one", will=RETAINED_WILL), NOT_AUTHORIZED)

    def test_retained_will_on_a_fixed_topic_is_stored(self):
        self.node.core.permit = structs.replace(EVERYTHING, publish=("status.ann",))
        self.node.connected(will=RETAINED_WILL).transport.lose()
        self.assertEqual(self.node.core.router.last_values.count, 1)

    def test_restored_sessions_count(self):
        disk = FakeSessionStore()
        self.node = MqttNode(disk, core=Core(CONFIG))
        for client_id in ("one", "two"):
            self.node.connected(client_id, clean=False, user="eve", password=b"secret").subscribe("news", options=1)
        self.node = MqttNode(disk, core=Core(CONFIG))
        self.assertNotEqual(self.connack_code("three", user="eve", password=b"secret"), 0)

    def refusal_beside_two_sessions(self, config, are_connected):
        self.node = MqttNode(FakeSessionStore(), core=Core(config))
        for client_id in ("one", "two"):
            client = self.node.connected(client_id, clean=False, user="eve", password=b"secret")
            if not are_connected:
                client.lose()
        page = FakeClient(self.node.core)
        page.connection.receive(write(kinds.HELLO, Hello(user="eve")))
        return page.goodbye().text

    def test_refusal_names_the_stored_sessions(self):
        for config in (CONFIG, Config(limits=Limits(sessions_per_user_max=2))):
            refusal = self.refusal_beside_two_sessions(config, are_connected=False)
            self.assertIn("stored sessions without a client take 2 of the places", refusal)

    def test_refusal_does_not_call_connected_sessions_stored(self):
        self.assertNotIn("stored", self.refusal_beside_two_sessions(CONFIG, are_connected=True))

    def test_offline_sessions_count_and_can_be_continued(self):
        for client_id in ("one", "two"):
            self.node.connected(client_id, clean=False).transport.lose()
        self.assertNotEqual(self.connack_code("three"), 0)
        self.assertEqual(self.connack_code("one", clean=False), 0)
        self.assertEqual(self.connack_code("two", clean=True), 0)


class WampTests(SynchronousTestCase):
    def setUp(self):
        self.node = WampNode(Core(CONFIG))
        self.client = self.node.client()

    def publish(self, topic, **options):
        return self.client.ask(PUBLISH, {"acknowledge": True, **options}, topic, [1])

    def test_history(self):
        self.assertEqual(self.publish("kept.a")[0], PUBLISHED)
        self.assertIn("user_budget.names_per_hour_max", str(self.publish("kept.b")))

    def test_event_for_some_subscribers_is_not_stored_and_so_is_free(self):
        self.publish("kept.a")
        self.assertEqual(self.publish("kept.b", eligible_authid=["bob"])[0], PUBLISHED)

    def test_retained_event_for_some_subscribers_is_refused(self):
        self.assertIn("user_budget", str(self.publish("status", retain=True, eligible_authid=["bob"])))

    def add_retained_testament(self, topic):
        arguments = ([topic, [1], {}], {"publish_options": {"retain": True}})
        return self.client.ask(CALL, {}, "wamp.session.add_testament", *arguments)

    def test_retained_testament_on_a_chosen_topic_is_refused(self):
        self.assertRegex(str(self.add_retained_testament("status")), "wamp.error.not_authorized.*user_budget")

    def test_testament_is_accepted_once_the_budget_is_removed(self):
        self.node.core.hub.reconfigure(structs.replace(CONFIG, user_budget=None))
        self.assertEqual(self.add_retained_testament("status")[0], RESULT)

    def test_testament_is_retained_only_under_a_fixed_name(self):
        for topic in ("status", "motto"):
            self.add_retained_testament(topic)
        self.client.transport.lose()
        self.assertEqual(self.node.core.router.last_values.count, 1)


class CentrifugeTests(SynchronousTestCase):
    def test_history(self):
        node = CentrifugeNode()
        node.core.hub.reconfigure(CONFIG)
        client = node.client()
        self.assertNotIn("error", client.ask(publish={"channel": "kept:a", "data": 1}))
        self.assertIn("user_budget.names_per_hour_max", str(client.ask(publish={"channel": "kept:b", "data": 1})))


class RunTests(TwinsCase):
    def setUp(self):
        super().setUp()
        self.connect_clients(config=CONFIG)

    def errors(self):
        return [message.body.decode() for message in self.ann.take() if message.kind == kinds.ERROR]

    def test_free_publications_form_runs(self):
        self.assertEqual(self.ann.send(*[Message(kinds.PUBLISH, "room")] * 3), [3])

    def test_histories_are_charged(self):
        self.ann.send(Message(kinds.PUBLISH, "kept", b"1"), SAFE, SAFE, SAFE)
        self.assertEqual(["user_budget.names_per_hour_max" in error for error in self.errors()], [True] * 3)

    def test_calls_are_counted_until_their_reply(self):
        self.ann.send(*self.calls(2))
        self.assertEqual(len(self.errors()), 1)
        self.bob.send(*replies_to(self.bob))
        self.ann.send(*self.calls(1))
        self.assertEqual(self.errors(), [])

    def test_back_end_forms_runs_where_users_are_charged_singly(self):
        identity = Identity("", "default", backend_permissions(EVERYTHING, ""), "operator")
        for side in self.twins.sides:
            side.core.identify = lambda hello, peer: identity
        backend = self.twins.client()
        self.assertEqual(backend.send(*self.calls(2), PUSH, PUSH), [2, 2])
        self.assertEqual(self.ann.send(PUSH, PUSH), [1, 1])
        backend.send(SAFE)  # This opens the history's store.
        self.assertEqual(backend.send(SAFE, SAFE), [2])
        self.assertEqual(self.ann.send(SAFE, SAFE), [1, 1])
