"""Tests the errors and warnings about misspelt hooks."""

import json

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_check import examine
from relay.config import Handlers
from relay.errors import ConfigError
from relay.node.checks.hook_names import check_room_method_names
from relay.node.plugins import load_plugins
from relay.rooms import Room
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.scenarios.config_commands import CommandCase

SITE = {"handlers": {"discover": False, "plugins": [f"{__name__}:Shop"]}, "rooms": {"classes": [f"{__name__}:Club"]}}
SITE_SLIPS = ["the plugin shop: relay never calls 'Accept'", "the room Club: relay never calls 'view2'"]
OPEN_SITE = {"handlers": {"discover": False}, "rooms": {"classes": [f"{__name__}:OpenClub"]}}


def method(self):
    pass


class Shop:
    name = "shop"
    Accept = method


class Club(Room):
    pattern = "club.*"
    view2 = method


class OpenClub(Room):
    pattern = "club.*"
    admitt = method


def slips_in(texts):
    return sorted(text.partition(";")[0] for text in texts if "relay never calls" in text)


def warnings_about(**attributes):
    plugin = type("Plugin", (), {"name": "shop", **attributes})()
    with capturedLogs() as events:
        load_plugins(Handlers(discover=False), [plugin])
    return [formatEvent(event) for event in events]


class MisspeltHookTests(SynchronousTestCase):
    def test_misspelt_guard_is_refused(self):
        for name, hook in (
            ("acept", "accept"),
            ("accpet", "accept"),
            ("autthenticate", "authenticate"),
            ("authentikate", "authenticate"),
            ("befor_publish", "before_publish"),
            ("beforePublish", "before_publish"),
        ):
            error = self.assertRaises(ConfigError, warnings_about, **{name: method})
            self.assertIn(f"plugin shop: relay never calls {name!r}; did you mean the hook {hook!r}?", str(error))

    def test_other_near_misses_get_a_warning(self):
        for name, hook in (
            ("Accept", "accept"),
            ("aauthenticate", "authenticate"),
            ("beforeReady", "before_read"),
            ("sesion_ended", "session_ended"),
        ):
            (warning,) = warnings_about(**{name: method})
            self.assertIn(f"the plugin shop: relay never calls {name!r}; did you mean the hook {hook!r}?", warning)

    def test_ordinary_helpers(self):
        names = (
            "_accept accepts accepted accept_job on_accept _authenticate authenticated authenticator authentication "
            "reauthenticate authorize sessions_started kick pick step route"
        )
        self.assertEqual(warnings_about(**dict.fromkeys(names.split(), method)), [])

    def test_plugin_that_has_the_hook(self):
        self.assertEqual(warnings_about(accept=method, acept=method), [])

    def test_attributes_that_are_not_methods(self):
        self.assertEqual(warnings_about(ACCEPT="text/html", Authenticate=dict), [])


class MisspeltRoomMethodTests(SynchronousTestCase):
    def warnings_about(self, *names):
        return list(check_room_method_names(type("Club", (Room,), dict.fromkeys(names, method))))

    def test_misspelt_guard_is_refused(self):
        for name, hook in (("admitt", "admit"), ("amdit", "admit"), ("veiw", "view")):
            error = self.assertRaises(ConfigError, self.warnings_about, name)
            self.assertIn(f"did you mean the hook {hook!r}?", str(error))

    def test_other_near_misses_get_a_warning(self):
        for name, hook in (("admit_a", "admit"), ("view2", "view"), ("v_new", "view")):
            (warning,) = self.warnings_about(name)
            self.assertIn(f"did you mean the hook {hook!r}?", warning)

    def test_ordinary_helpers(self):
        self.assertEqual(self.warnings_about("admin", "admits", "admitted", "views", "viewer", "review", "_view"), [])

    def test_room_that_has_the_method(self):
        self.assertEqual(self.warnings_about("admit", "admitt"), [])


class StartTests(InProcessCase):
    def test_each_slip_is_logged_once(self):
        with capturedLogs() as events:
            self.start(**SITE)
        self.assertEqual(slips_in(map(formatEvent, events)), SITE_SLIPS)

    def test_misspelt_guard_of_a_room_is_refused(self):
        self.assertIn("relay never calls 'admitt'", str(self.assertRaises(ConfigError, self.start, **OPEN_SITE)))


class CheckTests(CommandCase):
    def test_each_slip_has_one_note(self):
        report = json.loads(self.run_command("check", "--json", self.file(json.dumps(SITE))).stdout)
        self.assertEqual(slips_in(report["notes"]), SITE_SLIPS)

    def test_misspelt_guard_of_a_room_is_an_error(self):
        (error,), _ = examine(self.file(json.dumps(OPEN_SITE)), {})
        self.assertIn("relay never calls 'admitt'", error)
