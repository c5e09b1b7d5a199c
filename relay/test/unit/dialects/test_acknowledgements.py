"""Tests that no protocol acknowledges a publication that was not stored.

Each row of ``PROTOCOLS`` sends one publication to a durable channel and returns a function that reports what the
client has been told. Each row runs against a store that works, and against every error that is not a denial.
"""

from __future__ import annotations

import json
from types import SimpleNamespace

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import ApiKeyAuthenticator
from relay.admin.grpc import schema
from relay.admin.grpc.service import GrpcAdminService
from relay.compat.cable.protocol import packets as cable
from relay.compat.teleport.protocol import frames as teleport
from relay.config import ChannelHistory, ChannelRule, Config
from relay.config.api import Api
from relay.config.due import Due, DueRoute
from relay.core.channels.distribution import Distributor
from relay.core.internode.outbound import make_reply_callback, publish_remote
from relay.http.site import Route
from relay.http2.status import GrpcError
from relay.protocols.listener_context import ListenerContext
from relay.test.support.fixtures.api import LOCAL_CLIENT, ApiCase
from relay.test.support.fixtures.centrifuge import CentrifugeNode
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.http import DeferredHandler, HttpConversation
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.majula_web import WebCase
from relay.test.support.fixtures.mqtt import V3, V5, MqttNode, publish
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples import wamp_codes
from relay.wire import kinds
from relay.wire.internode import DeliveryTally, NotHandedOn

CONFIG = Config(channels=(ChannelRule(pattern="**", history=ChannelHistory(kind="durable")),))
ACKNOWLEDGED = "acknowledged"
FAILED = "failed"
CLOSED = "closed"
SILENT = "silent"
PUBLISH_TO_A = b"\xa2\x01\x01a"
"""The protobuf message ``Publish``, with only its field 20, ``channel``."""
DENIALS = (errors.Unauthenticated, errors.Denied, errors.Refused, errors.BadBody)
FAILURES = [
    *(error_class() for error_class in errors.BY_CODE.values() if error_class not in DENIALS),
    errors.Unavailable(outcome="unknown"),
    errors.LimitExceeded(outcome="unknown"),
    errors.Refused(temporary=True),
]


def verdict(answers, succeeded):
    """Summarize a list that holds at most one answer."""
    if not answers:
        return SILENT
    (answer,) = answers
    return ACKNOWLEDGED if succeeded(answer) else FAILED


def stream(core, protocol, first=b"", **options):
    """Connect to a stream listener and send ``first``. Return the transport and a function that reads from it."""
    door = ListenerHarness(protocol, **options)
    door.listener_context.gate = core.gate
    transport = door.connect()
    transport.feed(first)

    def read():
        door.turn()
        return transport.take()

    read()
    return transport, read


def native(case, flags=0):
    core = Core(CONFIG)
    guest = core.connect()
    guest.send(kinds.PUBLISH, "a", b"1", flags=flags)
    return core, lambda: verdict(guest.receive(), lambda answer: answer.kind == kinds.REPLY)


def mqtt(level, qos, clean):
    def send(case):
        node = MqttNode(core=Core(CONFIG))
        client = node.connected(level=level, clean=clean)
        client.send_raw(publish("a", b"1", qos, 1, level=level))

        def client_outcome():
            answers = client.receive()
            return CLOSED if client.ended and not answers else verdict(answers, lambda answer: answer[2] < 0x80)

        return node.core, client_outcome

    return send


def wamp(case):
    node = WampNode(Core(CONFIG))
    client = node.client()
    client.send(wamp_codes.PUBLISH, 1, {"acknowledge": True}, "a", [1])
    return node.core, lambda: verdict(client.receive(), lambda answer: answer[0] == wamp_codes.PUBLISHED)


def centrifuge(case):
    node = CentrifugeNode()
    node.core.hub.reconfigure(CONFIG)
    client = node.client()
    client.send({"id": 9, "publish": {"channel": "a", "data": 1}})
    return node.core, lambda: verdict(client.receive(), lambda answer: "error" not in answer)


def teleport_call(case):
    core = Core(CONFIG)
    transport, read = stream(core, "teleport")
    frame = teleport.Frame(teleport.CALL, b"1", "/relay/publish", ord("j"), b"1", {"relay.channel": "a"})
    transport.feed(teleport.write(teleport.V6, frame))

    def client_outcome():
        data = read()
        return verdict([teleport.read(teleport.V6, data, 10_000)] if data else [], lambda answer: not answer.status)

    return core, client_outcome


def cable_message(case):
    core = Core(CONFIG)
    transport, read = stream(core, "cable", cable.encode_packet(cable.CONNECT, b"\x01\x01u\x01c\0\0"))
    transport.feed(bytes.fromhex("2008 01 01 02026331 6869"))
    return core, lambda: verdict(list(filter(None, [read()])), bool)


def due_frame(case):
    core = Core(CONFIG)
    transport, read = stream(core, "due", due=Due(routes=(DueRoute(route=3, name="a", kind="publish"),)))
    transport.feed(bytes.fromhex("00000007 00 0003 0001 6869"))
    return core, lambda: verdict(list(filter(None, [read()])), bool)


def fabrica_call(case):
    """Fabrica has only calls, so the publication is made by a provider, which passes on the result."""
    core = Core(CONFIG)
    provider = core.connect()
    provider.send(kinds.REGISTER, "fabrica.1.1")
    transport, read = stream(core, "fabrica")
    pack = json.dumps({"mod": 1, "seq": 1}).encode()
    transport.feed(len(pack).to_bytes(4) + pack)
    (call,) = provider.receive(kinds.PULL)
    provider.send(kinds.PUBLISH, "a", b"1")

    def client_outcome():
        for answer in provider.receive():
            answer.seq = call.seq
            provider.connection.receive(answer)
        return verdict(list(filter(None, [read()])), bool)

    return core, client_outcome


def majula(case):
    web = WebCase()
    web.mktemp = case.mktemp
    web.addCleanup = case.addCleanup
    web.use(channels=CONFIG.channels)
    return web


def majula_socket(case):
    web = majula(case)
    socket = web.socket("/majula/ws/ann")
    answers = socket.send({"method": "PUBLISH", "topic": "a", "args": {"n": 1}})
    return web.core, lambda: verdict(answers + socket.take(), lambda answer: answer["method"] != "ERROR")


def majula_http(case):
    web = majula(case)
    transport = web.begin("/majula/pub?topic=a&msg=1")

    def client_outcome():
        web.door.turn()
        return verdict(list(filter(None, [transport.take()])), lambda answer: answer.startswith(b"HTTP/1.1 200"))

    return web.core, client_outcome


def api():
    api_case = ApiCase()
    api_case.make_core = lambda: Core(CONFIG)
    api_case.setUp()
    return api_case


def http(case):
    api_case = api()
    api_case.send("publish/a", b"1")
    return api_case.core, lambda: verdict(api_case.talk.ask(b""), lambda answer: answer.status == 200)


def grpc(case):
    api_case = api()
    keys = ApiKeyAuthenticator(Api(this_machine="publish"), api_case.core.hub.wheel)
    if not _services:  # generating the message classes is slow
        _services.append(GrpcAdminService(api_case.dispatcher, keys, 10_000, bool, api_case.core.hub.wheel, {}))
    (service,) = _services
    service._dispatcher = api_case.dispatcher
    method = service.methods[schema.build_proto_file().path("Publish")].args[0]
    parsed = DeferredHandler()
    api_case.talk = HttpConversation(Route("POST", "/api/v1/x", parsed), client=LOCAL_CLIENT)
    api_case.send("x")
    answers = []
    Deferred.fromCoroutine(method(parsed.requests[0], PUBLISH_TO_A)).addBoth(answers.append)

    def client_outcome():
        for response in answers:
            if not isinstance(response, bytes):
                response.trap(GrpcError)
        return verdict(answers, lambda answer: isinstance(answer, bytes))

    return api_case.core, client_outcome


_services = []

PROTOCOLS = {
    # name: (how to publish, what a success looks like, what a failure looks like)
    "relay": (native, ACKNOWLEDGED, FAILED),
    "mqtt 3, QoS 1": (mqtt(V3, 1, True), ACKNOWLEDGED, CLOSED),
    "mqtt 3, QoS 2": (mqtt(V3, 2, True), ACKNOWLEDGED, CLOSED),
    "mqtt 3, QoS 2, persistent": (mqtt(V3, 2, False), ACKNOWLEDGED, CLOSED),
    "mqtt 5, QoS 1": (mqtt(V5, 1, True), ACKNOWLEDGED, FAILED),
    "mqtt 5, QoS 2": (mqtt(V5, 2, True), ACKNOWLEDGED, FAILED),
    "wamp": (wamp, ACKNOWLEDGED, FAILED),
    "centrifuge": (centrifuge, ACKNOWLEDGED, FAILED),
    "teleport": (teleport_call, ACKNOWLEDGED, FAILED),
    "fabrica": (fabrica_call, ACKNOWLEDGED, SILENT),
    "cable": (cable_message, SILENT, SILENT),
    "due": (due_frame, SILENT, SILENT),
    "majula, WebSocket": (majula_socket, SILENT, FAILED),
    "majula, HTTP": (majula_http, ACKNOWLEDGED, FAILED),
    "http": (http, ACKNOWLEDGED, FAILED),
    "grpc": (grpc, ACKNOWLEDGED, FAILED),
}


class AcknowledgementTests(SynchronousTestCase):
    def outcome(self, send, error):
        """Return what the client is told once the store has answered. Until then it must be told nothing."""
        core, client_outcome = send(self)
        core.durable.failing = error
        core.clock.advance(0)
        self.assertEqual(client_outcome(), SILENT, send)
        core.store()
        core.clock.advance(0)
        self.assertEqual(len(core.durable.appended), 1)
        return client_outcome()

    def test_only_stored_publications_are_acknowledged(self):
        for name, (send, success, failure) in PROTOCOLS.items():
            self.assertEqual(self.outcome(send, None), success, name)
            for error in FAILURES:
                self.assertEqual(self.outcome(send, error), failure, f"{name}: {error!r}, {error.outcome}")

    def protocols_that_waive_the_count(self):
        counts = []
        peers = SimpleNamespace(
            startup=SimpleNamespace(is_finished=True), send_event=lambda *args, count: counts.append(count)
        )

        def forward(distributor, realm, events, requests, publisher, *args, **options):
            event, request = events.first, requests.first
            hub = SimpleNamespace(remote_nodes=peers, reachability=None)
            publish_remote(hub, realm, event, request, False, publisher, None)

        self.patch(Distributor, "distribute", forward)
        waiving = []
        for name, (send, _, _) in PROTOCOLS.items():
            self.outcome(send, None)
            if not counts.pop():
                waiving.append(name)
        return waiving

    def test_every_protocol_waits_for_the_other_nodes_by_default(self):
        self.assertEqual(self.protocols_that_waive_the_count(), [])

    def test_early_ack_applies_only_to_protocols_that_promise_nothing_about_receivers(self):
        create = ListenerContext.__init__

        def create_with_early_ack(context, listener, *args, **options):
            create(context, replace(listener, early_ack=True), *args, **options)

        self.patch(ListenerContext, "__init__", create_with_early_ack)
        self.assertEqual(self.protocols_that_waive_the_count(), ["wamp", "centrifuge", "teleport"])

    def test_message_that_hooks_see_lacks_the_flag_unless_its_client_has_set_it(self):
        flags = []
        self.patch(
            Distributor,
            "distribute",
            lambda _, realm, events, requests, *args, **options: flags.append(requests.first.flags),
        )
        for send in (wamp, centrifuge, teleport_call):
            self.outcome(send, None)
        self.assertEqual([each & kinds.NO_COUNT for each in flags], [0, 0, 0])

    def outcome_if_not_handed_on(self, send):
        """Return what the client is told if its publication cannot be passed to another node."""

        def lose(distributor, realm, events, requests, publisher, *args, **options):
            make_reply_callback(publisher, requests.first, None, 0)(DeliveryTally(error=NotHandedOn()))

        self.patch(Distributor, "distribute", lose)
        return self.outcome(send, None)

    def test_client_that_did_not_waive_the_count_is_acknowledged_although_a_node_is_missed(self):
        for send in (wamp, centrifuge, teleport_call):
            self.assertEqual(self.outcome_if_not_handed_on(send), ACKNOWLEDGED, send)

    def test_client_that_waived_the_count_is_told_that_a_node_is_missed(self):
        self.assertEqual(self.outcome_if_not_handed_on(lambda case: native(case, kinds.NO_COUNT)), FAILED)

    def test_mqtt_3_acknowledges_a_denied_publication(self):
        for error in (*(denial() for denial in DENIALS), errors.ApplicationError("too warm", outcome="not_done")):
            self.assertEqual(self.outcome(mqtt(V3, 1, True), error), ACKNOWLEDGED, error)

    def test_mqtt_3_acknowledges_nothing_after_a_message_that_must_be_resent(self):
        node = MqttNode(core=Core(CONFIG))
        client = node.connected()
        node.core.durable.failing = errors.Unavailable()
        client.send_raw(publish("a", b"1", 1, 1), publish("$invalid", b"2", 1, 2))
        node.core.store()
        self.assertEqual((client.receive(), client.ended), ([], True))
