"""Tests for reading Fabrica Net's environment variables."""

from __future__ import annotations

import json
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader.load import read, review
from relay.errors import ConfigError

VARIABLES = {
    "REGION": "west",
    "ZONE": "west-a",
    "DEPLOY_ENV": "staging",
    "ADDRS": "192.0.2.1, 192.0.2.2",
    "WEIGHT": "100",
    "OFFLINE": "True",
}


class FabricaVariableTests(SynchronousTestCase):
    def file(self, protocol="fabrica", **registry):
        path = Path(self.mktemp() + ".json")
        listener = {"address": "tcp:7001", "protocols": [protocol]}
        path.write_text(json.dumps({"listeners": [listener], "registry": {"kind": "consul", **registry}}))
        return str(path)

    def test_variables_become_settings(self):
        for config in (read(self.file(), VARIABLES), review(self.file(), VARIABLES)[0]):
            registry = config.registry
            self.assertEqual(
                (registry.region, registry.zone, registry.environment, registry.host, registry.weight, config.offline),
                ("west", "west-a", "staging", "192.0.2.1", 100, True),
            )

    def test_own_settings_take_precedence(self):
        registry = read(self.file(zone="mine"), VARIABLES | {"RELAY_REGISTRY__WEIGHT": "7"}).registry
        self.assertEqual((registry.zone, registry.weight, registry.region), ("mine", 7, "west"))

    def test_variables_are_ignored_without_the_protocol(self):
        path = self.file("relay")
        self.assertEqual(read(path, VARIABLES | {"WEIGHT": "heavy"}), read(path, {}))

    def test_error_names_the_variable(self):
        for name, value in (("WEIGHT", "heavy"), ("WEIGHT", "-1"), ("OFFLINE", "maybe")):
            error = self.assertRaises(ConfigError, read, self.file(), {name: value})
            self.assertIn(f"{name}: ", str(error))
