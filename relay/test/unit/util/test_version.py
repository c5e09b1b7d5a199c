"""The version that a process reports."""

import sys
from importlib.metadata import version

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.installing import scratch_directory
from relay.util.version import installed_version


class VersionTests(SynchronousTestCase):
    def test_later_installation_does_not_change_it(self):
        running = version("relay-messaging")
        record = scratch_directory() / "relay_messaging-99.0.dist-info"
        record.mkdir()
        (record / "METADATA").write_text("Metadata-Version: 2.1\nName: relay-messaging\nVersion: 99.0\n")
        self.patch(sys, "path", [str(record.parent), *sys.path])

        self.assertEqual(version("relay-messaging"), "99.0")
        self.assertEqual(installed_version(), running)
