"""Tests for importing and validating Majula's TLS, signaling and proxy settings."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.majula.check import check_majula
from relay.compat.majula.importer import convert_settings
from relay.config import Config
from relay.config.imports.source_file import ForeignConfig
from relay.nat.proxy.validation import address_problem


class ImportTests(SynchronousTestCase):
    def section(self, **settings):
        return convert_settings(ForeignConfig({"node_id": "n1", "token": "t", **settings}))["majula"]

    def test_client_channel_with_certificate_uses_tls(self):
        channels = [
            {"type": "client", "remote_addr": "a:1", "tcp": {"tls": {"cert_file": "c.pem", "key_file": "k.pem"}}},
            {"type": "client", "remote_addr": "b:1", "tcp": {"tls": {"cert_file": "", "key_file": ""}}},
        ]
        section = self.section(channels=channels)
        self.assertEqual(section["peers"], ["tls://a:1", "tcp://b:1"])
        self.assertEqual(section["tls"], {"certificate": "c.pem", "key": "k.pem"})

    def test_signaling_server_is_kept_if_enabled(self):
        server = {"url": "ws://s:1/ws", "udp_port": 2, "reconnect_interval": "30s", "heartbeat_interval": "1m"}
        self.assertEqual(
            self.section(signaling_server=server | {"enabled": True})["signaling"],
            {"url": "ws://s:1/ws", "udp_port": 2, "reconnect_s": 30, "heartbeat_s": 60},
        )
        self.assertNotIn("signaling", self.section(signaling_server=server | {"enabled": False}))


class CheckTests(SynchronousTestCase):
    def invalid_settings(self, **sections):
        return [problem.partition(": ")[0] for problem in check_majula(msgspec.convert(sections, Config))]

    def test_invalid_signaling_settings_are_reported(self):
        self.assertEqual(
            self.invalid_settings(majula={"signaling": {"url": "http://s", "listen": "host:0", "peers": ["relay"]}}),
            ["majula.signaling.url", "majula.signaling.listen", "majula.signaling.peers", "majula.signaling"],
        )

    def test_backend_needs_links(self):
        pools = [{"name": "p", "backends": [{"address": "majula://n1/127.0.0.1:80"}]}]
        self.assertEqual(self.invalid_settings(proxy={"pools": pools}), ["proxy.pools[0].backends"])

    def test_backend_address_is_validated(self):
        for address in ("majula://n1/[::1]:80", "majula://a/b/host:80", "majula:80"):
            self.assertEqual(address_problem(address), "")
        for address in ("majula://n1", "majula:///host:80", "majula://n1/host", "majula://n\n/host:80"):
            self.assertIn("majula://NODE/HOST:PORT", address_problem(address))
