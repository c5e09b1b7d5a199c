"""Tests that a message which autobahn-python cannot decode fails by itself, and does not reach that client."""

import cbor2
import msgspec
import txaio
from autobahn.wamp.exception import ProtocolError
from twisted.trial.unittest import SynchronousTestCase

from relay.config.wamp import Wamp
from relay.dialects.wamp import serializers
from relay.dialects.wamp.autobahn_python import find_decoding_error
from relay.dialects.wamp.codes import CALL, ERROR, EVENT, HELLO, INVOCATION, PUBLISH, RESULT, YIELD
from relay.dialects.wamp.handshake import ENCRYPTED
from relay.protocols.websocket import frames_of
from relay.test.support.fixtures.listener import MASK
from relay.test.support.fixtures.wamp import WampClient, WampNode
from relay.wire.websocket import BINARY, client_frame

NUMBERED = {1: "a"}
NAMED = {"text": 1, b"bytes": 2}
DEEP = b"[" * 600 + b"]" * 600
# cbor2 decodes up to 400 levels, and encodes up to 500.
DEEP_FOR_CBOR = b"[" * 440 + b"]" * 440
ARGUMENTS = (
    rb'"\u0000x"',
    rb'"\u0000eA=="',
    rb'"\"\u0000x"',
    rb'{"\u0000x":1}',
    b'"%b"' % (b"1" * 5000),
    DEEP_FOR_CBOR,
    b'"%b"' % DEEP,
    b"[" * 300 + b"]" * 300,
    b"[%b{}]" % (b"{}," * 600),
)


class DecodingTests(SynchronousTestCase):
    def assert_predicts(self, serializer, class_name, arguments):
        txaio.use_twisted()
        from autobahn.wamp import serializer as autobahn_serializers  # It needs txaio's choice.

        for argument in arguments:
            message = serializer.write((INVOCATION, 1, 1, {}), serializer.tail((b"[%b]" % argument, b"")))
            decode = getattr(autobahn_serializers, class_name)().unserialize
            if find_decoding_error(serializer, message):
                self.assertRaises(ProtocolError, decode, message)
            else:
                decode(message)

    def test_prediction_agrees_with_autobahn_for_json(self):
        self.assert_predicts(serializers.JSON, "JsonSerializer", (*ARGUMENTS, DEEP, b"1" * 5000))

    def test_prediction_agrees_with_autobahn_for_cbor(self):
        self.assert_predicts(serializers.CBOR, "CBORSerializer", ARGUMENTS)

    def test_keys_of_kwargs_must_be_strings(self):
        for serializer in (serializers.CBOR, serializers.MSGPACK):
            for key in ("name", b"name", 1):
                message = serializer.write((EVENT, 1, 1, {}, [], {key: 0}))
                self.assertEqual(find_decoding_error(serializer, message) == "", key == "name")


class CallTests(SynchronousTestCase):
    def call_twice(self, features):
        """Return the arguments that reach a callee with ``features``, and the caller's answers."""
        node = WampNode()
        callee = node.client({"callee": {"features": features}})
        callee.register("com.greet")
        caller = node.client()
        caller.send(CALL, 1, {}, "com.greet", ["\0x"])
        caller.send(CALL, 2, {}, "com.greet", ["ann"])
        return [message[-1] for message in callee.receive()], [message[:3] for message in caller.receive()]

    def test_only_the_undecodable_call_fails(self):
        self.assertEqual(self.call_twice({ENCRYPTED: True}), ([["ann"]], [[ERROR, CALL, 1]]))

    def test_other_libraries_get_the_call(self):
        self.assertEqual(self.call_twice({}), ([["\0x"], ["ann"]], []))


class BackEndCase(SynchronousTestCase):
    def setUp(self):
        self.node = WampNode()
        self.back_end = self.node.client({"callee": {"features": {ENCRYPTED: True}}})
        self.user = self.node.client()


class EventTests(BackEndCase):
    def received_after(self, options, args):
        """Return the arguments that the back end gets of this event and of an ordinary one."""
        self.user.send(PUBLISH, 1, options, "com.news", args)
        self.user.send(PUBLISH, 2, {}, "com.news", ["later"])
        return [message[-1] for message in self.back_end.receive()]

    def test_undecodable_event_is_left_out(self):
        self.back_end.subscribe("com.news")
        self.assertEqual(self.received_after({}, ["\0x"]), [["later"]])

    def test_pattern_subscription_is_protected_too(self):
        self.back_end.subscribe("com", match="prefix")
        self.assertEqual(self.received_after({}, ["\0x"]), [["later"]])

    def test_other_libraries_get_the_event(self):
        other = self.node.client()
        for subscriber in (other, self.back_end):
            subscriber.subscribe("com.news")
        self.assertEqual(self.received_after({}, ["\0x"]), [["later"]])
        self.assertEqual([message[-1] for message in other.receive()], [["\0x"], ["later"]])

    def test_invalid_opaque_payload_is_left_out(self):
        self.back_end.subscribe("com.news")
        self.assertEqual(self.received_after({"enc_algo": "rot13"}, "\0eA=="), [["later"]])
        self.assertEqual(self.received_after({"enc_algo": "cryptobox"}, "text"), [["later"]])

    def test_valid_opaque_payload_is_delivered(self):
        self.back_end.subscribe("com.news")
        self.assertEqual(self.received_after({"enc_algo": "x_own"}, "\0eA=="), ["\0eA==", ["later"]])


class HistoryTests(BackEndCase):
    def read_by(self, reader):
        for text in ("\0x", "later"):
            self.user.ask(PUBLISH, {"acknowledge": True}, "kept.x", [text])
        (events,) = reader.ask(CALL, {}, "wamp.subscription.get_events", [reader.subscribe("kept.x")])[3]
        return [event["args"] for event in events]

    def test_undecodable_event_is_left_out(self):
        self.assertEqual(self.read_by(self.back_end), [["later"]])

    def test_undecodable_event_is_reported_as_lost(self):
        losses = []
        self.node.door.listener_context.on_lost = lambda *loss, **client: losses.append(loss)
        self.read_by(self.back_end)
        self.assertEqual(losses, [("unsuitable", "default", "kept.x", 1)])

    def test_other_libraries_get_the_event(self):
        self.assertEqual(self.read_by(self.user), [["\0x"], ["later"]])


class AnswerTests(BackEndCase):
    def setUp(self):
        super().setUp()
        self.user.register("com.ask")
        self.back_end.send(CALL, 1, {"receive_progress": True}, "com.ask")
        ((_, self.invocation, *_),) = self.user.receive()

    def assert_call_fails(self):
        (answer,) = self.back_end.receive()
        self.assertEqual(answer[:3], [ERROR, CALL, 1])
        self.assertIn("unable to decode", answer[-1][0])

    def test_undecodable_result_fails_its_call(self):
        self.user.send(YIELD, self.invocation, {}, ["\0x"])
        self.assert_call_fails()

    def test_undecodable_progress_ends_its_call(self):
        self.user.send(YIELD, self.invocation, {"progress": True}, ["\0x"])
        self.user.send(YIELD, self.invocation, {}, ["done"])
        self.assert_call_fails()

    def test_progress_in_an_unsupported_passthru_mode_ends_its_call(self):
        self.user.send(YIELD, self.invocation, {"progress": True, "ppt_scheme": "x_mine"}, ["\0eA=="])
        self.user.send(YIELD, self.invocation, {}, ["done"])
        self.assertEqual([answer[:3] for answer in self.back_end.receive()], [[ERROR, CALL, 1]])

    def test_undecodable_error_loses_its_arguments(self):
        self.user.send(ERROR, INVOCATION, self.invocation, {}, "com.error", ["\0x"])
        self.assert_call_fails()


class MsgPackClient(WampClient):
    subprotocol = "wamp.2.msgpack"
    encode = staticmethod(msgspec.msgpack.encode)
    decode = staticmethod(msgspec.msgpack.decode)

    def __init__(self, node, features):
        super().__init__(node)
        self.send(HELLO, "realm1", {"roles": {"callee": {"features": features}}})
        self.receive()

    def send(self, *message):
        self.transport.feed(client_frame(BINARY, self.encode(message), MASK))

    def receive(self):
        self.node.core.clock.advance(0)
        self.node.door.turn()
        return [self.decode(data) for opcode, data in frames_of(self.transport.take()) if opcode == BINARY]


class CborClient(MsgPackClient):
    subprotocol = "wamp.2.cbor"
    encode = staticmethod(cbor2.dumps)
    decode = staticmethod(cbor2.loads)


class CborDepthTests(SynchronousTestCase):
    def setUp(self):
        self.node = WampNode()
        self.user = self.node.client()

    def publish_then_ordinary(self, argument):
        for request, each in enumerate((argument, b'"later"'), start=1):
            self.user.send_raw(b'[%d,%d,{},"kept.x",[%b]]' % (PUBLISH, request, each))
        self.assertEqual(self.user.receive(), [])

    def test_only_the_deep_calls_fail(self):
        callee = CborClient(self.node, {ENCRYPTED: True})
        callee.register("com.greet")
        for request, argument in enumerate((DEEP_FOR_CBOR, DEEP, b'"ann"'), start=1):
            self.user.send_raw(b'[%d,%d,{},"com.greet",[%b]]' % (CALL, request, argument))
        self.assertEqual([message[-1] for message in callee.receive()], [["ann"]])
        self.assertCountEqual([answer[:3] for answer in self.user.receive()], [[ERROR, CALL, 1], [ERROR, CALL, 2]])

    def test_encoder_limits_the_depth_for_every_library(self):
        """Without a limit, it overflows the C stack on values that Python 3.13 decodes from JSON."""
        subscriber = CborClient(self.node, {})
        subscriber.subscribe("kept.x")
        self.publish_then_ordinary(DEEP)
        self.assertEqual([message[-1] for message in subscriber.receive()], [["later"]])

    def test_event_that_is_too_deep_only_inside_a_result_does_not_fail_the_history(self):
        self.publish_then_ordinary(b"[" * 499 + b"]" * 499)
        reader = CborClient(self.node, {})
        answer = reader.ask(CALL, {}, "wamp.subscription.get_events", [reader.subscribe("kept.x")])
        self.assertEqual(answer[0], RESULT, answer)
        self.assertEqual([event["args"] for event in answer[3][0]], [["later"]])


class MapKeyTests(SynchronousTestCase):
    def start(self, **settings):
        self.node = WampNode(wamp=Wamp(**settings))
        self.back_end = MsgPackClient(self.node, {ENCRYPTED: True})
        self.user = MsgPackClient(self.node, {})

    def send_both(self, code):
        self.user.send(code, 1, {}, "com.name", [NUMBERED])
        self.user.send(code, 2, {}, "com.name", [NAMED])

    def received_by(self, client):
        return [message[-1][0] for message in client.receive()]

    def test_only_the_call_with_such_a_key_fails(self):
        self.start()
        self.back_end.register("com.name")
        self.send_both(CALL)
        self.assertEqual(self.received_by(self.back_end), [NAMED])
        (reason,) = self.received_by(self.user)
        self.assertIn("strict_map_keys", reason)

    def test_event_reaches_only_other_libraries(self):
        self.start()
        other = MsgPackClient(self.node, {})
        for subscriber in (other, self.back_end):
            subscriber.subscribe("com.name")
        self.send_both(PUBLISH)
        self.assertEqual(self.received_by(self.back_end), [NAMED])
        self.assertEqual(self.received_by(other), [NUMBERED, NAMED])

    def test_error_loses_its_arguments(self):
        self.start()
        self.user.register("com.name")
        self.back_end.send(CALL, 1, {}, "com.name")
        ((_, invocation, *_),) = self.user.receive()
        self.user.send(ERROR, INVOCATION, invocation, {}, "com.error", [NUMBERED])
        (reason,) = self.received_by(self.back_end)
        self.assertIn("strict_map_keys", reason)

    def test_such_keys_are_delivered_if_the_setting_is_off(self):
        self.start(strict_map_keys=False)
        self.back_end.register("com.name")
        self.send_both(CALL)
        self.assertEqual(self.received_by(self.back_end), [NUMBERED, NAMED])
