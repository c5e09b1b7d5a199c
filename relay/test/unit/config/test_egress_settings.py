"""Tests which hosts the egress proxy is used for, and the checks of its settings."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.egress_proxy import EgressProxy
from relay.node.checks.egress_proxy import check_egress_proxy
from relay.util.egress_hosts import is_proxied


class HostTests(SynchronousTestCase):
    def proxied(self, hosts, *direct):
        proxy = EgressProxy(url="http://proxy", direct=direct)
        return [host for host in hosts if is_proxied(proxy, host)]

    def test_name_includes_its_subdomains_but_no_other_names(self):
        hosts = ["shop.test", "API.Shop.test.", "myshop.test", "shop.test.example"]
        self.assertEqual(self.proxied(hosts, ".Shop.test"), ["myshop.test", "shop.test.example"])

    def test_networks(self):
        hosts = ["192.0.2.7", "198.51.100.7", "2001:db8::1", "2001:db8::2"]
        self.assertEqual(self.proxied(hosts, "192.0.2.0/24", "2001:db8::1", "shop"), ["198.51.100.7", "2001:db8::2"])

    def test_own_machine_and_link_are_never_proxied(self):
        hosts = ["localhost", "app.localhost", "127.0.0.2", "127.1", "::1", "::ffff:127.0.0.1", "0.0.0.0", "fe80::1"]
        self.assertEqual(self.proxied(hosts), [])


class CheckTests(SynchronousTestCase):
    def problems(self, url="http://proxy:3128/", *direct):
        return "\n".join(check_egress_proxy(Config(egress_proxy=EgressProxy(url=url, direct=direct))))

    def test_valid_settings(self):
        self.assertEqual(self.problems("https://ann:p%2Fw@proxy", "shop_api", ".shop.test", "fd00::/8"), "")

    def test_bad_url_is_not_quoted(self):
        for url in ("socks5://ann:hunter2@proxy", "ann:hunter2@proxy:3128", "http://ann:1/hunter2@proxy"):
            self.assertIn("egress_proxy.url", self.problems(url))
            self.assertNotIn("hunter2", self.problems(url))

    def test_entry_that_would_never_match(self):
        for entry in ("*.shop.test", "shop.test:443", "a.test,b.test", "192.0.2.1/24"):
            self.assertIn("egress_proxy.direct[0]", self.problems("http://proxy", entry))
