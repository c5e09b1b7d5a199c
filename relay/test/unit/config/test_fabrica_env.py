"""Tests for reading Fabrica Net's environment variables."""

from __future__ import annotations

import json
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.compat.fabrica.variables import trace_attributes, variable_warnings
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


class EffectTests(SynchronousTestCase):
    def read(self, protocol="fabrica", **settings):
        path = Path(self.mktemp() + ".json")
        path.write_text(json.dumps({"listeners": [{"address": "tcp:7001", "protocols": [protocol]}], **settings}))
        return read(str(path), VARIABLES)

    def ignored(self, **settings):
        return [warning.partition(":")[0] for warning in variable_warnings(self.read(**settings), VARIABLES)]

    def test_variables_without_any_effect_are_reported(self):
        for settings in ({}, {"registry": {"kind": "etcd"}}):
            self.assertEqual(self.ignored(**settings), ["REGION", "ZONE", "DEPLOY_ENV", "ADDRS", "WEIGHT"])

    def test_traces_use_all_but_the_weight(self):
        self.assertEqual(self.ignored(tracing={"url": "http://127.0.0.1:4318"}), ["WEIGHT"])

    def test_registry_entry_uses_all(self):
        self.assertEqual(self.ignored(registry={"kind": "etcd"}, mesh={"secret": "s", "find": ["registry"]}), [])

    def test_overridden_variable_is_reported(self):
        registry = {"kind": "etcd", "zone": "mine"}
        self.assertEqual(self.ignored(registry=registry, mesh={"secret": "s", "find": ["registry"]}), ["ZONE"])

    def test_setting_overrides_the_variable_in_traces(self):
        config = self.read(registry={"kind": "etcd", "zone": "mine"})
        self.assertEqual(trace_attributes(config, VARIABLES)["cloud.availability_zone"], "mine")

    def test_variables_mean_nothing_without_the_protocol(self):
        self.assertEqual((self.ignored(protocol="relay"), trace_attributes(self.read("relay"), VARIABLES)), ([], {}))
