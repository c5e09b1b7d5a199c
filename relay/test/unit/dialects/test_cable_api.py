"""Tests for how Cable's HTTP and gRPC front ends read requests."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import create_autospec

from twisted.trial.unittest import SynchronousTestCase

from relay.compat.cable import api, grpc
from relay.config import Config
from relay.errors import BadBody
from relay.test.support.fixtures.http import HttpConversation


class RequestTests(SynchronousTestCase):
    """Each request is checked by the call that it makes to ``CableApi``."""

    def setUp(self):
        self.methods = create_autospec(api.CableApi, instance=True)

    def test_grpc_send_requests_are_read_in_both_layouts(self):
        """Earlier versions of Cable have a QoS before the kind."""
        for name, method, message, expected in (
            ("SendToUser", "send_to_user", "0a027531 1005 1a026869", ("u1", 5, b"hi")),
            ("SendToUser", "send_to_user", "0a027531 1a026869", ("u1", 0, b"hi")),
            ("SendToChannel", "send_to_channel", "0a026331 1005", ("c1", 5, b"")),
            ("SendToAll", "send_to_all", "0805 12026869", (5, b"hi")),
            ("SendToUser", "send_to_user", "0a027531 1001 1805 22026869", ("u1", 5, b"hi")),
            ("SendToAll", "send_to_all", "0801 1a026869", (0, b"hi")),
            ("SendToAll", "send_to_all", "1005", (5, b"")),
        ):
            send = getattr(self.methods, method)
            send.return_value = (1, 1)
            self.successResultOf(grpc._dispatch(self.methods, name, bytes.fromhex(message)))
            send.assert_called_with(*expected)

    def test_json_keys_are_case_insensitive(self):
        request = SimpleNamespace(path="/joinChannel", query="")
        self.successResultOf(api._dispatch(self.methods, request, b'{"UID": "u1", "Channels": {"Room": ""}}'))
        self.methods.join.assert_called_once_with("u1", {"Room": ""})

    def test_missing_uid_is_named(self):
        request = SimpleNamespace(path="/isOnline", query="")
        failure = self.failureResultOf(api._dispatch(self.methods, request, b""), BadBody)
        self.assertIn("uid is required", failure.getErrorMessage())


class HealthTests(SynchronousTestCase):
    def test_options_request_learns_whether_node_is_ready(self):
        for is_ready, expected in ((True, 204), (False, 503)):
            routes = api.routes(SimpleNamespace(config=Config()), lambda is_ready=is_ready: is_ready)
            self.assertEqual(HttpConversation(*routes).status(b"OPTIONS /health HTTP/1.0\r\n\r\n"), expected)
