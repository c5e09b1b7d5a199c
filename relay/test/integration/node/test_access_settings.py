"""Tests how a whole node applies and reports its access settings. It runs in this process, and opens no port."""

from pathlib import Path

import yaml
from click.testing import CliRunner
from twisted.internet import reactor
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import TestCase

from relay.cli import init
from relay.cli.config_check import examine
from relay.core.auth.passwords import generate_password
from relay.core.sessions.internal_session import InternalSession
from relay.errors import Denied, Unauthenticated
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.health import ACCESS_WARNINGS_MAX, HealthService
from relay.service import RelayService
from relay.test.support.fixtures.core import FakePeer
from relay.wire.handshake import Hello

WARNING = "auth.static is not used for logins; add static to auth.order"


class AccessSettingsTests(TestCase):
    def setUp(self):
        """Run ``relay init``, and add a user with a password."""
        directory = Path(self.mktemp()).resolve()
        directory.mkdir()
        self.path = directory / "relay.yaml"
        self.patch(init, "check_ports", lambda config: ())
        CliRunner().invoke(init.init, [str(self.path)], catch_exceptions=False)

        self.password, stored = generate_password()
        self.settings = yaml.safe_load(self.path.read_text())
        self.settings["data"] = str(directory / "data")
        self.settings["listeners"] = [{"name": "stream", "address": "external"}]
        self.user = {"name": "ann", "password_scrypt": stored.line()}
        self.configure_auth(static=[self.user])

    def configure_auth(self, **settings):
        self.settings["auth"] |= settings
        self.path.write_text(yaml.safe_dump(self.settings))

    def start(self):
        self.service = RelayService.from_file(self.path, reactor)
        self.addCleanup(self.service.stopService)
        self.service.startService()
        return self.service.parts

    def test_added_user_logs_in(self):
        identity = self.start()[AuthService].identify(Hello(user="ann", password=self.password), FakePeer())
        self.assertEqual(identity.user, "ann")

    def test_anonymous_client_is_refused(self):
        self.assertRaises(Unauthenticated, self.start()[AuthService].identify, Hello(), FakePeer())

    def test_local_user_cannot_write_keys(self):
        node = self.start()
        hub = node[CoreService].hub
        peer = FakePeer()
        peer.transport = "tcp"
        session = InternalSession(hub, node[AuthService].identify(Hello(user="ann", password=self.password), peer))
        session.peer = peer
        self.assertRaises(Denied, hub.system_procedure_guards["$raft"], session, "$raft.put")

    def test_check_warns_without_failing(self):
        self.configure_auth(order=["jwt"], static=[self.user | {"permissions": {"subscribe": ["news"]}}])
        self.assertEqual(examine(str(self.path), {}), ([], [WARNING]))

    def test_start_logs_the_warning(self):
        self.configure_auth(order=["jwt"])
        with capturedLogs() as events:
            self.start()
        self.assertIn(WARNING, map(formatEvent, events))

    def test_reload_logs_the_warning(self):
        self.start()
        self.configure_auth(order=["jwt"])
        with capturedLogs() as events:
            self.service.reload()
        self.assertIn(WARNING, map(formatEvent, events))

    def test_status_follows_a_reload_and_stays_ready(self):
        health = self.start()[HealthService]
        self.assertEqual(health.summary().access_warnings, ())
        self.configure_auth(order=["jwt"])
        self.service.reload()
        self.assertEqual(health.summary().access_warnings, (WARNING,))
        self.assertTrue(health.ready())

    def test_status_is_bounded(self):
        self.configure_auth(anonymous={"permissions": {"publish": ["a/#"] * (ACCESS_WARNINGS_MAX + 5)}})
        warnings = self.start()[HealthService].summary().access_warnings
        self.assertEqual(warnings[ACCESS_WARNINGS_MAX:], ("`relay config check` lists 5 more access warnings",))
