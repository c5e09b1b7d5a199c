"""Tests for the procedures that MQTT 5 clients provide. The model of access covers permissions and realms."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Limits
from relay.core.rpc.pending_calls import error_of
from relay.dialects.mqtt import codec
from relay.errors import ApplicationError
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import CONFIG, V3, V5, MqttNode, Published, subscribe, unsubscribe
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.samples.mqtt_codes import NOT_AUTHORIZED, PUBACK, SUBACK, UNSPECIFIED_ERROR
from relay.wire import kinds

NAME = "pumps.1.read"
TOPIC = "pumps/1/read"
PERSISTENT = {"clean": False, "properties": {codec.SESSION_EXPIRY: 3600}}


def answer(device, call, payload=b"[1]", qos=0, properties=codec.NONE):
    properties = {codec.CORRELATION: call.properties[codec.CORRELATION], **properties}
    return device.publish(call.properties[codec.RESPONSE_TOPIC], payload, qos, properties=properties)


class ProviderCase(SynchronousTestCase):
    def setUp(self):
        self.disk = FakeSessionStore()
        self.start_node()

    def start_node(self, procedures=("pumps.**",)):
        core = Core(msgspec.structs.replace(CONFIG, limits=Limits(pending_pulls_max=3)))
        self.node = MqttNode(self.disk, core=core, device_procedures=procedures)
        self.node.turn()
        self.caller = core.connect("ann")

    def provider(self, client="pump", **options):
        device = self.node.connected(client, V5, **options)
        self.assertEqual(device.subscribe(TOPIC), [])
        return device

    def call(self, body=None, **fields):
        return self.caller.send(kinds.PULL, NAME, body, **fields)

    def assert_fails(self, seq, name):
        self.node.turn()
        self.assertEqual(error_of(self.caller.reply_to(seq)).label, name)

    def assert_provides(self, device):
        seq = self.call()
        (call,) = device.receive()
        answer(device, call)
        self.assertEqual(self.caller.reply_to(seq).body, b"[1]")


class CallTests(ProviderCase):
    def test_call_and_answer_keep_their_bodies_and_metadata(self):
        device = self.provider()
        seq = self.call({"a": 1}, metadata={"asked": "yes"}, deadline_ms=5000)
        (call,) = device.receive()
        self.assertEqual((call.topic, call.payload, call.qos), (TOPIC, b'{"a":1}', 0))
        self.assertEqual((call.properties[codec.USER_PROPERTY], call.properties[codec.EXPIRY]), ([("asked", "yes")], 5))

        answer(device, call, b'{"b":2}', properties={codec.USER_PROPERTY: [("unit", "bar")]})
        reply = self.caller.reply_to(seq)
        self.assertEqual((reply.kind, reply.body, reply.codec), (kinds.REPLY, b'{"b":2}', kinds.JSON))
        self.assertEqual(reply.get(kinds.METADATA), {"unit": "bar"})

    def test_user_property_error_fails_the_call(self):
        device = self.provider()
        seq = self.call()
        answer(device, *device.receive(), b"jammed", properties={codec.USER_PROPERTY: [("error", "1")]})
        error = error_of(self.caller.reply_to(seq))
        self.assertEqual((type(error), str(error)), (ApplicationError, "jammed"))

    def test_mqtt_caller_gets_the_answer_on_its_own_topic(self):
        device = self.provider()
        caller = self.node.connected("caller", V5)
        caller.subscribe("me")
        caller.publish(TOPIC, properties={codec.RESPONSE_TOPIC: "me", codec.CORRELATION: b"7"})
        answer(device, *device.receive())
        self.assertEqual(caller.receive(), [Published("me", b"[1]", properties={codec.CORRELATION: b"7"})])

    def test_push_runs_the_procedure_and_its_answer_is_ignored(self):
        device = self.provider()
        self.caller.send(kinds.PUSH, NAME, seq=0)
        self.assertEqual(answer(device, *device.receive(), qos=1), [(PUBACK, 2, 0)])
        self.assertEqual(self.caller.receive(), [])

    def test_publication_does_not_pass_for_a_call(self):
        device = self.provider()
        self.caller.send(kinds.PUBLISH, NAME)
        self.assertEqual(device.receive(), [])

    def test_call_cannot_choose_another_topic(self):
        device = self.provider()
        self.assert_fails(self.caller.send(kinds.PULL, "pumps.1.stop", procedure=NAME), "no_provider")
        self.assertEqual(device.receive(), [])

    def test_call_that_the_device_cannot_take_fails_at_once(self):
        self.provider(properties={codec.PACKET_MAX: 200})
        self.assert_fails(self.call(b"x" * 200), "limit")

    def test_unanswered_call_ends_at_its_deadline(self):
        self.provider()
        seq = self.call(deadline_ms=500)
        self.node.core.pass_time(1)
        self.assert_fails(seq, "deadline")

    def test_unanswered_calls_are_limited(self):
        self.provider()
        for _ in range(3):
            self.node.core.connect().send(kinds.PULL, NAME)
        self.assert_fails(self.call(), "limit")

    def test_answer_from_an_earlier_session_is_refused(self):
        earlier = self.provider()
        self.call()
        (earlier_call,) = earlier.receive()
        device = self.provider()
        self.caller.receive()
        self.call()
        device.receive()
        self.assertEqual(answer(device, earlier_call, qos=1), [(PUBACK, 2, NOT_AUTHORIZED)])
        self.assertEqual(self.caller.receive(), [])


class SubscriptionTests(ProviderCase):
    def test_subscription_is_granted_qos_0(self):
        device = self.node.connected("pump", V5)
        self.assertEqual(device.exchange(subscribe(1, TOPIC, options=1, level=V5)), [(SUBACK, 1, 0)])

    def test_subscribing_again_changes_nothing(self):
        device = self.provider()
        device.subscribe(TOPIC)
        self.assert_provides(device)

    def test_second_provider_is_refused(self):
        device = self.provider()
        rival = self.node.connected("rival", V5)
        self.assertEqual(rival.exchange(subscribe(1, TOPIC, level=V5)), [(SUBACK, 1, UNSPECIFIED_ERROR)])
        self.assert_provides(device)

    def test_mqtt_3_is_refused(self):
        device = self.node.connected("pump", V3)
        self.assertEqual(device.exchange(subscribe(1, TOPIC)), [(SUBACK, 1, UNSPECIFIED_ERROR)])

    def test_unsubscribing_frees_the_name(self):
        self.provider().exchange(unsubscribe(2, TOPIC, level=V5))
        self.assert_provides(self.provider("other"))


class PersistentSessionTests(ProviderCase):
    def reconnect(self, **options):
        return self.node.connected("pump", **{"level": V5, **PERSISTENT, **options})

    def test_absent_device_is_no_provider_until_it_returns(self):
        self.provider(**PERSISTENT).lose()
        self.assert_fails(self.call(), "no_provider")
        self.assert_provides(self.reconnect())

    def test_calls_end_with_their_connection(self):
        self.provider(**PERSISTENT)
        seq = self.call()
        device = self.reconnect()
        self.assert_fails(seq, "provider_lost")
        self.assert_provides(device)

    def test_device_provides_after_a_restart(self):
        self.provider(**PERSISTENT)
        self.start_node()
        self.assert_provides(self.reconnect())

    def test_name_that_is_no_longer_listed_is_not_provided(self):
        self.provider(**PERSISTENT)
        self.start_node(procedures=())
        self.reconnect()
        self.assert_fails(self.call(), "no_provider")

    def test_session_that_continues_with_mqtt_3_does_not_provide(self):
        self.provider(**PERSISTENT).lose()
        self.reconnect(level=V3)
        self.assert_fails(self.call(), "no_provider")

    def test_returning_device_waits_for_a_name_that_was_taken(self):
        self.provider(**PERSISTENT).lose()
        rival = self.provider("rival")
        device = self.reconnect()
        self.node.door.pass_time(1)
        rival.lose()
        self.node.door.pass_time(2)
        self.assert_provides(device)
