"""Tests the notes about logins that lack permissions."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.checks.warnings import notes
from relay.node.checks.wide_access import plugin_beside_guests_warnings
from relay.test.support.fixtures.logins import JWT

STRICT = {"authenticator": "app.decide", "allow_unrestricted": False}
STAFF = {"name": "staff", "permissions": {"subscribe": ["news"]}}


def notes_on_permissions(**auth):
    return [text for text, _ in notes(msgspec.convert({"auth": auth}, Config)) if "permissions" in text]


class MissingAccessTests(SynchronousTestCase):
    def test_credential_that_allows_nothing(self):
        (note,) = notes_on_permissions(jwt=[JWT | {"permissions": {}}])
        self.assertIn("auth.jwt[0]: without `permissions`, a client that brings none of its own may do nothing", note)

    def test_credential_that_is_meant_to_allow_nothing(self):
        for settings in ({"permissions": {"enqueue": []}}, {"subscriptions": ["news"]}, {"token_kind": "subscription"}):
            self.assertEqual(notes_on_permissions(jwt=[JWT | {"permissions": {}} | settings]), [])

    def test_authenticator_without_roles(self):
        (note,) = notes_on_permissions(procedures=STRICT)
        self.assertIn("the authenticator's logins are refused", note)

    def test_only_the_unrestricted_role_is_named(self):
        (note,) = notes_on_permissions(procedures=STRICT | {"roles": [STAFF, {"name": "boss"}]})
        self.assertIn("cannot assign 'boss'", note)

    def test_unrestricted_guests(self):
        web, _ = notes_on_permissions(procedures=STRICT | {"roles": [STAFF]}, allow_anonymous=True)
        self.assertIn("guests are refused on listener web", web)

    def test_guests_that_get_their_role_from_the_authenticator(self):
        procedures = STRICT | {"roles": [STAFF], "methods": ["anonymous"]}
        self.assertEqual(notes_on_permissions(procedures=procedures, allow_anonymous=True), [])

    def test_no_warning_about_guests_that_a_plugin_keeps_out(self):
        config = msgspec.convert({"auth": {"anonymous": {"beside_plugins": False}}}, Config)
        self.assertEqual(list(plugin_beside_guests_warnings(config, "shop")), [])
