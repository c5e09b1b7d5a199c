"""Tests the notes about logins that lack permissions."""

import json
import sys
from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_check import examine
from relay.config import Config
from relay.node.checks.warnings import notes
from relay.node.checks.wide_access import plugin_beside_guests_warnings
from relay.test.support.fixtures.logins import JWT

STRICT = {"authenticator": "app.decide", "allow_unrestricted": False}
STAFF = {"name": "staff", "permissions": {"subscribe": ["news"]}}


def notes_on_permissions(**auth):
    return [text for text, _ in notes(msgspec.convert({"auth": auth}, Config)) if "permissions" in text]


class OmittedPermissionTests(SynchronousTestCase):
    def check(self, issuer, version=1, **settings):
        self.patch(sys, "path", list(sys.path))
        file = Path(self.mktemp() + ".json")
        settings |= {"defaults_version": version, "listeners": [{"address": "127.0.0.1:0"}], "auth": {"jwt": [issuer]}}
        file.write_text(json.dumps(settings))
        errors, found = examine(str(file), {})
        self.assertEqual(errors, [])
        return [note for note in found if "may do nothing" in note]

    def test_omitted_permissions(self):
        (note,) = self.check(JWT)
        self.assertIn("auth.jwt[0]: without `permissions`", note)

    def test_written_permissions_may_be_empty(self):
        self.assertEqual(self.check(JWT | {"permissions": {}}), [])

    def test_version_0(self):
        self.assertEqual(self.check(JWT, version=0), [])

    def test_sections_that_admit_no_users(self):
        self.assertEqual(self.check(JWT | {"token_kind": "subscription"}, redis={"users": {}}), [])


class RefusedLoginTests(SynchronousTestCase):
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
