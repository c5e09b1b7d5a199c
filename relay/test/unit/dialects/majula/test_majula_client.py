"""Tests for calls between clients of Majula's SDK, and for the logging of their requests."""

from __future__ import annotations

from twisted.logger import capturedLogs, formatEvent

from relay.test.support.fixtures.majula_web import WebCase
from relay.wire import kinds


class CallTests(WebCase):
    """A call within the node differs from one across a link."""

    def setUp(self):
        super().setUp()
        self.ann = self.socket("/majula/ws/ann")
        self.bob = self.socket("/majula/ws/bob")
        self.ann.send({"method": "REGISTER_RPC", "fun": "f"})

    def call(self, node):
        self.bob.send({"method": "RPC", "fun": "f", "invokeid": 1, "args": {"_target_node": node, "_provider": "ann"}})

    def reply(self, call, result):
        self.ann.send({"method": "RETURN_RESULT", "invokeid": call["invokeid"], "result": result})

    def test_local_result_with_error_key_arrives_unchanged(self):
        for result in ({"error": None, "v": 1}, {"error": "boom"}):
            self.call("node1")
            self.reply(*self.ann.take(), result)
            self.assertEqual(self.bob.take(), [{"method": "RPC_RESULT", "fun": "f", "invokeid": 1, "result": result}])
            request = self.begin("/majula/rpc?target_node=node1&provider=ann&fun=f")
            self.reply(*self.ann.take(), result)
            response = self.json_response(request)[1]
            self.assertEqual((response["success"], response["result"]), (True, result))

    def test_call_that_names_relay_is_marked_so_that_other_nodes_decline_it(self):
        provider = self.core.connect("calc")
        provider.send(kinds.REGISTER, "calc.f")
        self.bob.send({"method": "RPC", "fun": "f", "args": {"_target_node": "node1", "_provider": "calc"}})
        self.begin("/majula/rpc?target_node=node1&provider=calc&fun=f")
        marks = [call.get(kinds.METADATA) for call in provider.receive(kinds.PULL)]
        self.assertEqual(marks, [{"majula.node": "node1"}] * 2)

    def test_error_key_fails_call_across_link(self):
        node = self.core.connect("majula:node2")
        self.call("node2")
        node.send(kinds.REPLY, "", {"error": None}, seq=node.receive(kinds.PULL)[0].seq)
        self.assertEqual(self.bob.take()[0]["result"], {"error": "RPC to ann on node2 failed"})

    def test_local_callee_has_ten_seconds(self):
        self.call("node1")
        (call,) = self.ann.take()
        self.pass_time(9.5)
        self.reply(call, 8)
        self.assertEqual(self.bob.take()[0]["result"], 8)

    def test_call_across_link_has_six_seconds(self):
        self.core.connect("majula:node2")
        self.call("node2")
        self.pass_time(6.2)
        self.assertEqual(self.bob.take()[0]["result"], {"error": "RPC to ann on node2 failed"})


class LoggingTests(WebCase):
    """The SDK ignores ``ERROR`` responses, so only the log shows them."""

    def test_rejected_method_is_logged(self):
        socket = self.socket("/majula/ws/ann")
        with capturedLogs() as logged:
            (response,) = socket.send({"method": "REGISTER_NGINX_FRP_AND_RUN"})
        self.assertEqual(response["method"], "ERROR")
        self.assertIn("REGISTER_NGINX_FRP_AND_RUN of 'ann' failed", "".join(map(formatEvent, logged)))
