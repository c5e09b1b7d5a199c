"""Tests for ``defaults_version``."""

import json
import re
from pathlib import Path

from click.testing import CliRunner
from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.config import Config
from relay.config.auth import EVERYTHING, Permit
from relay.config.loader import schema
from relay.config.loader.load import differences, load, read_listener
from relay.config.loader.versioned_defaults import DEFAULTS, NEWEST_VERSION, default_at
from relay.errors import ConfigError
from relay.interfaces import IRelayPlugin, implementer
from relay.node import plugins
from relay.node.checks.config import problems
from relay.node.checks.warnings import notes
from relay.service import RelayService
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.testing.settings import waits_for_plugins

ISSUER = {"algorithms": ["HS256"], "secret": "s" * 32}
BROKER = {"listeners": [{"address": "127.0.0.1:1883", "protocols": ["mqtt"]}]}
ROWS = {name: value for rows in DEFAULTS.values() for name, value in rows.items()}


@implementer(IRelayPlugin)
class Shop:
    name = "shop"


def path_of(row):
    return tuple(0 if step == "*" else step for step in row.split("."))


class FileCase(SynchronousTestCase):
    def write(self, settings):
        path = Path(self.mktemp() + ".json")
        path.write_text(json.dumps(settings))
        return str(path)

    def load(self, settings, **variables):
        return load(self.write({"defaults_version": 1, **settings}), variables)


class TableTests(SynchronousTestCase):
    def test_every_row_changes_the_default_of_a_setting(self):
        for row, value in ROWS.items():
            self.assertIsNotNone(schema.at(path_of(row)), row)
            self.assertNotEqual(default_at(path_of(row), 0), value, row)

    def test_setting_accepts_exactly_the_versions_of_the_table(self):
        self.assertEqual(schema.strip_metadata(schema.at(("defaults_version",))).le, NEWEST_VERSION)

    def test_manual_explains_every_row(self):
        require("checkout")
        page = (ROOT / "docs/reference/defaults.md").read_text("utf-8")
        self.assertEqual([row for row in ROWS if f"`{row.replace('.*', '[]')}`" not in page], [])

    def test_only_the_loader_reads_the_version(self):
        package = ROOT / "relay"
        sources = [path for path in package.rglob("*.py") if not path.is_relative_to(package / "test")]
        readers = {path.parent for path in sources if ".defaults_version" in path.read_text("utf-8")}
        self.assertEqual(readers, {package / "config/loader"})


class LoadingTests(FileCase):
    def test_configuration_without_the_line_has_the_old_defaults(self):
        config = load(self.write({"auth": {"jwt": [ISSUER]}}), {})
        self.assertIs(config.auth.jwt[0].permissions, EVERYTHING)
        self.assertEqual(config.handlers, Config().handlers)

    def test_credential_without_permissions_has_none(self):
        self.assertEqual(self.load({"auth": {"jwt": [ISSUER]}}).auth.jwt[0].permissions, Permit())

    def test_written_value_wins(self):
        handlers = self.load({"handlers": {"validate_results": False}}).handlers
        self.assertFalse(handlers.validate_results)
        self.assertTrue(handlers.cancel_start)

    def test_variable_wins(self):
        handlers = self.load({}, RELAY_HANDLERS__VALIDATE_RESULTS="false").handlers
        self.assertFalse(handlers.validate_results)
        self.assertTrue(handlers.cancel_start)

    def test_variable_for_one_permission_grants_no_other(self):
        variables = {"RELAY_AUTH": json.dumps({"jwt": [ISSUER]}), "RELAY_AUTH__JWT__0__PERMISSIONS__CALL": "[a]"}
        config = load(None, {"RELAY_DEFAULTS_VERSION": "1", **variables})
        self.assertEqual(config.auth.jwt[0].permissions, Permit(call=("a",)))

    def test_own_logger_is_added_to_the_default_levels(self):
        levels = self.load({"log": {"levels": {"shop": "info"}}}).log.levels
        self.assertEqual(levels, {**Config().log.levels, "shop": "info"})

    def test_own_logger_replaces_the_default_levels_in_version_0(self):
        levels = self.load({"defaults_version": 0, "log": {"levels": {"shop": "info"}}}).log.levels
        self.assertEqual(levels, {"shop": "info"})

    def test_version_may_be_quoted(self):
        self.assertTrue(self.load({"defaults_version": "1"}).handlers.validate_results)

    def test_unknown_version_is_refused(self):
        for version in (NEWEST_VERSION + 1, -1, 1.5, "new", [1]):
            error = self.assertRaises(ConfigError, self.load, {"defaults_version": version})
            self.assertIn("defaults_version", str(error))

    def test_malformed_section_is_reported_as_usual(self):
        for settings in ({"handlers": 3}, {"listeners": {"a": 1}}, {"listeners": [3]}, {"auth": []}):
            error = self.assertRaises(ConfigError, self.load, settings)
            self.assertIn(next(iter(settings)), str(error))

    def test_optional_sections_stay_off(self):
        config = self.load({})
        self.assertEqual((config.cluster, config.redis, config.auth.janus), (None, None, None))

    def test_optional_section_that_is_present_gets_its_rows(self):
        self.assertEqual(self.load({"redis": {}}).redis.api, "auto")

    def test_rows_cause_no_warning_about_unused_settings(self):
        config = self.load({"redis": {"users": {}}})
        self.assertEqual([message for message, _ in notes(config) if "permissions" in message], [])

    def test_default_listeners_get_their_rows(self):
        listeners = self.load({}).listeners
        self.assertEqual([each.address for each in listeners], [each.address for each in Config().listeners])
        self.assertEqual({each.wamp.uris for each in listeners}, {"verbatim"})

    def test_listener_that_is_added_later_follows_its_node(self):
        listener = read_listener("late", {"address": "tcp:9000"}, {}, node=self.load({}))
        self.assertEqual(listener.wamp.uris, "verbatim")

    def test_reload_names_the_rows_that_need_a_restart(self):
        applied, pending = differences(self.load({"defaults_version": 0}), self.load({}))
        self.assertIn("auth.local_sys_topics", applied)
        self.assertIn("handlers.validate_results", pending)


class SecondVersionTests(FileCase):
    def test_earlier_versions_have_none_of_its_rows(self):
        for row in DEFAULTS[2]:
            self.assertEqual(default_at(path_of(row), 1), default_at(path_of(row), 0), row)
        self.assertIsNone(self.load({}).listeners[0].mqtt.payload_bytes_max)

    def test_it_includes_version_1(self):
        config = self.load({"defaults_version": 2})
        self.assertEqual(config.listeners[0].mqtt.payload_bytes_max, "auto")
        self.assertTrue(config.handlers.validate_results)

    def test_payload_limit_can_be_changed_or_declined(self):
        for written, value in (("10KiB", 10_240), (None, None)):
            listener = {"address": "tcp:1883", "protocols": ["mqtt"], "mqtt": {"payload_bytes_max": written}}
            config = self.load({"defaults_version": 2, "listeners": [listener]})
            self.assertEqual(config.listeners[0].mqtt.payload_bytes_max, value)

    def test_listener_without_mqtt_gets_no_complaint(self):
        listeners = [{"address": "127.0.0.1:8000", "protocols": ["relay"]}]
        config = self.load({"defaults_version": 2, "listeners": listeners})
        self.assertEqual(problems(config), [])
        self.assertEqual(list(notes(config)), list(notes(self.load({"listeners": listeners}))))


class EmbeddingTests(FileCase):
    def test_dictionary_gets_the_defaults_of_its_version(self):
        service = RelayService.from_settings({"defaults_version": 1, "data": Path(self.mktemp())})
        self.assertTrue(service.config.handlers.validate_results)

    def test_invalid_dictionary_is_refused(self):
        for settings in ({"handlres": {}}, {"data": object()}):
            self.assertRaises(ConfigError, RelayService.from_settings, settings)

    def test_object_that_only_names_a_version_is_refused(self):
        error = self.assertRaises(ConfigError, RelayService, Config(defaults_version=1))
        self.assertIn("from_settings", str(error))

    def test_loaded_object_may_be_changed(self):
        service = RelayService(replace(self.load({}), node_name="shop"))
        self.assertTrue(service.config.handlers.validate_results)


class TestNodeTests(SynchronousTestCase):
    def test_plugins_are_awaited_from_version_1(self):
        self.assertFalse(waits_for_plugins({}, {}))
        self.assertTrue(waits_for_plugins({"defaults_version": 1}, {}))
        self.assertTrue(waits_for_plugins({}, {"RELAY_DEFAULTS_VERSION": "1"}))

    def test_waiting_can_be_declined(self):
        self.assertFalse(waits_for_plugins({"defaults_version": 1, "handlers": {"wait_in_tests": "no"}}, {}))


class CheckCommandTests(FileCase):
    def check(self, settings, *options):
        return CliRunner().invoke(cli, ["config", "check", *options, self.write(settings)])

    def test_only_the_settings_that_would_change_are_listed(self):
        result = self.check({"auth": {"jwt": [ISSUER]}, "handlers": {"cancel_start": False}}, "--json")
        changes = json.loads(result.stdout)["newer_defaults"]
        self.assertEqual(changes["auth.jwt[0].permissions"], {})
        self.assertNotIn("handlers.cancel_start", changes)
        self.assertNotIn("cluster.api", changes)

    def test_list_goes_to_standard_error(self):
        self.assertIn("  auth.local_sys_topics: true -> false\n", self.check({}).stderr)

    def test_old_permissions_are_summarized(self):
        result = self.check({"auth": {"jwt": [ISSUER]}})
        self.assertIn("  auth.jwt[0].permissions: everything but `bind` -> {}\n", result.stderr)

    def test_broker_sees_only_its_own_rows(self):
        names = re.findall(r"^  (\S+): .* -> ", self.check(BROKER).stderr, re.MULTILINE)
        mqtt = {"listeners[0].mqtt.payload_bytes_max", "listeners[0].mqtt.packet_items_max"}
        self.assertEqual(set(names), {"auth.local_sys_topics", "log.journal_priorities", *mqtt})

    def test_json_also_has_the_rows_of_unused_features(self):
        self.assertIn("handlers.hook_timeout_s", json.loads(self.check(BROKER, "--json").stdout)["newer_defaults"])

    def test_listed_plugin_brings_its_rows(self):
        result = self.check({"handlers": {"plugins": [f"{__name__}:Shop"]}})
        self.assertIn("  handlers.hook_timeout_s: 0 -> 30\n", result.stderr)

    def test_discovered_plugin_brings_its_rows(self):
        self.patch(plugins, "getPlugins", lambda *_: [Shop()])
        self.assertIn("  handlers.hook_timeout_s: 0 -> 30\n", self.check({}).stderr)

    def test_newest_version_has_no_list(self):
        self.assertNotIn("defaults_version", self.check({"defaults_version": NEWEST_VERSION}).stderr)
