"""Tests for telling a forward proxy's own refusal from the answer of the server behind it."""

from twisted.internet.defer import succeed
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.trial.unittest import SynchronousTestCase

from relay.config.egress_proxy import EgressProxy
from relay.util import http_agent
from relay.util.http_tunnel import ProxyError


class ConnectedEndpoint:
    """An endpoint that connects at once, to a transport in memory."""

    def connect(self, factory):
        self.protocol = factory.buildProtocol(None)
        self.protocol.makeConnection(StringTransport())
        return succeed(self.protocol)


class RefusalTests(SynchronousTestCase):
    def answered(self, status, *headers):
        endpoint = ConnectedEndpoint()
        self.patch(http_agent, "ProxyEndpoint", lambda inner: endpoint)
        agent = http_agent.HttpAgent(MemoryReactorClock(), proxy=EgressProxy(url="http://proxy.test:3128"))
        response = agent.request(b"GET", b"http://shop.test/login")
        head = "\r\n".join((f"HTTP/1.1 {status} X", *headers, "Content-Length: 0"))
        endpoint.protocol.dataReceived(f"{head}\r\n\r\n".encode())
        return response

    def test_error_page_of_squid_is_a_refusal(self):
        response = self.answered(403, "Server: squid/5.7", "X-Squid-Error: ERR_ACCESS_DENIED 0", "Via: 1.1 squid")
        self.assertIn("allow the host there", str(self.failureResultOf(response, ProxyError).value))

    def test_error_page_of_tinyproxy_is_a_refusal(self):
        self.failureResultOf(self.answered(403, "Server: tinyproxy/1.11.1"), ProxyError)

    def test_forwarded_refusal_is_the_answer_of_the_server(self):
        response = self.answered(403, "Server: nginx", "Via: 1.1 squid")
        self.assertEqual(self.successResultOf(response).code, 403)
