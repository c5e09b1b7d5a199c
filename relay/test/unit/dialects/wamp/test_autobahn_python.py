"""Tests that a call which autobahn-python cannot decode fails by itself, and does not reach that client."""

import txaio
from autobahn.wamp.exception import ProtocolError
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.wamp import serializers
from relay.dialects.wamp.autobahn_python import find_decoding_error
from relay.dialects.wamp.codes import CALL, ERROR, INVOCATION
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
