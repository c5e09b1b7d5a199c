"""Tests for the warning about authenticators that ``auth.order`` leaves out."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.auth import Auth, CallOut
from relay.node.checks.warnings import notes

WARNING = ("auth.http 'site' is not used for logins; add http to auth.order", True)


def notes_for(*order):
    webhook = CallOut(name="site", url="http://127.0.0.1/login")
    return list(notes(Config(auth=Auth(order=order, http=(webhook,)))))


class AuthOrderTests(SynchronousTestCase):
    def test_omitted_webhook_causes_a_warning(self):
        self.assertIn(WARNING, notes_for("jwt"))

    def test_webhook_may_be_listed_by_kind_or_by_name(self):
        self.assertNotIn(WARNING, notes_for("http"))
        self.assertNotIn(WARNING, notes_for("site"))
