"""Tests which settings the admin API reports as changed by the operator."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader.load import load_settings
from relay.node.config_view import list_settings


def changed(**settings):
    rows = list(list_settings(load_settings(settings, {})))
    assert all(row.default == (row.value == row.default_value) for row in rows)
    return {row.path for row in rows if not row.default}


class ChangedSettingsTests(SynchronousTestCase):
    def test_empty_configuration_changes_nothing(self):
        self.assertEqual(changed(), set())

    def test_entry_of_a_list_has_only_what_was_written(self):
        issuer = {"algorithms": ["HS256"], "secret": "s" * 32, "permissions": {"subscribe": ["**"]}}
        expected = {f"auth.jwt[0].{name}" for name in ("algorithms", "secret", "permissions.subscribe")}
        self.assertEqual(changed(auth={"jwt": [issuer]}), expected)
