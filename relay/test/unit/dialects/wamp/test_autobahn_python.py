"""Tests that a message which autobahn-python cannot decode fails by itself, and does not reach that client."""

import txaio
from autobahn.wamp.exception import ProtocolError
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.wamp import serializers
from relay.dialects.wamp.autobahn_python import find_decoding_error
from relay.dialects.wamp.codes import CALL, ERROR, EVENT, INVOCATION, PUBLISH, YIELD
from relay.dialects.wamp.handshake import ENCRYPTED
from relay.test.support.fixtures.wamp import WampNode

DEEP = b"[" * 600 + b"]" * 600
ARGUMENTS = (
    rb'"\u0000x"',
    rb'"\u0000eA=="',
    rb'"\"\u0000x"',
    rb'{"\u0000x":1}',
    b'"%b"' % (b"1" * 5000),
    DEEP,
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
        self.assert_predicts(serializers.JSON, "JsonSerializer", (*ARGUMENTS, b"1" * 5000))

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

    def test_undecodable_error_loses_its_arguments(self):
        self.user.send(ERROR, INVOCATION, self.invocation, {}, "com.error", ["\0x"])
        self.assert_call_fails()
