"""Tests that an HTTP tunnel's ``allow`` and ``deny`` apply in an operator's pool."""

from unittest.mock import Mock

from relay.config.tunnels import Tunnels
from relay.nat.tunnels.http_ingress import HttpIngress
from relay.test.support.fixtures.reverse_proxy import ProxyCase, status
from relay.wire.tunnels.messages import TunnelRequest


class PoolTests(ProxyCase):
    def setUp(self):
        super().setUp()
        request = TunnelRequest(
            kind="http", name="shop", host="shop.example", allow=("192.0.2.0/24",), deny=("192.0.2.9",)
        )
        self.tunnel = Mock(label="one", request=request)
        endpoint = Mock(request=request, usable_tunnels=lambda: [self.tunnel])
        HttpIngress(endpoint, self.proxy, "http://{}", lambda call: call(), Tunnels()).changed()
        self.pool("tunnel:shop")

    def test_allowed_visitor_reaches_the_tunnel(self):
        self.get(address="192.0.2.1")
        self.tunnel.open.assert_called_once()

    def test_other_visitors_are_refused(self):
        for address in ("192.0.2.9", "198.51.100.1"):
            visitor = self.get(address=address)
            self.tunnel.open.assert_not_called()
            self.assertEqual(status(visitor), 403)
