"""Tests who may drop a session's user."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import Permit
from relay.test.support.fixtures.credentials import Credentials, issuer, token
from relay.wire import kinds


class EmptyBindTests(SynchronousTestCase):
    def log_in(self, user="ann", **permissions):
        credentials = Credentials(self.mktemp())
        credentials.reload(jwt=issuer(permissions=permissions, guest_permissions=Permit()))
        self.core = credentials.core
        self.client = self.core.connect("", token=token(user))
        self.session = self.client.connection.session

    def bind(self, **body):
        """Return the name of the error, if any, and the session's user afterwards."""
        reply = self.client.reply_to(self.client.send(kinds.BIND, "", body))
        return reply.get(kinds.ERROR_NAME), self.session.user

    def test_needs_a_permission(self):
        self.log_in()
        self.assertEqual(self.bind(), ("denied", "ann"))

    def test_permission_for_the_own_user(self):
        self.log_in(bind=["{user}"])
        self.assertEqual(self.bind(), (None, ""))

    def test_detour_through_another_user(self):
        self.log_in(bind=["bob"])
        self.assertEqual(self.bind(user="bob"), (None, "bob"))
        self.assertEqual(self.bind(), ("denied", "bob"))

    def test_permission_lasts_under_another_name(self):
        self.log_in(bind=["bob", "{user}"])
        self.assertEqual(self.bind(user="bob"), (None, "bob"))
        self.assertEqual(self.bind(), (None, ""))

    def test_guest_has_nothing_to_drop(self):
        self.log_in("")
        self.assertEqual(self.bind(), (None, ""))

    def test_guest_whom_a_plugin_has_logged_in(self):
        self.log_in("")
        self.core.node.bind(self.session, "ann")
        self.assertEqual(self.bind(), ("denied", "ann"))

    def test_plugin_needs_no_permission(self):
        self.log_in()
        self.core.node.bind(self.session, "")
        self.assertEqual(self.session.user, "")

    def test_permission_does_not_lift_a_deny(self):
        self.log_in(bind=["{user}"], publish=["**"], deny={"publish": ["votes.{user}"]})
        self.assertEqual(self.bind(), ("denied", "ann"))
