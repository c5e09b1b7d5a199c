"""Tests for the configuration check of ``teleport_servers``."""

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.compat.teleport.servers import check_servers
from relay.config.teleport import TeleportServer


def problems(address):
    return list(check_servers([TeleportServer(address=address, provides=("math.*",))]))


class AddressTests(SynchronousTestCase):
    def test_valid_addresses_cause_no_warning(self):
        for address in ("tcp:127.0.0.1:9090", "tls:math.example:9090", "unix:/run/math.sock"):
            self.assertEqual(problems(address), [])
        self.assertEqual(self.flushWarnings(), [])

    def test_other_type_of_endpoint_is_rejected(self):
        (problem,) = problems("ssl:math.example:9090")
        self.assertIn("tls:HOST:PORT", problem)

    def test_unusable_certificate_is_reported(self):
        path = Path(self.mktemp())
        path.write_text("not PEM")
        (problem,) = problems(f"tls:math.example:9090:certificate={path}:privateKey={path}")
        self.assertIn("teleport_servers[0].address", problem)
