"""Tests for loading wire protocols from other packages' entry points."""

import importlib.metadata

from twisted.trial.unittest import SynchronousTestCase

from relay.compat.registry import PLUGIN_INTEGRATIONS, integrations_for
from relay.config import Config, Listener
from relay.config.loader.protocol_plugins import GROUP, register_protocols
from relay.dialects import registry
from relay.errors import ConfigError
from relay.integration import Integration

GOOD = (registry.DialectSpec(name="toy.a", protocol="toy"), registry.DialectSpec(name="toy.b", protocol="toy"))
OTHER_PROTOCOL = registry.DialectSpec(name="toy", protocol="other")
TAKEN_NAME = registry.DialectSpec(name="mqtt", protocol="toy")
TRANSPORT_NAME = registry.DialectSpec(name="http", protocol="toy")
NO_DIALECTS = Integration()


class RegisterTests(SynchronousTestCase):
    def register(self, value, protocol="toy"):
        entry = importlib.metadata.EntryPoint("toy", value, GROUP)
        self.patch(importlib.metadata, "entry_points", lambda group: [entry])
        self.patch(registry, "SPECS_BY_NAME", dict(registry.SPECS_BY_NAME))
        self.addCleanup(PLUGIN_INTEGRATIONS.pop, "toy", None)
        register_protocols(Config(listeners=(Listener(address="tcp:1", protocols=(protocol,)),)))

    def test_all_specs_are_registered(self):
        self.register(f"{__name__}:GOOD")
        self.assertLessEqual({"toy.a", "toy.b"}, set(registry.SPECS_BY_NAME))

    def test_loaded_plugin_does_not_affect_a_node_that_does_not_use_it(self):
        self.register(f"{__name__}:GOOD")
        self.assertNotIn(PLUGIN_INTEGRATIONS["toy"], integrations_for(Config()))

    def test_plugin_without_importer_says_so(self):
        self.register(f"{__name__}:GOOD")
        self.assertRaisesRegex(ConfigError, "has no importer", PLUGIN_INTEGRATIONS["toy"].import_config, "toy.conf")

    def test_unused_plugin_is_not_imported(self):
        self.register("no_such_module:SPEC", "unknown")
        self.assertNotIn("toy", registry.protocols())

    def test_invalid_plugins_are_reported(self):
        for value, message in (
            ("no_such_module:SPEC", "cannot load no_such_module:SPEC"),
            (f"{__name__}:GROUP", "must be a DialectSpec"),
            (f"{__name__}:OTHER_PROTOCOL", "must be a DialectSpec"),
            (f"{__name__}:Integration", "an instance of Integration"),
            (f"{__name__}:NO_DIALECTS", "as its dialects"),
            (f"{__name__}:TAKEN_NAME", "belongs to another protocol"),
            (f"{__name__}:TRANSPORT_NAME", "belongs to another protocol"),
        ):
            self.assertRaisesRegex(ConfigError, message, self.register, value)
