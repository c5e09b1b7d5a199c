"""Tests that plugins load by discovery and by name, and that a broken plugin aborts start-up."""

from __future__ import annotations

import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay import plugins as drop_ins
from relay.cli.config_check import examine
from relay.config import Handlers
from relay.errors import ConfigError
from relay.node.core import CoreService
from relay.node.plugins import load_plugins
from relay.test.support.fixtures.in_process import InProcessCase

MODULE = """
class Plugin:
    name = "made"

class Other:
    name = "other"

instance = Plugin()
instance.name = "instance"

class Holder:
    inner = Other

class Nameless:
    pass

class Dotted:
    name = "a.b"

class Misspelt:
    name = "misspelt"
    def before_publsh(self, session, message):
        return message

class Fails:
    name = "fails"
    def __init__(self):
        raise OSError("no database")
"""

DROP_IN = """
from twisted.plugin import IPlugin
from zope.interface import implementer
from relay.interfaces import IRelayPlugin

@implementer(IPlugin, IRelayPlugin)
class Dropped:
    def __init__(self, name):
        self.name = name

second = Dropped("b-dropped")
first = Dropped("a-dropped")
unrelated = object()
"""


class PluginLoadTests(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()
        self.patch(sys, "path", [str(self.directory), *sys.path])
        self.patch(sys, "dont_write_bytecode", True)
        self.write_module("plugin_load_sample", MODULE)

    def write_module(self, name: str, text: str) -> None:
        (self.directory / f"{name}.py").write_text(text)
        self.addCleanup(sys.modules.pop, name, None)

    def load(self, *names: str, discover: bool = False) -> list[str]:
        return [plugin.name for plugin in load_plugins(Handlers(plugins=names, discover=discover))]

    def load_error(self, *names: str) -> str:
        return str(self.assertRaises(ConfigError, self.load, *names))

    def test_no_plugins_by_default(self):
        self.assertEqual(self.load(), [])

    def test_named_plugins_load_in_order(self):
        """A class is instantiated, and an object that is named twice is loaded once."""
        names = [f"plugin_load_sample:{attribute}" for attribute in ("instance", "Plugin", "Holder.inner", "instance")]
        self.assertEqual(self.load(*names), ["instance", "made", "other"])

    def test_bad_reference_suggests_nearest_name(self):
        self.assertIn("module:attribute", self.load_error("plugin_load_sample"))
        self.assertIn("module:attribute", self.load_error(":x"))
        self.assertIn("did you mean 'Plugin'", self.load_error("plugin_load_sample:Plugn"))
        self.assertIn("has no 'x.y'", self.load_error("plugin_load_sample:x.y"))
        self.assertIn("nowhere", self.load_error("nowhere:Plugin"))
        self.assertEqual(len(self.flushLoggedErrors(ModuleNotFoundError)), 1)

        self.write_module("plugin_load_broken", "1 / 0")
        self.assertIn("ZeroDivisionError", self.load_error("plugin_load_broken:Plugin"))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertIn("no database", self.load_error("plugin_load_sample:Fails"))
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)

    def test_plugin_needs_unique_name_and_known_hooks(self):
        self.assertIn("needs a name", self.load_error("plugin_load_sample:Nameless"))
        self.assertIn("needs a name", self.load_error("plugin_load_sample:Dotted"))
        self.assertIn("two plugins", self.load_error("plugin_load_sample:Plugin", "plugin_load_sample:Plugin"))
        self.assertIn("did you mean 'before_publish'", self.load_error("plugin_load_sample:Misspelt"))

    def test_discovered_plugins_load_first(self):
        folder = self.directory / "relay" / "plugins"
        folder.mkdir(parents=True)
        (folder / "dropped_sample.py").write_text(DROP_IN)
        self.patch(drop_ins, "__path__", list(drop_ins.__path__))
        self.addCleanup(sys.modules.pop, "relay.plugins.dropped_sample", None)

        loaded = self.load("plugin_load_sample:Plugin", discover=True)
        self.assertEqual(loaded, ["a-dropped", "b-dropped", "made"])
        self.assertEqual(self.load(discover=True), ["a-dropped", "b-dropped"])
        self.assertEqual(drop_ins.__path__.count(str(folder)), 1)
        self.assertEqual(self.load("plugin_load_sample:Plugin"), ["made"])


class FailedDiscoveryTests(InProcessCase):
    def setUp(self):
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.patch(drop_ins, "__path__", [str(self.folder)])
        self.addCleanup(sys.modules.pop, "relay.plugins.guard", None)
        (self.folder / "guard.py").write_text("import missing_ban_list")

    def plugin_names(self, discover=True):
        self.start(handlers={"discover": discover})
        return [plugin.name for plugin in self.service.parts[CoreService].plugins]

    def test_node_does_not_start(self):
        with self.assertRaisesRegex(ConfigError, "relay.plugins.guard failed: .*missing_ban_list.*`discover: false`"):
            self.plugin_names()
        self.assertEqual(len(self.flushLoggedErrors(ModuleNotFoundError)), 1)

    def test_working_module_is_loaded(self):
        (self.folder / "guard.py").write_text(DROP_IN)
        self.assertEqual(self.plugin_names(), ["a-dropped", "b-dropped"])

    def test_node_starts_without_discovery(self):
        self.assertEqual(self.plugin_names(discover=False), [])

    def test_config_check_has_an_error(self):
        self.patch(sys, "path", list(sys.path))
        file = self.folder / "relay.yaml"
        file.write_text("handlers: {discover: true}")
        (error,), _ = examine(str(file), {}, for_reload=True)
        self.flushLoggedErrors(ModuleNotFoundError)
        self.assertIn("importing relay.plugins.guard failed", error)
