"""Plugins pass values of other types than the annotations give. CI runs these tests on the compiled build."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelHistory, ChannelRule, Config
from relay.dialects import registry
from relay.dialects.base import DialectProtocol
from relay.dialects.inflight import InflightWindow
from relay.errors import BadBody
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import ListenerHarness
from relay.wire import kinds
from relay.wire.events import fields_of
from relay.wire.handshake import Login, write


class Window(InflightWindow):
    """A protocol's own kind of window."""


class Loose(DialectProtocol):
    """Logs in as Ann with any input, and writes the body of each push."""

    name = "loose"

    def __init__(self, setting):
        super().__init__(setting)
        self.window = Window()

    def receive(self, data):
        return [write(kinds.HELLO, Login(user="ann", device="phone"))]

    def can_receive(self, message):
        return message.body or None

    def send(self, shared, key=None, flags=0):
        if shared.message.kind == kinds.PUSH:
            shared.text = memoryview(shared.message.body)
            self.line.write(bytearray(b"push "), shared.text)


class LooseProtocolTests(SynchronousTestCase):
    def setUp(self):
        registry.SPECS_BY_NAME["loose"] = registry.DialectSpec(
            name="loose", protocol="loose", first=(b"hello",), stream=Loose
        )
        self.addCleanup(registry.SPECS_BY_NAME.pop, "loose")
        self.core = Core()
        self.listener = ListenerHarness("loose")
        self.listener.listener_context.gate = self.core.gate
        self.ann = self.listener.connect()
        self.ann.feed(b"hello")
        self.bob = self.core.connect("bob")

    def test_protocol_may_write_any_buffer_and_answer_with_any_true_value(self):
        seq = self.bob.send(kinds.PUSH, "note", b"hi", user="ann")
        self.listener.turn()
        self.assertEqual(self.ann.take(), b"push hi")
        self.assertEqual(self.bob.reply_to(seq).get(kinds.REACHED), 1)

    def test_protocol_may_answer_with_none(self):
        seq = self.bob.send(kinds.PUSH, "note", user="ann")
        self.assertEqual(self.bob.reply_to(seq).get(kinds.ERROR_NAME), "no_receiver")

    def test_session_ends_although_the_protocol_fails_when_it_is_closed(self):
        self.ann.protocol.dialect.closed = False
        self.ann.lose()
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)
        self.assertEqual([session.user for session in self.core.hub.sessions.values()], ["bob"])


class LooseArgumentTests(SynchronousTestCase):
    def test_history_refuses_what_would_fail_in_the_store(self):
        core = Core(Config(channels=(ChannelRule(pattern="kept", history=ChannelHistory()),)))
        for name, value in (("after", None), ("after", 2**64), ("before", "5"), ("realm", ["default"])):
            failure = self.failureResultOf(core.node.history("kept", **{name: value}), BadBody)
            self.assertIn(f"{name}: expected", str(failure.value))

    def test_number_is_refused_for_a_field_of_text(self):
        error = self.assertRaises(BadBody, fields_of, {"conflation_key": 5})
        self.assertEqual(str(error), "conflation_key: expected a string, not 5")
