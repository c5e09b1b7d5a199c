"""Tests the notes about logins that lack permissions."""

import json
import sys
from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_check import examine
from relay.config import Config
from relay.node.checks.warnings import notes
from relay.test.support.fixtures.token import SECRET

ISSUER = {"algorithms": ["HS256"], "secret": SECRET}
STRICT = {"authenticator": "app.decide"}
STAFF = {"name": "staff", "permissions": {"subscribe": ["news"]}}


def notes_on_permissions(**auth):
    return [text for text, _ in notes(msgspec.convert({"auth": auth}, Config)) if "permissions" in text]


class OmittedPermissionTests(SynchronousTestCase):
    def check(self, issuer, **settings):
        self.patch(sys, "path", list(sys.path))
        file = Path(self.mktemp() + ".json")
        settings |= {"listeners": [{"address": "127.0.0.1:0"}], "auth": {"jwt": [issuer]}}
        file.write_text(json.dumps(settings))
        errors, found = examine(str(file), {})
        self.assertEqual(errors, [])
        return [note for note in found if "may do nothing" in note]

    def test_omitted_permissions(self):
        (note,) = self.check(ISSUER)
        self.assertIn("auth.jwt[0]: without `permissions`", note)

    def test_written_permissions_may_be_empty(self):
        self.assertEqual(self.check(ISSUER | {"permissions": {}}), [])

    def test_many_users_make_one_warning(self):
        (note,) = notes_on_permissions(static=[{"name": "ann", "password_scrypt": "hash"}] * 100)
        self.assertIn("auth.static[2] and 97 more", note)

    def test_sections_that_admit_no_users(self):
        self.assertEqual(self.check(ISSUER | {"token_kind": "subscription"}, redis={"users": {}}), [])


class RefusedLoginTests(SynchronousTestCase):
    def test_authenticator_without_roles(self):
        (note,) = notes_on_permissions(procedures=STRICT)
        self.assertIn("the authenticator's logins are refused", note)

    def test_only_the_unrestricted_role_is_named(self):
        (note,) = notes_on_permissions(procedures=STRICT | {"roles": [STAFF, {"name": "boss"}]})
        self.assertIn("cannot assign 'boss'", note)
