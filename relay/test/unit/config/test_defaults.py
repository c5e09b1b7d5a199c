"""Tests for the defaults of settings that a configuration leaves out."""

import json
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.auth import Permit
from relay.config.loader.load import load, load_settings
from relay.errors import ConfigError
from relay.service import RelayService

ISSUER = {"algorithms": ["HS256"], "secret": "s" * 32}


class DefaultsTests(SynchronousTestCase):
    def test_no_file_and_an_object_have_the_same_defaults(self):
        self.assertEqual(load(None, {}), Config())

    def test_credential_without_permissions_has_none(self):
        self.assertEqual(load_settings({"auth": {"jwt": [ISSUER]}}, {}).auth.jwt[0].permissions, Permit())

    def test_variable_for_one_permission_grants_no_other(self):
        variables = {"RELAY_AUTH": json.dumps({"jwt": [ISSUER]}), "RELAY_AUTH__JWT__0__PERMISSIONS__CALL": "[a]"}
        self.assertEqual(load(None, variables).auth.jwt[0].permissions, Permit(call=("a",)))

    def test_own_logger_is_added_to_the_default_levels(self):
        levels = load_settings({"log": {"levels": {"shop": "info"}}}, {}).log.levels
        self.assertEqual(levels, {"twisted": "warn", "log_legacy": "warn", "shop": "info"})

    def test_default_level_can_be_changed(self):
        levels = load_settings({"log": {"levels": {"twisted": "debug"}}}, {}).log.levels
        self.assertEqual(levels["twisted"], "debug")


class EmbeddingTests(SynchronousTestCase):
    def test_dictionary_may_have_a_path(self):
        data = Path(self.mktemp()).absolute()
        self.assertEqual(RelayService.from_settings({"data": data}).config.data, str(data))

    def test_invalid_dictionary_is_refused(self):
        for settings in ({"handlres": {}}, {"data": object()}):
            self.assertRaises(ConfigError, RelayService.from_settings, settings)
