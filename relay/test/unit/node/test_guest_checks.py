"""Tests that guests beside logins get only the permissions that are written for them."""

import json
import sys
from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_check import examine
from relay.config import Config
from relay.errors import ConfigError, Conflict
from relay.node.checks.config import problems
from relay.node.listeners import ListenersService
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.logins import JWT, LoginNode, identity_of, refusal_of
from relay.test.support.settings import ALL_PERMISSIONS

NEWS = {"subscribe": ["news"]}
PLUGINS = {"discover": False, "plugins": [f"{__name__}:Directory"]}


class Directory:
    name = "directory"

    def authenticate(self, hello, peer):
        return None


def listener(anonymous=None, **more):
    return {"name": "web", "address": "tcp:0:interface=127.0.0.1", "anonymous": anonymous, **more}


def guest_problems(*listeners, redis=None, **auth):
    config = msgspec.convert({"listeners": listeners or [listener()], "auth": auth, "redis": redis}, Config)
    return [problem for problem in problems(config) if "anonymous.permissions" in problem]


class ConfiguredLoginTests(SynchronousTestCase):
    def test_node_without_logins(self):
        self.assertEqual(guest_problems(allow_anonymous=True), [])

    def test_logins_without_guests(self):
        self.assertEqual(guest_problems(jwt=[JWT]), [])

    def test_guests_of_the_whole_node(self):
        (problem,) = guest_problems(jwt=[JWT], allow_anonymous=True)
        self.assertIn("auth.anonymous.permissions: without them, the guests of web", problem)
        self.assertIn("auth.jwt authenticates users", problem)

    def test_local_guests_of_one_listener(self):
        (problem,) = guest_problems(listener({"access": "local"}), jwt=[JWT])
        self.assertIn("listeners[0].anonymous.permissions", problem)

    def test_wamp_users(self):
        (problem,) = guest_problems(wamp=[{"name": "ann", "ticket": "long-ticket-for-ann"}], order=["anonymous"])
        self.assertIn("auth.wamp", problem)

    def test_redis_users(self):
        (problem,) = guest_problems(redis={"users": {"auth_prefix": "users:"}}, allow_anonymous=True)
        self.assertIn("redis.users.auth_prefix", problem)

    def test_authenticator_procedure(self):
        (problem,) = guest_problems(procedures={"authenticator": "app.decide"}, allow_anonymous=True)
        self.assertIn("auth.procedures", problem)

    def test_procedure_that_decides_about_guests(self):
        procedures = {"authenticator": "app.decide", "methods": ["anonymous"]}
        self.assertEqual(guest_problems(procedures=procedures, allow_anonymous=True), [])

    def test_listener_inherits_written_permissions(self):
        self.assertEqual(guest_problems(listener({"access": "public"}), jwt=[JWT], anonymous={"permissions": NEWS}), [])

    def test_written_permissions_may_allow_everything(self):
        self.assertEqual(guest_problems(listener({"access": "public", "permissions": ALL_PERMISSIONS}), jwt=[JWT]), [])

    def test_authorizer_restricts_guests(self):
        procedures = {"authorizer": "app.may", "authorized_roles": ["anonymous"]}
        self.assertEqual(guest_problems(jwt=[JWT], allow_anonymous=True, procedures=procedures), [])

    def test_rules_in_only_one_of_the_realms(self):
        """The other realm refuses the guests; see ``RoleOfAnotherRealmTests``."""
        wamp = listener({"access": "public"}, protocols=["wamp"], wamp={"realms": ["lab", "shop"]})
        roles = [{"name": "anonymous", "realm": "lab", "rules": [{"uri": "news"}]}]
        self.assertEqual(guest_problems(wamp, jwt=[JWT], procedures={"roles": roles}), [])

    def test_entry_without_rules_in_one_of_the_realms(self):
        wamp = listener({"access": "public"}, protocols=["wamp"], wamp={"realms": ["lab", "shop"]})
        lab = {"name": "anonymous", "realm": "lab", "rules": [{"uri": "news"}]}
        roles = [lab, {"name": "anonymous", "realm": "shop"}]
        self.assertEqual(len(guest_problems(wamp, jwt=[JWT], procedures={"roles": roles})), 1)


class PluginLoginTests(InProcessCase):
    def test_node_does_not_start(self):
        with self.assertRaisesRegex(ConfigError, "the plugin directory authenticates users"):
            self.start(handlers=PLUGINS, auth={}, listeners=[listener({"access": "local"})])

    def test_listener_is_not_started_at_run_time(self):
        self.start(handlers=PLUGINS, auth={"anonymous": {"enabled": False}})
        control = self.service.parts[ListenersService].control
        with self.assertRaisesRegex(Conflict, "the plugin directory authenticates users"):
            control.start("web", listener({"access": "local"}))

    def test_reload_is_refused(self):
        self.start(handlers=PLUGINS, auth={"anonymous": {"enabled": False}})
        with self.assertRaisesRegex(ConfigError, "the plugin directory authenticates users"):
            self.reload(auth={"allow_anonymous": True})

    def test_config_check_has_an_error(self):
        self.patch(sys, "path", list(sys.path))
        file = Path(self.mktemp() + ".json")
        file.write_text(json.dumps({"handlers": PLUGINS, "auth": {"allow_anonymous": True}}))
        (error,), _ = examine(str(file), {})
        self.assertIn("the plugin directory authenticates users", error)


class LoginTimeTests(SynchronousTestCase):
    """Rules restrict the role `anonymous`, but a guest who gives a name has the role `user`."""

    def setUp(self):
        procedures = {"roles": [{"name": "anonymous", "rules": [{"uri": "news"}]}]}
        self.node = LoginNode(
            self.mktemp(), jwt=[JWT], allow_anonymous=True, anonymous={"names": True}, procedures=procedures
        )

    def test_restricted_guest_is_admitted(self):
        self.assertEqual(identity_of(self.node.start_login()).known_as, "anonymous")

    def test_guest_who_escapes_the_rules_is_refused(self):
        self.assertIn("give them `permissions`", refusal_of(self.node.start_login(user="eve")))
