"""Tests for the warnings about access that is wider than it looks."""

from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.loader.load import load
from relay.node.checks.warnings import notes
from relay.node.checks.wide_access import plugin_beside_guests_warnings, unrestricted_credential_warnings
from relay.test.support.fixtures.credentials import Credentials, issuer, token
from relay.test.support.fixtures.links import capture_log_lines

ANN = {"name": "ann", "password_scrypt": "hash"}


def config_with(**auth):
    return msgspec.convert({"auth": auth}, Config)


class UnrestrictedCredentialTests(SynchronousTestCase):
    def warnings(self, **auth):
        return list(unrestricted_credential_warnings(config_with(**auth)))

    def test_user_without_permissions(self):
        (warning,) = self.warnings(static=[ANN])
        self.assertIn("auth.static[0]: without `permissions`", warning)
        self.assertIn((warning, True), list(notes(config_with(static=[ANN]))))

    def test_file_is_checked_as_it_was_written(self):
        path = Path(self.mktemp()).with_suffix(".yaml")
        path.write_text(
            "auth:\n"
            "  wamp:\n"
            "    - {name: ann, ticket: long-ticket-for-ann, permissions: {publish: [news]}}\n"
            "    - {name: bob, ticket: long-ticket-for-bob}\n"
        )
        (warning,) = unrestricted_credential_warnings(load(str(path), {}))
        self.assertIn("auth.wamp[1]: without `permissions`", warning)

    def test_many_users_make_one_warning(self):
        (warning,) = self.warnings(static=[ANN] * 100)
        self.assertIn("auth.static[2] and 97 more", warning)

    def test_role_that_an_authenticator_assigns(self):
        (warning,) = self.warnings(procedures={"authenticator": "app.decide", "roles": [{"name": "staff"}]})
        self.assertIn("auth.procedures.roles[0]", warning)

    def test_written_permissions_are_deliberate(self):
        self.assertEqual(self.warnings(static=[ANN | {"permissions": {"subscribe": ["**"]}}]), [])

    def test_authorizer_restricts_the_user(self):
        procedures = {"roles": [{"name": "user", "authorizer": "app.may"}]}
        self.assertEqual(self.warnings(static=[ANN], procedures=procedures), [])


class PluginTests(SynchronousTestCase):
    def warnings(self, **auth):
        return list(plugin_beside_guests_warnings(config_with(**auth), "shop"))

    def test_guests_by_default(self):
        (warning,) = self.warnings()
        self.assertIn("`enabled: false` in auth.anonymous", warning)

    def test_no_guests(self):
        self.assertEqual(self.warnings(anonymous={"enabled": False}), [])

    def test_guests_on_purpose(self):
        self.assertEqual(self.warnings(order=["anonymous"]), [])


class RevocationTests(SynchronousTestCase):
    def log_after_revoking(self, user, key_realm):
        node = Credentials(self.mktemp())
        node.reload(jwt=issuer(realm_claim="realm"))
        node.core.connect(token=token("ann", realm="acme"))
        lines = capture_log_lines(self)
        self.successResultOf(node.dispatcher.execute_by_name("token.revoke", {"user": user}, key_realm))
        return "\n".join(lines)

    def test_user_of_another_realm(self):
        self.assertIn("logged in to the realm 'acme'", self.log_after_revoking("ann", "default"))

    def test_user_who_is_logged_in_nowhere(self):
        self.assertNotIn("acme", self.log_after_revoking("bob", "default"))

    def test_key_of_a_tenant(self):
        self.assertNotIn("acme", self.log_after_revoking("ann", "globex"))


class PushBeyondCallTests(SynchronousTestCase):
    def warnings(self, permissions, **auth):
        config = config_with(static=[ANN | {"permissions": permissions}], **auth)
        return [text for text, is_warning in notes(config) if is_warning and "`push` covers" in text]

    def test_push_that_covers_more(self):
        for call in ([], ["chat.say"], ["*"]):
            (warning,) = self.warnings({"push": ["**"], "call": call})
            self.assertIn("auth.static[0].permissions: ", warning)
            self.assertIn("push_needs_call: true", warning)

    def test_call_that_covers_every_push(self):
        self.assertEqual(self.warnings({"push": ["chat.*", "log"], "call": ["chat.**", "*"]}), [])

    def test_with_the_setting(self):
        self.assertEqual(self.warnings({"push": ["**"]}, push_needs_call=True), [])
