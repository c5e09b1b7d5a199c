"""Tests that HTTP hooks apply to the clients of each third-party protocol."""

from __future__ import annotations

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.teleport.protocol import frames as teleport
from relay.config._http_hooks import HttpHook
from relay.config.due import Due, DueRoute
from relay.dialects.mqtt import codec, codes
from relay.node.hooks import create_http_hooks, install_hooks
from relay.protocols.dialect_output import StreamOutput
from relay.test.support.fakes_app import FakeAgent
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.events import EventsNode
from relay.test.support.fixtures.length_prefixed import FramedCase
from relay.test.support.fixtures.majula_web import WebCase
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples import cable_packets, due_frames, fabrica_packets, teleport_frames
from relay.wire import kinds

WAMP_PUBLISH = 16
WAMP_CALL = 48


class Application:
    """Decides about all requests to ``core``. ``observer`` is a client that receives every publication."""

    def __init__(self, core):
        self.observer = core.connect("observer")
        self.observer.send(kinds.SUBSCRIBE, "**")
        self.agent = FakeAgent()
        hooks = tuple(HttpHook(event=event, url="http://127.0.0.1:1/") for event in ("subscribe", "publish", "call"))
        core.hub.reconfigure(structs.replace(core.hub.config, http_hooks=hooks))
        install_hooks(core.hub, core.sessions, create_http_hooks(core.hub, self.agent, self.agent))

    def respond(self, status):
        self.agent.answer(status, b"")

    def echo(self):
        """Approve the last request, and return its payload unchanged."""
        *_, request_body = self.agent.seen[-1]
        self.agent.answer(200, request_body)

    def published(self):
        return [event.body for event in self.observer.receive(kinds.EVENT)]


class PublishTestsMixin:
    """The tests for every protocol that can publish. ``publish`` must send ``payload``."""

    payload = b"hi"

    def test_approved_publication_arrives_unchanged(self):
        self.publish()
        self.application.echo()
        self.assertEqual(self.application.published(), [self.payload])

    def test_rejected_publication_is_dropped(self):
        self.publish()
        self.application.respond(403)
        self.assertEqual(self.application.published(), [])

    def test_connection_survives_a_failing_hook(self):
        self.publish()
        self.application.respond(500)
        self.publish()
        self.application.respond(200)
        self.assertEqual(self.application.published(), [self.payload])


class SubscribeTestsMixin:
    """The tests for every protocol that can subscribe. ``subscribe`` must ask for ``channel``."""

    channel = "room.1"

    def is_subscribed_after(self, status):
        self.subscribe()
        self.application.respond(status)
        return any(self.channel in session.subscriptions for session in self.core.hub.sessions.values())

    def test_approved_subscription_starts(self):
        self.assertTrue(self.is_subscribed_after(200))

    def test_rejected_subscription_does_not_start(self):
        self.assertFalse(self.is_subscribed_after(403))


class MqttTests(PublishTestsMixin, SubscribeTestsMixin, SynchronousTestCase):
    def setUp(self):
        self.node = mqtt.MqttNode(procedures=("sum",))
        self.core = self.node.core
        self.application = Application(self.core)
        self.client = self.node.connected(level=mqtt.V5)

    def publish(self):
        self.client.publish("room/1", self.payload, qos=1)

    def subscribe(self):
        self.client.send_raw(mqtt.subscribe(1, "room/1", level=mqtt.V5))

    def test_suback_has_the_decision_for_each_filter(self):
        self.client.send_raw(mqtt.subscribe(1, "a", "b", "c/+", level=mqtt.V5))
        self.application.respond(403)
        self.application.respond(200)
        self.assertEqual(self.client.receive(), [(mqtt.SUBACK, 1, codes.DENIED, codes.SUCCESS, codes.DENIED)])

    def test_operator_is_told_of_an_expired_approval(self):
        rejections = []
        self.patch(StreamOutput, "rejected", lambda output, error, kind, name: rejections.append((name, str(error))))
        self.subscribe()
        self.application.agent.answer(200, b'{"expires_in_s": 2}')
        self.core.pass_time(3)
        reason = "the subscription has ended: the application's approval has expired"
        self.assertEqual(rejections, [("room.1", reason)])

    def test_puback_reports_a_rejection(self):
        self.publish()
        self.application.respond(403)
        self.assertEqual(self.client.receive(), [(mqtt.PUBACK, 1, codes.DENIED)])

    def test_version_3_client_must_resend_after_a_failure(self):
        client = self.node.connected("old")
        client.publish("room/1", qos=1)
        self.application.respond(500)
        self.assertEqual(client.receive(), [])
        self.assertTrue(client.ended)

    def test_disconnect_waits_for_earlier_publications(self):
        client = self.node.connected("sensor")
        client.send_raw(mqtt.publish("a", b"1"), mqtt.publish("a", b"2"), codec.packet(mqtt.DISCONNECT))
        self.application.respond(200)
        self.application.respond(200)
        self.assertEqual(self.application.published(), [b"1", b"2"])
        self.assertTrue(client.ended)

    def test_will_needs_approval(self):
        self.node.connected("sensor", will=("room/1", b"gone", 0, False)).lose()
        self.assertEqual(self.application.published(), [])
        self.application.respond(200)
        self.assertEqual(self.application.published(), [b"gone"])

    def test_call(self):
        self.subscribe()
        self.application.respond(200)
        self.client.publish("sum", b"[1]", properties={codec.RESPONSE_TOPIC: "room/1"})
        self.application.echo()
        (response,) = self.client.receive()
        self.assertEqual(response.payload, b"[1]")


class WampTests(PublishTestsMixin, SynchronousTestCase):
    payload = b"7"

    def setUp(self):
        node = WampNode()
        self.application = Application(node.core)
        self.client = node.client()

    def publish(self):
        self.client.request += 1
        self.client.send(WAMP_PUBLISH, self.client.request, {}, "room.1", [7])

    def test_call_keeps_args_and_kwargs(self):
        self.client.send(WAMP_CALL, 1, {}, "sum", [1, 2], {"a": 3})
        self.application.echo()
        (result,) = self.client.receive()
        self.assertEqual(result[-2:], [[1, 2], {"a": 3}])


class EventStreamTests(SubscribeTestsMixin, SynchronousTestCase):
    def setUp(self):
        self.node = EventsNode()
        self.core = self.node.core
        self.application = Application(self.core)

    def subscribe(self):
        self.client = self.node.ask("?channel=room.1")

    def test_failing_hook_is_a_temporary_error(self):
        self.subscribe()
        self.application.respond(500)
        self.assertEqual(self.client.answer().status, 503)


class FramedHookCase(FramedCase):
    def setUp(self):
        super().setUp()
        self.application = Application(self.core)
        self.client = self.door.connect()

    def echo_call(self, frame):
        """Send a call that the application echoes, and return the response."""
        self.exchange(self.client, frame)
        self.application.echo()
        return self.exchange(self.client)


class DueTests(PublishTestsMixin, FramedHookCase):
    protocol = "due"
    payload = b""

    def options(self):
        return {"due": Due(routes=(DueRoute(route=2, name="room.1", kind="publish"),))}

    def publish(self):
        self.exchange(self.client, due_frames.EMPTY)

    def test_call(self):
        self.assertEqual(self.echo_call(due_frames.HELLO), due_frames.HELLO)


class CableTests(PublishTestsMixin, FramedHookCase):
    protocol = "cable"

    def setUp(self):
        super().setUp()
        self.exchange(self.client, cable_packets.connect("ann"))

    def publish(self):
        self.exchange(self.client, cable_packets.TO_CHANNEL)

    def test_call(self):
        self.assertEqual(self.echo_call(cable_packets.REQUEST), cable_packets.OK)


class TeleportTests(PublishTestsMixin, SubscribeTestsMixin, FramedHookCase):
    protocol = "teleport"
    payload = b"7"

    def publish(self):
        self.exchange(self.client, teleport_frames.call("/relay/publish", self.payload, channel="room.1"))

    def subscribe(self):
        self.exchange(self.client, teleport_frames.call("/relay/subscribe", channel="room.1"))

    def test_protobuf_call_gets_a_protobuf_reply(self):
        call = teleport.read(teleport.V3, teleport_frames.PULL_3, 1000)
        reply = teleport.read(teleport.V3, self.echo_call(teleport_frames.PULL_3), 1000)
        self.assertEqual((reply.codec, reply.body), (call.codec, call.body))


class FabricaTests(FramedHookCase):
    protocol = "fabrica"

    def test_call(self):
        login = fabrica_packets.example(1, 0, b"hi")
        self.assertEqual(self.echo_call(login), login)


class MajulaTests(PublishTestsMixin, SubscribeTestsMixin, WebCase):
    payload = b'{"a":1}'
    channel = "room"

    def setUp(self):
        super().setUp()
        self.application = Application(self.core)
        self.client = self.socket("/majula/ws/ann")

    def publish(self):
        self.client.send({"method": "PUBLISH", "topic": "room", "args": {"a": 1}})

    def subscribe(self):
        self.client.send({"method": "SUBSCRIBE", "topic": "room"})

    def test_call(self):
        args = {"_target_node": "node1", "_provider": "shop", "a": 1}
        self.client.send({"method": "RPC", "fun": "f", "invokeid": 1, "args": args})
        self.application.echo()
        (response,) = self.client.take()
        self.assertEqual(response["result"]["a"], 1)
