"""Thousands of clients behind the nginx of ``relay production``."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.servers.nginx_site import NginxSite


class CrowdTests(SynchronousTestCase):
    def test_five_thousand_websockets_connect_after_the_printed_steps(self):
        site = NginxSite(self)
        site.host.raise_limits()
        self.assertEqual(site.count_websockets(5000), 5000)
