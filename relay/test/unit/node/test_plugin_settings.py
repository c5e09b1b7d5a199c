"""Tests for ``plugin_settings``: validation, references, masking and reloads."""

import asyncio
import enum
import sys
from pathlib import Path
from typing import Literal

import msgspec
from click.testing import CliRunner
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from relay.app import PluginSettings, Secret, use_asyncio
from relay.cli.config import check, show
from relay.cli.config_check import examine
from relay.config import Config
from relay.config.loader.load import load
from relay.errors import ConfigError
from relay.hosting.host import Host
from relay.node.config_view import list_settings
from relay.node.core import CoreService
from relay.node.listeners import ListenersService
from relay.node.plugin_settings import SettingsDistributor
from relay.node.workers.control_channel import config_from_fd, config_to_fd
from relay.service import RelayService
from relay.test.support.asyncio_clock import LoopClock

HIDDEN = "sesame-1234"


class Colour(enum.Enum):
    RED = "red"


class Depot(msgspec.Struct):
    city: str
    bays: int = 1


class Options(msgspec.Struct):
    region: str
    key: Secret | None = None
    port: int = 80
    every_s: float = 60
    mode: Literal["fast", "safe"] = "safe"
    colour: Colour = Colour.RED
    depots: list[Depot] = []
    file: str = ""

    def __post_init__(self):
        if self.region.startswith("sesame"):
            raise ValueError(f"{self.region!r} is not a region")
        if self.port == 4711:
            raise KeyError(self.port)


class Fleet:
    name = "fleet"
    options = PluginSettings(Options)

    def __init__(self):
        self.changes = []
        self.gate = None

    @options.changed
    async def options_changed(self, old):
        self.changes.append((old.region, self.options.region))
        if self.gate is not None:
            await self.gate


class Older:
    """A plugin with attributes of its own, which relay must leave alone."""

    name = "older"
    options = {"mine": True}

    @property
    def settings(self):
        raise AssertionError("relay has evaluated a property")


class FileTestCase(SynchronousTestCase):
    def setUp(self):
        self.patch(sys, "path", list(sys.path))
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.file = str(self.folder / "relay.yaml")
        self.environ = {"VALUE": HIDDEN}

    def write(self, *lines):
        """Write a file in which ``lines`` are the entry of the plugin, starting on line 6."""
        plugins = [f"{__name__}:Fleet", f"{__name__}:Older"]
        head = [f"data: {self.folder}", "listeners: [{address: 'tcp:0:interface=127.0.0.1'}]"]
        head += [f"handlers: {{plugins: {plugins}}}", "plugin_settings:", "  fleet:"]
        Path(self.file).write_text("\n".join([*head, *(f"    {line}" for line in lines)]).replace("    <", "  "))

    def settings(self, *lines):
        self.write(*lines)
        plugin = Fleet()
        SettingsDistributor([plugin], load(self.file, self.environ), Host(Clock()))
        return plugin.options

    def errors(self, *lines):
        self.write(*lines)
        self.patch(sys.modules[examine.__module__], "check_ports", lambda config: [])
        errors, _ = examine(self.file, self.environ)
        return [error.removeprefix(self.file) for error in errors]


class ValueTests(FileTestCase):
    def test_types_and_defaults(self):
        settings = self.settings("region: north", "depots: [{city: Oslo}]")
        self.assertEqual(settings, Options("north", depots=[Depot("Oslo")]))

    def test_duration_with_a_unit(self):
        self.assertEqual(self.settings("region: north", "every_s: 2m").every_s, 120)

    def test_secret_from_a_variable(self):
        self.assertEqual(self.settings("region: north", "key: {env: VALUE}").key, HIDDEN)

    def test_repr_of_a_secret_is_masked(self):
        self.assertNotIn(HIDDEN, repr(self.settings("region: north", f"key: {HIDDEN}")))

    def test_number_from_a_variable(self):
        self.environ["PORT"] = "5432"
        self.assertEqual(self.settings("region: north", "port: {env: PORT}").port, 5432)

    def test_nested_value_from_a_file_beside_the_configuration(self):
        (self.folder / "city").write_text("Oslo\n")
        settings = self.settings("region: north", "depots: [{city: {file: city}}]")
        self.assertEqual(msgspec.json.encode(settings.depots[0].city), b'"Oslo"')

    def test_setting_may_be_called_file(self):
        self.assertEqual(self.settings("region: north", "file: out.log").file, "out.log")

    def test_override_by_variable(self):
        self.environ["RELAY_PLUGIN_SETTINGS__FLEET__REGION"] = "south"
        self.assertEqual(self.settings("region: north").region, "south")

    def test_worker_gets_the_resolved_values(self):
        self.environ["VALUE"] = "$ODD"
        self.write("region: north", "key: {env: VALUE}")
        plugin = Fleet()
        SettingsDistributor([plugin], config_from_fd(config_to_fd(load(self.file, self.environ))), Host(Clock()))
        self.assertEqual(plugin.options.key, "$ODD")


class CheckTests(FileTestCase):
    def test_valid(self):
        self.assertEqual(self.errors("region: north"), [])

    def test_every_error_is_reported_with_its_line(self):
        self.assertEqual(
            self.errors("regoin: north", "port: many", "mode: slow", "depots:", "- city: Oslo", "  bays: []"),
            [
                ":6: plugin_settings.fleet.regoin: there is no such setting; did you mean region?",
                ":5: plugin_settings.fleet: region is missing",
                ":8: plugin_settings.fleet.mode: expected one of fast, safe",
                ":7: plugin_settings.fleet.port: expected `int`, got `str`",
                ":11: plugin_settings.fleet.depots[0].bays: expected `int`, got `array`",
            ],
        )

    def test_unknown_nested_setting(self):
        [error] = self.errors("region: north", "depots: [{city: Oslo, bay: 2}]")
        self.assertIn("depots[0].bay: there is no such setting; did you mean bays?", error)

    def test_unknown_plugin(self):
        self.assertEqual(
            self.errors("region: north", "<flet: {}"),
            [":7: plugin_settings.flet: there is no plugin with this name; did you mean fleet?"],
        )

    def test_only_the_entry_of_an_embedded_plugin_is_skipped(self):
        self.write("region: north", "<shop: {open: true}", "<flet: {}")
        result = CliRunner().invoke(check, [self.file, "--json", "--embedded-plugin", "shop"])
        [problem] = msgspec.json.decode(result.stdout)["problems"]
        self.assertIn("plugin_settings.flet", problem)

    def test_plugin_without_settings(self):
        [error] = self.errors("region: north", "<older: {}")
        self.assertIn(":7: plugin_settings.older: this plugin takes no settings", error)

    def test_entry_that_is_not_a_section(self):
        self.assertEqual(
            self.errors("region: north", f"<other: {HIDDEN}"),
            [":7: plugin_settings.other: expected a section of settings"],
        )

    def test_missing_variable_is_reported_once(self):
        self.assertEqual(
            self.errors("region: north", "port: {env: PORT}"),
            [":7: plugin_settings.fleet.port: the variable PORT is not set"],
        )

    def test_invalid_duration(self):
        [error] = self.errors("region: north", "every_s: soon")
        self.assertIn("a duration such as 500ms", error)

    def test_whitespace_around_a_secret(self):
        self.environ["VALUE"] += " "
        self.assertEqual(self.errors("region: north", "key: {env: VALUE}"), [])
        _, warnings = examine(self.file, self.environ)
        self.assertIn("plugin_settings.fleet.key: the secret begins or ends with whitespace", "\n".join(warnings))

    def test_unexpanded_variable_in_a_secret(self):
        [error] = self.errors("region: north", "key: ${VALUE}")
        self.assertIn("write {env: NAME}", error)

    def test_value_that_contains_itself(self):
        [error] = self.errors("region: north", "depots: &loop [*loop]")
        self.assertIn("at most 32 levels", error)

    def test_node_does_not_start(self):
        with self.assertRaisesRegex(ConfigError, "plugin_settings.fleet: region is missing"):
            SettingsDistributor([Fleet()], Config(), Host(Clock()))


class MaskingTests(FileTestCase):
    def test_error_from_msgspec(self):
        [error] = self.errors("region: north", "colour: {env: VALUE}")
        self.assertIn("colour: invalid enum value '********'", error)

    def test_error_from_the_plugin(self):
        self.environ["VALUE"] = "sesame\\\n'"
        self.assertEqual(self.errors("region: {env: VALUE}"), [':5: plugin_settings.fleet: "********" is not a region'])

    def test_error_about_a_converted_value(self):
        self.environ["VALUE"] = "04711"
        [error] = self.errors("region: north", "port: {env: VALUE}")
        self.assertEqual(error, ":5: plugin_settings.fleet: KeyError: ********")

    def test_syntax_error(self):
        self.assertNotIn(HIDDEN, "".join(self.errors(f"registry_token: {HIDDEN}: x")))

    def test_running_configuration(self):
        self.environ["PORT"] = "5432"
        self.write("depots: [{city: {env: VALUE}, bays: 3}]", "port: {env: PORT}", "key: literal")
        config = load(self.file, self.environ)
        [row] = [row for row in list_settings(config) if row.path == "plugin_settings"]
        self.assertEqual(
            msgspec.json.decode(row.value),
            {"fleet": {"depots": [{"city": "********", "bays": 3}], "port": "********", "key": "********"}},
        )

    def test_repr_of_the_configuration(self):
        self.write(f"key: {HIDDEN}")
        self.assertNotIn(HIDDEN, repr(load(self.file, self.environ)))

    def test_config_show_keeps_references(self):
        self.write("region: {env: VALUE}", f"key: {HIDDEN}")
        output = CliRunner().invoke(show, [self.file], env=self.environ, catch_exceptions=False).output
        self.assertIn("env: VALUE", output)
        self.assertNotIn(HIDDEN, output)


class Reactor(MemoryReactorClock):
    def callFromThread(self, function, *arguments):
        function(*arguments)

    def getThreadPool(self):  # noqa: N802 - Twisted's name
        return None


class ReloadTests(FileTestCase):
    """Reloads a node whose services have been created, but not started."""

    def setUp(self):
        super().setUp()
        self.write("region: north")
        self.service = RelayService.from_file(self.file, Reactor())
        self.plugin = self.service.getServiceNamed("routing").plugins[0]
        self.service.parts[CoreService].plugin_settings.start()

    def test_reload_tells_the_plugin(self):
        self.write("region: south")
        self.assertEqual(self.service.reload(), (["plugin_settings"], []))
        self.assertEqual(self.plugin.changes, [("north", "south")])

    def test_changed_file_of_a_reference(self):
        self.write("region: {file: region}")
        for region in ("south", "east"):
            (self.folder / "region").write_text(region)
            self.service.reload()
        self.assertEqual(self.plugin.options.region, "east")

    def test_invalid_settings_reach_no_service(self):
        self.patch(self.service.parts[CoreService], "reconfigure", self.fail)
        self.write("region: []")
        self.assertRaises(ConfigError, self.service.reload)
        self.assertEqual(self.plugin.options.region, "north")

    def test_reload_that_a_later_service_rejects_is_not_reported(self):
        def reject(config):
            raise ConfigError("the port is in use")

        self.patch(self.service.parts[ListenersService], "reconfigure", reject)
        self.write("region: south")
        self.assertRaises(ConfigError, self.service.reload)
        self.assertEqual((self.plugin.options.region, self.plugin.changes), ("north", []))

    def test_preview_gives_the_position(self):
        self.write("region: []")
        with self.assertRaisesRegex(ConfigError, "relay.yaml:6: plugin_settings.fleet.region: expected `str`"):
            self.service.changes()


class DeclarationTests(SynchronousTestCase):
    def test_settings_are_not_available_in_the_constructor(self):
        with self.assertRaisesRegex(AttributeError, r"use them in routes\(\) or start\(\)"):
            _ = Fleet().options

    def test_type_must_be_a_struct(self):
        self.assertRaises(TypeError, PluginSettings, dict)

    def test_two_declarations(self):
        class Twice(Fleet):
            more = PluginSettings(Depot)

        with self.assertRaisesRegex(ConfigError, r"several PluginSettings \(options, more\)"):
            SettingsDistributor([Twice()], Config(), Host(Clock()))

    def test_slots(self):
        class Slotted:
            __slots__ = ()
            name = "slotted"
            options = PluginSettings(Depot)

        with self.assertRaisesRegex(ConfigError, "remove __slots__"):
            SettingsDistributor([Slotted()], Config(), Host(Clock()))


def in_region(region):
    return Config(plugin_settings={"fleet": {"region": region}})


class ChangeTests(SynchronousTestCase):
    def setUp(self):
        self.plugin = Fleet()
        self.distributor = SettingsDistributor([self.plugin, Older()], in_region("north"), Host(Clock()))

    def test_plugin_gets_the_old_settings_and_sees_the_new(self):
        self.distributor.start()
        self.distributor.apply(in_region("south"))
        self.assertEqual(self.plugin.changes, [("north", "south")])

    def test_unchanged_settings_are_not_reported(self):
        self.distributor.start()
        self.distributor.apply(in_region("north"))
        self.assertEqual(self.plugin.changes, [])

    def test_change_during_start_up_is_reported_afterwards(self):
        self.distributor.apply(in_region("south"))
        self.assertEqual(self.plugin.changes, [])
        self.distributor.start()
        self.assertEqual(self.plugin.changes, [("north", "south")])

    def test_reports_do_not_overlap(self):
        self.plugin.gate = Deferred()
        self.distributor.start()
        for region in ("south", "east", "west"):
            self.distributor.apply(in_region(region))
        self.plugin.gate.callback(None)
        self.assertEqual(self.plugin.changes, [("north", "south"), ("south", "west")])

    def test_failure_is_logged_and_later_changes_are_reported(self):
        self.plugin.gate = "not awaitable"
        self.distributor.start()
        self.distributor.apply(in_region("south"))
        self.distributor.apply(in_region("east"))
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 2)

    def test_stop_cancels_the_report(self):
        self.plugin.gate = Deferred()
        self.distributor.start()
        self.distributor.apply(in_region("south"))
        self.distributor.apply(in_region("east"))
        self.distributor.stop()
        self.assertTrue(self.plugin.gate.called)
        self.assertEqual(self.plugin.changes, [("north", "south")])

    def test_override_runs_as_an_asyncio_task(self):
        @use_asyncio
        class Subclass(Fleet):
            async def options_changed(self, old):
                self.changes.append(asyncio.current_task() is not None)

        clock = LoopClock()
        self.addCleanup(clock.close)
        plugin = Subclass()
        distributor = SettingsDistributor([plugin], in_region("north"), Host(clock))
        distributor.start()
        distributor.apply(in_region("south"))
        clock.settle()
        self.assertEqual(plugin.changes, [True])
