"""Tests the warnings about users whom the keys cannot log out."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.checks.warnings import notes
from relay.test.support.fixtures.logins import JWT

SHOP_LISTENER = {"name": "shop", "address": "tcp:1", "realm": "shop"}
SHOP_USERS = {"wamp": [{"name": "ann", "secret": "secret", "realm": "shop"}]}


def key(**settings):
    return {"name": "key", "hash": "sha256$" + "0" * 64, "role": "operate", **settings}


def warnings_about(*keys, certificates=(), **settings):
    settings = {"auth": SHOP_USERS, "api": {"keys": keys, "certificates": certificates}, **settings}
    found = notes(msgspec.convert(settings, Config))
    return [text for text, is_warning in found if is_warning and "log out" in text]


class LogoutWarningTests(SynchronousTestCase):
    def assert_warns(self, *keys, **settings):
        (warning,) = warnings_about(*keys, **settings)
        self.assertIn("no key can log out the users of the realm shop,", warning)

    def test_realm_of_a_user(self):
        self.assert_warns(key())

    def test_realm_of_a_listener(self):
        self.assert_warns(key(), auth={"jwt": [JWT]}, listeners=[SHOP_LISTENER])

    def test_realm_of_a_role(self):
        self.assert_warns(key(), auth={"procedures": {"roles": [{"name": "staff", "realm": "shop"}]}})

    def test_realm_of_the_users_in_redis(self):
        self.assert_warns(key(), auth={}, redis={"users": {"auth_prefix": "users:", "realm": "shop"}})

    def test_key_that_may_only_publish_does_not_count(self):
        self.assert_warns(key(), key(role="publish", realm="shop"))

    def test_key_for_the_realm(self):
        self.assertEqual(warnings_about(key(), key(role="publish", may_log_out=True, realm="shop")), [])

    def test_certificate_for_the_realm(self):
        self.assertEqual(warnings_about(key(), certificates=[{"name": "ops", "role": "admin", "realm": "shop"}]), [])

    def test_key_for_all_realms(self):
        self.assertEqual(warnings_about(key(realm="")), [])

    def test_site_without_logouts(self):
        self.assertEqual(warnings_about(key(role="publish")), [])

    def test_listener_whose_realm_has_no_logins(self):
        self.assertEqual(warnings_about(key(realm="shop"), listeners=[{"address": "tcp:1"}]), [])

    def test_admin_listener(self):
        listeners = [SHOP_LISTENER, {"address": "tcp:2", "protocols": ["admin"]}]
        self.assertEqual(warnings_about(key(realm="shop"), auth={"jwt": [JWT]}, listeners=listeners), [])


class NameWarningTests(SynchronousTestCase):
    def warnings_for(self, **settings):
        return warnings_about(key(**{"role": "publish", "may_log_out": True, **settings}), auth={})

    def test_names_of_channels_and_queues(self):
        [warning] = self.warnings_for(names=["board.*", "exports"])
        self.assertIn("the key key has may_log_out, but can log out only the users that match its `names`", warning)
        self.assertIn("move may_log_out to a key without `names`, and use that key only for logouts", warning)

    def test_names_that_match_users(self):
        for pattern in ("*", "**"):
            self.assertEqual(self.warnings_for(names=["board.*", pattern]), [])

    def test_role_that_logs_out_anybody(self):
        self.assertEqual(self.warnings_for(names=["board.*"], role="operate"), [])

    def test_key_that_may_not_log_out(self):
        self.assertEqual(self.warnings_for(names=["board.*"], may_log_out=False), [])
