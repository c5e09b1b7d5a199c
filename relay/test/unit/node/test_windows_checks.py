"""Tests of the settings and file names that are refused on Windows."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.checks.config import problems
from relay.util import platforms

WINDOWS_LACKS = {
    "cluster": {"cluster": {"node": 1, "listen": "127.0.0.1:7400"}},
    "reactor": {"reactor": "select"},
    "proxy.driver": {"proxy": {"driver": "nginx"}},
    "listeners[0].address": {"listeners": [{"address": "unixpacket:relay.sock"}]},
    "listeners[0].reuse_port": {"listeners": [{"address": "tcp:8000:interface=127.0.0.1", "reuse_port": True}]},
    "standby_listeners[0].address": {"standby_listeners": [{"address": "systemd:domain=INET:index=0"}]},
    "log.syslog.address": {"log": {"syslog": {}}},
    "redis.address": {"redis": {"address": "unix:redis.sock"}},
    "teleport_servers[0].address": {"teleport_servers": [{"provides": ["math"], "address": "unix:math.sock"}]},
}
SPECIAL_NAMES = ("a\\b", "C:", "page.txt::$DATA", "page.txt.", "page.txt ", "NUL", "com1.txt", "CONIN$", "ENV~1", "p<")


def refused_settings(document):
    messages = problems(msgspec.convert(document, Config))
    return [message.partition(":")[0] for message in messages if "not available on Windows" in message]


class WindowsTests(SynchronousTestCase):
    def setUp(self):
        self.patch(platforms, "IS_POSIX", False)

    def test_default_configuration_is_valid(self):
        self.assertEqual(problems(Config()), [])

    def test_each_missing_feature_is_reported_with_its_setting(self):
        for setting, document in WINDOWS_LACKS.items():
            self.assertEqual(refused_settings(document), [setting])

    def test_names_that_lead_elsewhere_are_special(self):
        self.assertEqual(list(filter(platforms.is_ordinary_file_name, SPECIAL_NAMES)), [])

    def test_similar_names_are_ordinary(self):
        for name in ("console.js", "null", "vendors~main.js", "a b.tar.gz", "Łódź"):
            self.assertTrue(platforms.is_ordinary_file_name(name), name)


class PosixTests(SynchronousTestCase):
    def test_no_setting_is_refused(self):
        for document in WINDOWS_LACKS.values():
            self.assertEqual(refused_settings(document), [])

    def test_every_name_is_ordinary(self):
        self.assertTrue(all(map(platforms.is_ordinary_file_name, SPECIAL_NAMES)))
