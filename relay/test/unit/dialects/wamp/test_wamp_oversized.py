"""Tests that a callee's oversized answer fails only its own call."""

import json

from twisted.trial.unittest import SynchronousTestCase

from relay.config.listener import WebSocket
from relay.config.wamp import Wamp
from relay.dialects.wamp import serializers
from relay.dialects.wamp.codes import CALL, ERROR, HELLO, INVOCATION, PUBLISH, REGISTER, RESULT, YIELD
from relay.dialects.wamp.errors import CANCELED
from relay.dialects.wamp.oversized import answered_invocation
from relay.test.support.fixtures.listener import MASK
from relay.test.support.fixtures.wamp import ROLES, WampNode
from relay.wire.websocket import CONTINUATION, START_BYTES, TEXT, client_frame

LARGE = "x" * (1 << 20)


def unfinished(frame):
    """Clear the bit that marks the last frame of a message."""
    return bytes((frame[0] & 0x7F,)) + frame[1:]


def raw_frame(*message):
    data = json.dumps(message).encode()
    return len(data).to_bytes(4) + data


class StartTests(SynchronousTestCase):
    def test_invocation_is_found_in_every_serializer(self):
        for serializer in (serializers.JSON, serializers.MSGPACK, serializers.CBOR):
            for request in (1, 10, 200, 60_000, 70_000, 2**53):
                for head in ((YIELD, request, {}), (ERROR, INVOCATION, request, {}, "com.error")):
                    start = serializer.write((*head, ["x" * 100]))[:START_BYTES]
                    self.assertEqual(answered_invocation(serializer.name, start), request)

    def test_other_messages_answer_nothing(self):
        for serializer in (serializers.JSON, serializers.MSGPACK, serializers.CBOR):
            self.assertEqual(answered_invocation(serializer.name, serializer.write((PUBLISH, 70, {}, "a"))), 0)


class OversizedAnswerTests(SynchronousTestCase):
    def start_two_calls(self, **options):
        node = WampNode(**options)
        self.callee = node.client()
        self.callee.register("com.export")
        self.caller = node.client()
        for request in (1, 2):
            self.caller.send(CALL, request, {}, "com.export")
        self.first, self.second = (invocation[1] for invocation in self.callee.receive())

    def assert_only_the_first_fails(self, limit_name="websocket.message_bytes_max"):
        self.callee.send(YIELD, self.second, {}, ["small"])
        error, result = self.caller.receive()
        self.assertEqual(error[:5], [ERROR, CALL, 1, {}, CANCELED])
        self.assertIn(limit_name, error[5][0])
        self.assertEqual(result, [RESULT, 2, {}, ["small"]])

    def assert_disconnected(self):
        self.callee.receive()
        self.assertTrue(self.callee.closed)

    def test_result(self):
        self.start_two_calls()
        self.callee.send(YIELD, self.first, {}, [LARGE])
        self.assert_only_the_first_fails()

    def test_error(self):
        self.start_two_calls()
        self.callee.send(ERROR, INVOCATION, self.first, {}, "com.error", [LARGE])
        self.assert_only_the_first_fails()

    def test_result_in_fragments_and_pieces(self):
        self.start_two_calls()
        text = json.dumps([YIELD, self.first, {}, [LARGE]]).encode()
        first = unfinished(client_frame(TEXT, text[:2], MASK))
        middle = unfinished(client_frame(CONTINUATION, text[2:-1], MASK))
        for piece in (first, middle[:16], middle[16:1000], middle[1000:], client_frame(CONTINUATION, b"]", MASK)):
            self.callee.transport.feed(piece)
        self.assert_only_the_first_fails()

    def test_result_that_only_the_websocket_allows(self):
        self.start_two_calls(websocket=WebSocket(message_bytes_max=2 << 20))
        self.callee.send(YIELD, self.first, {}, [LARGE])
        self.assert_only_the_first_fails("limits.frame_bytes_max")

    def test_oversized_publication_still_disconnects(self):
        self.start_two_calls()
        self.callee.send(PUBLISH, 9, {}, "com.news", [LARGE])
        self.assert_disconnected()

    def test_crossbar_exact_still_disconnects(self):
        self.start_two_calls(wamp=Wamp(conventions="crossbar-exact"))
        self.callee.send(YIELD, self.first, {}, [LARGE])
        self.assert_disconnected()


class RawSocketTests(SynchronousTestCase):
    def answer_in_pieces(self, first_answer, piece_bytes):
        """Answer two calls over RawSocket, and return the type of each response that the caller gets."""
        node = WampNode()
        callee = node.door.connect()
        callee.feed(b"\x7f\xf1\0\0" + raw_frame(HELLO, "realm1", {"roles": ROLES}))
        callee.feed(raw_frame(REGISTER, 1, {}, "com.export"))
        caller = node.client()
        for request in (1, 2):
            caller.send(CALL, request, {}, "com.export")

        data = raw_frame(*first_answer) + raw_frame(YIELD, 2, {}, ["small"])
        callee.feed(data[:6])
        for offset in range(6, len(data), piece_bytes):
            callee.feed(data[offset : offset + piece_bytes])
        return [response[0] for response in caller.receive()]

    def test_oversized_result_fails_only_its_call(self):
        for piece_bytes in (60_000, 2 * len(LARGE)):
            self.assertEqual(self.answer_in_pieces((YIELD, 1, {}, [LARGE]), piece_bytes), [ERROR, RESULT])

    def test_oversized_publication_still_disconnects(self):
        self.assertEqual(self.answer_in_pieces((PUBLISH, 2, {}, "com.news", [LARGE]), 2 * len(LARGE)), [ERROR, ERROR])
