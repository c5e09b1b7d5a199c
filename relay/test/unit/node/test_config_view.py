"""Tests which settings the admin API reports as changed by the operator."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader.load import load_settings
from relay.config.loader.versioned_defaults import Version
from relay.node.config_view import list_settings


def changed(version, **settings):
    config = load_settings({"defaults_version": version, **settings}, {})
    return {row.path for row in list_settings(config) if row.value != row.default_value} - {"defaults_version"}


class ChangedSettingsTests(SynchronousTestCase):
    def test_version_of_the_defaults_changes_nothing(self):
        for version in (0, *Version):
            self.assertEqual(changed(version), set())

    def test_entry_of_a_list_has_only_what_was_written(self):
        issuer = {"algorithms": ["HS256"], "secret": "s" * 32, "permissions": {"subscribe": ["**"]}}
        expected = {f"auth.jwt[0].{name}" for name in ("algorithms", "secret", "permissions.subscribe")}
        self.assertEqual(changed(2, auth={"jwt": [issuer]}), expected)

    def test_return_to_an_older_default_is_a_change(self):
        self.assertEqual(changed(2, auth={"push_implies_enqueue": True}), {"auth.push_implies_enqueue"})

    def test_field_default_still_compares_with_version_0(self):
        rows = {row.path: row for row in list_settings(load_settings({"defaults_version": 2}, {}))}
        self.assertFalse(rows["auth.push_implies_enqueue"].default)
