"""Tests the errors and warnings about plugins that guard less than they appear to."""

import json

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Handlers
from relay.errors import ConfigError
from relay.node.checks.read_hooks import read_hook_problems
from relay.node.plugins import load_plugins
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.scenarios.config_commands import CommandCase

SITE = {
    "listeners": [{"address": "tcp:0:interface=127.0.0.1", "protocols": ["relay", "mqtt"]}],
    "handlers": {"discover": False, "plugins": [f"{__name__}:Doorman"]},
}
WARNING = "the plugin doorman: read_names: `staff/pay` does not match"
MISTAKEN = {"handlers": {"discover": False, "plugins": [f"{__name__}:NatsDoorman"]}}


def hook(self, *arguments):
    pass


class Doorman:
    name = "doorman"
    read_names = ("staff/pay",)
    before_read = hook


class NatsDoorman(Doorman):
    read_names = ("staff.>",)


class Counter:
    name = "counter"
    read_names = ()
    before_subscribe = hook


def load(**attributes):
    plugin = type("Plugin", (), {"name": "shop", **attributes})()
    return load_plugins(Handlers(discover=False), [plugin])


def problems_of(**attributes):
    return read_hook_problems(Config(), load(**attributes))


class ReadNamesTests(SynchronousTestCase):
    def assert_refused(self, text, **attributes):
        with self.assertRaisesRegex(ConfigError, text):
            load(before_read=hook, **attributes)

    def test_they_are_required(self):
        self.assert_refused("needs the channels that it guards")

    def test_they_must_not_be_empty(self):
        self.assert_refused("needs the channels that it guards", read_names=[])

    def test_one_string_is_not_a_list(self):
        self.assert_refused("read_names must be a list", read_names="room.staff")

    def test_invalid_pattern(self):
        self.assert_refused("read_names has the pattern", read_names=["**.staff"])

    def test_placeholder(self):
        self.assert_refused("use \\* instead", read_names=["user.{user}.notes"])

    def test_name_of_the_server(self):
        self.assert_refused("belong to the server", read_names=["$user.*"])

    def test_wrong_parameters(self):
        with self.assertRaisesRegex(ConfigError, r"before_read\(self, session, channel\)"):
            load(before_read=lambda self, session, name, message: None, read_names=["staff"])

    def test_pattern_of_another_system(self):
        (problem,) = problems_of(before_read=hook, read_names=["staff.#"])
        self.assertIn("did you mean `staff.**`?", problem)

    def test_list_without_the_hook(self):
        (problem,) = problems_of(read_names=["staff.*"])
        self.assertIn("guards nothing without the hook before_read", problem)

    def test_method_of_that_name_in_a_plugin_without_the_hook(self):
        self.assertEqual(problems_of(read_names=hook), [])


class BeforeSubscribeTests(SynchronousTestCase):
    def test_it_is_refused_with_its_replacements(self):
        for others in ({}, {"read_names": []}, {"before_read": hook, "read_names": ["staff.*"]}):
            with self.assertRaisesRegex(ConfigError, "'before_subscribe'.*before_read.*before_message"):
                load(before_subscribe=hook, **others)


class StartTests(InProcessCase):
    def test_mistaken_pattern_stops_the_start(self):
        with self.assertRaisesRegex(ConfigError, "read_names: `staff.>`"):
            self.start(**MISTAKEN)

    def test_warning_is_logged_once(self):
        with capturedLogs() as events:
            self.start(**SITE)
        self.assertEqual(sum(WARNING in formatEvent(event) for event in events), 1)


class CheckTests(CommandCase):
    def test_mistaken_pattern_is_an_error(self):
        report = json.loads(self.run_command("check", "--json", self.file(json.dumps(MISTAKEN))).stdout)
        (error,) = report["problems"]
        self.assertIn("read_names: `staff.>`", error)

    def test_warning_is_reported_once(self):
        report = json.loads(self.run_command("check", "--json", self.file(json.dumps(SITE))).stdout)
        self.assertEqual(sum(WARNING in note for note in report["notes"]), 1)

    def test_before_subscribe_is_an_error(self):
        site = {"handlers": {"discover": False, "plugins": [f"{__name__}:Counter"]}}
        report = json.loads(self.run_command("check", "--json", self.file(json.dumps(site))).stdout)
        (error,) = report["problems"]
        self.assertRegex(error, "before_read.*before_message")
