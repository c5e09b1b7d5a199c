"""Tests for the table of retired settings."""

import json
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.config import Config
from relay.config.loader import schema
from relay.config.loader.load import load, load_settings, read_listener
from relay.config.loader.retired import RETIRED, VERSION
from relay.errors import BadBody, ConfigError

SECTIONS = {
    "api.certificates.*": {"name": "ops", "role": "admin"},
    "api.keys.*": {"name": "ops", "role": "admin", "hash": f"sha256${'1' * 64}"},
    "auth.http.*": {"url": "http://127.0.0.1:9/"},
    "auth.jwt.*": {"algorithms": ["HS256"], "secret": "s" * 32},
    "http_hooks.*": {"event": "publish", "url": "http://127.0.0.1:9/"},
}
"""What the sections with retired settings require."""
SWITCHES = {row: retired for row, retired in RETIRED.items() if row != VERSION}
CROSSBAR = {"address": "tcp:9000", "wamp": {"conventions": "crossbar-exact"}}
PUBLIC_METRICS = {"listeners": [{"address": "tcp:9000", "protocols": ["http"], "http": {"metrics": "public"}}]}


def path_of(row):
    return tuple(0 if step == "*" else step for step in row.split("."))


def settings_with(row, **value):
    """Return the smallest settings that have the section of ``row``, and its setting if ``value`` is given."""
    section, _, name = row.rpartition(".")
    tree = SECTIONS.get(section, {}) | ({name: value["value"]} if value else {})
    for step in reversed(path_of(row)[:-1]):
        tree = [tree] if step == 0 else {step: tree}
    return tree


def variable_for(row):
    return "RELAY_" + "__".join(map(str, path_of(row))).upper()


class FileCase(SynchronousTestCase):
    def write(self, settings):
        path = Path(self.mktemp() + ".json")
        path.write_text(json.dumps(settings))
        return str(path)

    def refusal(self, settings, **variables):
        return str(self.assertRaises(ConfigError, load, self.write(settings), variables))


class SwitchTests(FileCase):
    def test_no_section_has_a_retired_setting(self):
        self.assertEqual([row for row in RETIRED if schema.at(path_of(row)) is not None], [])

    def test_remaining_value_has_no_effect(self):
        for row, retired in RETIRED.items():
            written = load_settings(settings_with(row, value=retired.value), {})
            self.assertEqual(written, load_settings(settings_with(row), {}), row)

    def test_other_value_is_refused_with_the_step(self):
        for row, retired in SWITCHES.items():
            for value in (not retired.value, None, "maybe", [retired.value]):
                message = self.refusal(settings_with(row, value=value))
                self.assertIn(f"{schema.dotted(path_of(row))}: ", message)
                self.assertIn(retired.step, message)

    def test_variable_with_the_remaining_value_has_no_effect(self):
        for row, retired in RETIRED.items():
            file = self.write(settings_with(row))
            self.assertEqual(load(file, {variable_for(row): json.dumps(retired.value)}), load(file, {}), row)

    def test_variable_with_another_value_is_refused_by_its_name(self):
        for row, retired in RETIRED.items():
            variable = variable_for(row)
            message = self.refusal(settings_with(row), **{variable: json.dumps(int(not retired.value))})
            self.assertTrue(message.startswith(f"{variable}: "), message)
            self.assertIn(retired.step, message)

    def test_refusal_names_the_line(self):
        path = Path(self.mktemp() + ".yaml")
        path.write_text("auth:\n  local_sys_topics: no\n  push_needs_call: no\n")
        error = self.assertRaises(ConfigError, load, str(path), {})
        self.assertIn(f"{path}:3: auth.push_needs_call: ", str(error))

    def test_local_access_to_keys_is_refused(self):
        for settings in ({"cluster": {"api": "local"}}, {"redis": {"api": "local"}}, {"store": {"keys_api": "local"}}):
            self.assertIn('call: ["$raft.**"]', self.refusal(settings))

    def test_journal_cannot_be_turned_off(self):
        self.assertIn("QoS 0 does not use the journal", self.refusal({"stored_sessions": {"journal_bytes_max": 0}}))

    def test_inbox_rule_unconfirmed_is_refused(self):
        self.assertIn("write `away`", self.refusal({"pushes": [{"pattern": "chat.*", "inbox": "unconfirmed"}]}))

    def test_malformed_section_is_reported_as_usual(self):
        for settings in ({"handlers": 3}, {"listeners": {"a": 1}}, {"listeners": [3]}, {"auth": []}):
            self.assertIn(f"{next(iter(settings))}", self.refusal(settings))


class VersionTests(FileCase):
    def test_version_2_may_be_quoted(self):
        self.assertEqual(load_settings({VERSION: "2"}, {}), Config())

    def test_other_versions_are_refused(self):
        for version in (0, 1, 3, -1, 1.5, True, None, "new", [2]):
            self.assertIn("CHANGELOG.md", self.refusal({VERSION: version}))


class SilentChangeTests(FileCase):
    def test_imported_listener_must_name_its_uris(self):
        for section in ("listeners", "standby_listeners"):
            self.assertIn("uris: escaped", self.refusal({section: [{"name": "old", **CROSSBAR}]}))

    def test_imported_listener_with_its_uris_is_accepted(self):
        listener = CROSSBAR | {"wamp": {"conventions": "crossbar-exact", "uris": "escaped"}}
        self.assertEqual(load_settings({"listeners": [listener]}, {}).listeners[0].wamp.uris, "escaped")

    def test_listener_that_is_started_later_must_name_its_uris(self):
        error = self.assertRaises(BadBody, read_listener, "late", CROSSBAR, {})
        self.assertIn("uris: escaped", str(error))

    def test_public_metrics_beside_an_application_need_a_decision(self):
        for application in ({"handlers": {"plugins": ["shop:Shop"]}}, {"rooms": {"classes": ["game:Race"]}}):
            self.assertIn("export_metrics", self.refusal(PUBLIC_METRICS | application))

    def test_public_metrics_are_accepted_with_either_decision(self):
        for decision in (False, True):
            handlers = {"plugins": ["shop:Shop"], "export_metrics": decision}
            self.assertIs(load_settings(PUBLIC_METRICS | {"handlers": handlers}, {}).handlers.export_metrics, decision)

    def test_public_metrics_without_an_application_are_accepted(self):
        self.assertEqual(load_settings(PUBLIC_METRICS, {}).listeners[0].http.metrics, "public")

    def test_site_that_had_version_2_is_not_asked(self):
        listeners = [CROSSBAR, *PUBLIC_METRICS["listeners"]]
        config = load_settings({VERSION: 2, "listeners": listeners, "handlers": {"plugins": ["shop:Shop"]}}, {})
        self.assertEqual(config.listeners[0].wamp.uris, "verbatim")


class CheckCommandTests(FileCase):
    def check(self, settings):
        result = CliRunner().invoke(cli, ["config", "check", "--json", self.write(settings)])
        return json.loads(result.stdout)

    def test_accepted_settings_are_listed(self):
        report = self.check({VERSION: 2, "auth": {"push_needs_call": True}})
        self.assertTrue(report["valid"])
        self.assertEqual([text.partition(": ")[0] for text in report["info"]], [VERSION, "auth.push_needs_call"])

    def test_every_refusal_is_listed(self):
        report = self.check({VERSION: 0, "auth": {"push_needs_call": False}, "limits": {"typo": 1}})
        self.assertEqual(len(report["problems"]), 3)


class OptionTests(SynchronousTestCase):
    def test_commands_accept_only_version_2(self):
        for command in (["init"], ["new"], ["cluster", "init"]):
            target = f"{self.mktemp()}.yaml"
            refused = CliRunner().invoke(cli, [*command, target, "--defaults", "1"])
            self.assertIn("CHANGELOG.md", refused.stderr)
            self.assertFalse(Path(target).exists())
            self.assertEqual(CliRunner().invoke(cli, [*command, target, "--defaults", "2"]).exit_code, 0)
