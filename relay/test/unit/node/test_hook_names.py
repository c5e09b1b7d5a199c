"""Tests the warning about misspelt hooks."""

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Handlers
from relay.node.plugins import load_plugins


def method(self):
    pass


def warnings_about(**attributes):
    plugin = type("Plugin", (), {"name": "shop", **attributes})()
    with capturedLogs() as events:
        load_plugins(Handlers(discover=False), [plugin])
    return [formatEvent(event) for event in events]


class MisspeltHookTests(SynchronousTestCase):
    def test_slips(self):
        for name, hook in (
            ("acept", "accept"),
            ("accpet", "accept"),
            ("autthenticate", "authenticate"),
            ("authentikate", "authenticate"),
            ("befor_publish", "before_publish"),
            ("beforePublish", "before_publish"),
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
