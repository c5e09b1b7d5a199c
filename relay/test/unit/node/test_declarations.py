"""A ``@singleton`` or ``PluginSettings`` that relay will not use is reported, at start-up and by ``config check``."""

import importlib
import json
import sys
import textwrap
from pathlib import Path

from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_check import examine
from relay.errors import Denied
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire._handler_errors import for_caller

HEADER = """
import msgspec
from zope.interface import implementer
from relay.app import PluginSettings, singleton
from relay.interfaces import IRelayPlugin

runs = []

class Options(msgspec.Struct):
    speed: int = 1

def traced(function):
    async def wrapper(self, *arguments):
        return await function.__get__(self)(*arguments)
    return wrapper

class Named:
    name = "shop"
"""
ORDERS = """
class Orders:
    @singleton
    async def nightly(self):
        runs.append("nightly")
"""
WITH_ROUTES = """
class Plugin(Named):
    def routes(self):
        return [Orders()]
"""


class DeclarationCase(InProcessCase):
    def setUp(self):
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.patch(sys, "path", [str(self.folder), *sys.path])

    def write(self, name, *sources):
        (self.folder / f"{name}.py").write_text(HEADER + "".join(map(textwrap.dedent, sources)))
        importlib.invalidate_caches()
        self.addCleanup(sys.modules.pop, name, None)

    def module(self, *sources):
        """Write the plugin's module. Its name is new, because the classes of earlier tests may still exist."""
        self.name = f"{type(self).__name__}_{self._testMethodName}"
        self.write(self.name, *sources)
        return {"plugins": [f"{self.name}:Plugin"], "discover": False}

    def warnings(self, *sources):
        return [warning for warning in self.all_warnings(self.module(*sources)) if "relay will not" in warning]


class DeclarationTests:
    def assert_warning(self, sources, *parts):
        (warning,) = self.warnings(*sources)
        for part in parts:
            self.assertIn(part, warning)

    def test_correct_plugin_has_no_warning(self):
        source = """
        class Plugin(Orders, Named):
            options = PluginSettings(Options)

            @options.changed
            def apply(self, old): pass
        """
        self.assertEqual(self.warnings(ORDERS, source), [])

    def test_singleton_on_a_handler(self):
        self.assert_warning([ORDERS, WITH_ROUTES], "Orders.nightly", "move it to the class of a plugin")

    def test_singleton_on_a_handler_in_a_module_that_was_imported_earlier(self):
        name = f"orders_of_{type(self).__name__}"
        self.write(name, ORDERS)
        importlib.import_module(name)
        self.assert_warning([f"from {name} import Orders", WITH_ROUTES], f"{name}.Orders.nightly")

    def test_unrelated_code_in_the_process_is_left_out(self):
        name = f"unrelated_to_{type(self).__name__}"
        self.write(name, ORDERS)
        importlib.import_module(name)
        self.assertEqual(self.warnings("class Plugin(Named): pass"), [])

    def test_singleton_under_another_decorator(self):
        source = """
        class Plugin(Named):
            @traced
            @singleton
            async def nightly(self): pass
        """
        self.assert_warning([source], "Plugin.nightly", "outermost decorator")

    def test_singleton_that_a_plain_method_overrides(self):
        source = """
        class Plugin(Orders, Named):
            async def nightly(self): pass
        """
        self.assert_warning([ORDERS, source], "Orders.nightly", "add @singleton to its override in Plugin")

    def test_singleton_that_is_turned_off_has_no_warning(self):
        self.assertEqual(self.warnings(ORDERS, "class Plugin(Orders, Named): nightly = None"), [])

    def test_plugin_that_is_not_loaded_has_no_warning(self):
        source = """
        @implementer(IRelayPlugin)
        class Other(Orders):
            options = PluginSettings(Options)

        class Plugin(Named): pass
        """
        self.assertEqual(self.warnings(ORDERS, source), [])

    def test_settings_on_a_handler(self):
        source = "class Orders: options = PluginSettings(Options)"
        self.assert_warning([source, WITH_ROUTES], "PluginSettings(Options)", ".Orders,", "attribute of the plugin's")

    def test_settings_in_a_constructor(self):
        source = """
        class Plugin(Named):
            def __init__(self):
                self.options = PluginSettings(Options)
        """
        self.assert_warning([source], "outside a class body")

    def test_changed_under_another_decorator(self):
        source = """
        class Plugin(Named):
            options = PluginSettings(Options)

            @traced
            @options.changed
            async def apply(self, old): pass
        """
        self.assert_warning([source], "Plugin.apply has @options.changed", "outermost decorator")


class StartUpTests(DeclarationTests, DeclarationCase):
    def all_warnings(self, handlers):
        with capturedLogs() as events:
            self.start(handlers=handlers)
        return [formatEvent(event) for event in events if event["log_level"] == LogLevel.warn]

    def test_misplaced_task_does_not_run(self):
        self.start(handlers=self.module(ORDERS, WITH_ROUTES))
        self.clock.pump([1] * 10)
        self.assertEqual(sys.modules[self.name].runs, [])


class ConfigCheckTests(DeclarationTests, DeclarationCase):
    def all_warnings(self, handlers):
        file = self.folder / "relay.json"
        file.write_text(json.dumps({"handlers": handlers, "data": str(self.folder / "data")}))
        errors, warnings = examine(str(file), {})
        self.assertEqual(errors, [])
        return warnings


class ModuleNameTests(SynchronousTestCase):
    def outcome_for_caller(self, module):
        error = eval('Denied("no", outcome="not_done")', {"__name__": module, "Denied": Denied})
        return for_caller(error, "stock.take").outcome

    def test_configured_plugin_keeps_its_outcome(self):
        self.assertEqual(self.outcome_for_caller("shop"), "not_done")

    def test_discovered_plugin_keeps_its_outcome(self):
        self.assertEqual(self.outcome_for_caller("relay.plugins.shop"), "not_done")

    def test_error_of_relay_describes_only_one_step_of_the_handler(self):
        self.assertEqual(self.outcome_for_caller("relay.core.router"), "unknown")

    def test_error_of_compiled_code_is_relays_although_the_nearest_frame_is_twisteds(self):
        self.assertEqual(self.outcome_for_caller("twisted.internet.defer"), "unknown")
