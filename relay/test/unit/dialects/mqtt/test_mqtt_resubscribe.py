"""Tests MQTT subscriptions that wait for a hook, which refuses some of them."""

from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.mqtt.codec import SESSION_EXPIRY
from relay.test.support.fixtures.authorizer import AUTHORIZED, Authorizer
from relay.test.support.fixtures.channel_access import HOOK, ChannelAccessCase
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.mqtt import (
    CONNACK,
    DISCONNECT,
    SUBACK,
    UNSUBACK,
    V5,
    MqttNode,
    Published,
    subscribe,
    unsubscribe,
)
from relay.wire import kinds

TOPIC = "private/1"
NO_SUBSCRIPTION = 0x11
UNSPECIFIED_ERROR = 0x80
NOT_AUTHORIZED = 0x87


class ResubscribeTests(ChannelAccessCase):
    def setUp(self):
        super().setUp()
        self.client = MqttNode(core=self.core).connected(level=V5, password=token("ann").encode())

    def subscribe(self, *statuses):
        """Send a SUBSCRIBE for each status at once, the first with QoS 0, and let the hook respond with them."""
        self.client.send_raw(*(subscribe(qos + 1, TOPIC, options=qos, level=V5) for qos in range(len(statuses))))
        for status in statuses:
            self.node.respond(status)
            self.client.receive()

    def delivered_qos(self):
        self.result(self.connect("bob"), kinds.PUBLISH, "private.1", "hello")
        return [packet.qos for packet in self.client.receive()]

    def test_refusal_keeps_the_earlier_subscription(self):
        self.subscribe(200)
        self.subscribe(403)
        self.assertEqual(self.delivered_qos(), [0])

    def test_client_can_leave_the_channel_after_a_refusal(self):
        self.subscribe(200)
        self.subscribe(403)
        self.client.exchange(unsubscribe(9, TOPIC, level=V5))
        self.assertEqual([list(session.subscriptions) for session in self.core.hub.sessions.values()], [[]])

    def test_pipelined_refusal_keeps_the_earlier_options(self):
        self.subscribe(200, 403)
        self.assertEqual(self.delivered_qos(), [0])

    def test_refusal_does_not_affect_a_later_request(self):
        self.subscribe(403, 200)
        self.assertEqual(self.delivered_qos(), [1])

    def test_two_refusals_leave_no_subscription(self):
        self.subscribe(403, 403)
        self.assertEqual(self.client.exchange(unsubscribe(9, TOPIC, level=V5)), [(UNSUBACK, 9, NO_SUBSCRIPTION)])


class NarrowedFilterTests(ChannelAccessCase):
    """Ann subscribes to ``#``, of which she may read one channel at once and one with the hook's approval."""

    def setUp(self):
        super().setUp()
        password = token("ann", {"subscribe": ["news", "private.1"]}).encode()
        self.client = MqttNode(core=self.core).connected(level=V5, password=password)
        self.client.send_raw(subscribe(1, "#", options=1, level=V5))
        self.core.store()

    def test_acknowledgement_waits_for_every_part(self):
        self.assertEqual(self.client.receive(), [])
        self.node.respond(200)
        self.core.store()
        self.assertEqual(self.client.receive(), [(SUBACK, 1, 1)])

    def test_refused_part_does_not_fail_the_filter(self):
        self.node.respond(403)
        self.assertEqual(self.client.receive(), [(SUBACK, 1, 1)])


class ParentLevelTests(SynchronousTestCase):
    """A guest subscribes to ``home/#``. The authorizer has allowed ``home.**``, and has yet to decide on ``home``."""

    def setUp(self):
        core = Core(AUTHORIZED)
        self.authorizer = Authorizer(core)
        self.client = MqttNode(core=core).connected(level=V5)
        self.client.send_raw(subscribe(1, "home/#", options=1, level=V5))
        (query,) = self.authorizer.client.receive(kinds.PULL)
        self.authorizer.client.send(kinds.REPLY, "", True, seq=query.seq)

    def test_acknowledgement_waits_for_the_parent_level(self):
        self.assertEqual(self.client.receive(), [])
        self.assertEqual(self.authorizer.answer(True), [("home", "subscribe", {})])
        self.assertEqual(self.client.receive(), [(SUBACK, 1, 1)])

    def test_refused_parent_level_does_not_fail_the_filter(self):
        self.assertEqual(self.authorizer.answer(False), [("home", "subscribe", {})])
        self.assertEqual(self.client.receive(), [(SUBACK, 1, 1)])


class ParentLevelHookTests(ChannelAccessCase):
    """Ann subscribes to ``home/#``, and a hook decides on ``home``."""

    def setUp(self):
        self.start(http_hooks=[{**HOOK, "names": ["home"]}])
        self.client = MqttNode(core=self.core).connected(level=V5, password=token("ann").encode())
        self.client.send_raw(subscribe(1, "home/#", options=1, level=V5))
        self.core.store()

    def test_error_fails_the_filter(self):
        self.node.respond(503)
        self.assertEqual(self.client.receive()[0], (SUBACK, 1, UNSPECIFIED_ERROR))

    def test_refusal_does_not_fail_the_filter(self):
        self.node.respond(403)
        self.assertEqual(self.client.receive(), [(SUBACK, 1, 1)])


class GuardedPartTests(ChannelAccessCase):
    """Ann subscribes to ``#``, and may read ``news.**`` and ``private.**``, some of whose topics have a guard."""

    def subscribe(self, **permissions):
        password = token("ann", {"subscribe": ["news.**", "private.**"], **permissions}).encode()
        self.client = MqttNode(core=self.core).connected(level=V5, password=password)
        self.client.send_raw(subscribe(1, "#", options=1, level=V5))
        self.core.store()
        [(_, _, reason_code)] = self.client.receive()
        [session] = self.core.hub.sessions.values()
        return reason_code, list(session.subscriptions)

    def test_part_that_overlaps_a_hook_fails_the_filter(self):
        self.assertEqual(self.subscribe(), (NOT_AUTHORIZED, []))

    def test_part_that_overlaps_user_channels_fails_the_filter(self):
        self.start(http_hooks=[])
        self.assertEqual(self.subscribe(user_channels=["private.*"]), (NOT_AUTHORIZED, []))

    def test_part_that_is_wholly_denied_is_left_out(self):
        self.assertEqual(self.subscribe(deny={"subscribe": ["private.**"]}), (1, ["news.**"]))

    def test_part_that_another_filter_needs_stays(self):
        self.subscribe()
        self.client.send_raw(subscribe(2, "news/#", level=V5), subscribe(3, "#", level=V5))
        self.core.store()
        [session] = self.core.hub.sessions.values()
        self.assertEqual(list(session.subscriptions), ["news.**"])


class UnavailablePartTests(ChannelAccessCase):
    def test_temporary_error_for_a_part_fails_the_filter_and_closes_the_connection(self):
        self.start(http_hooks=[{**HOOK, "names": ["home.b"]}])
        credential = token("ann", permissions={"subscribe": ["home.a", "home.b"]})
        client = MqttNode(core=self.core).connected(level=V5, password=credential.encode())
        client.send_raw(subscribe(1, "home/+", options=1, level=V5))
        self.core.store()

        self.node.respond(503)
        suback, disconnect = client.receive()
        self.assertEqual((suback, disconnect[0]), ((SUBACK, 1, UNSPECIFIED_ERROR), DISCONNECT))


class RetainedOrderTests(ChannelAccessCase):
    """The channel ``news`` has a retained message and is permitted at once, but ``private.1`` waits for the hook."""

    def setUp(self):
        super().setUp()
        self.start(channels=[])
        self.mqtt = MqttNode(core=self.core)
        publisher = self.connect("bob", {"publish": ["news"]})
        publisher.send(kinds.PUBLISH, "news", b"old", flags=kinds.RETAINED)
        self.client = self.log_in()
        self.assertEqual(self.received(self.client), [CONNACK])

    def log_in(self):
        password = token("ann", {"subscribe": ["news", "private.1"]}).encode()
        return self.mqtt.client(level=V5, password=password, clean=False, properties={SESSION_EXPIRY: 60})

    def received(self, client):
        self.core.store()
        return [packet.payload if isinstance(packet, Published) else packet[0] for packet in client.receive()]

    def test_retained_message_of_a_narrowed_filter_follows_suback(self):
        self.client.send_raw(subscribe(1, "#", options=1, level=V5))
        self.assertEqual(self.received(self.client), [])
        self.node.respond(200)
        self.assertEqual(self.received(self.client), [SUBACK, b"old"])

    def test_retained_message_follows_the_suback_of_several_filters(self):
        self.client.send_raw(subscribe(1, "news", TOPIC, options=1, level=V5))
        self.node.respond(403)
        self.assertEqual(self.received(self.client), [SUBACK, b"old"])

    def test_retained_message_is_kept_if_the_connection_is_lost_before_suback(self):
        self.client.send_raw(subscribe(1, "#", options=1, level=V5))
        self.client.lose()
        self.node.respond(200)
        self.assertEqual(self.received(self.log_in()), [CONNACK, b"old"])
