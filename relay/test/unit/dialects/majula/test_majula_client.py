"""Tests for the logging of requests from Majula's SDK."""

from __future__ import annotations

from twisted.logger import capturedLogs, formatEvent

from relay.test.support.fixtures.majula_web import WebCase


class LoggingTests(WebCase):
    """The SDK ignores ``ERROR`` responses, so only the log shows them."""

    def test_rejected_method_is_logged(self):
        """The warning names the method and the client."""
        socket = self.socket("/majula/ws/ann")
        with capturedLogs() as logged:
            (response,) = socket.send({"method": "REGISTER_NGINX_FRP_AND_RUN"})
        self.assertEqual(response["method"], "ERROR")
        self.assertIn("REGISTER_NGINX_FRP_AND_RUN of 'ann' failed", "".join(map(formatEvent, logged)))
