"""Tests for ``auth.anonymous.any_realm``."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.auth import Anonymous, Permit
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.credentials import Credentials, token
from relay.test.support.fixtures.logins import JWT, identity_of, refusal_of
from relay.wire import kinds


class GuestRealmTests(SynchronousTestCase):
    def log_in(self, any_realm=None, **hello):
        guests = {} if any_realm is None else {"any_realm": any_realm}
        auth = {"jwt": [JWT], "allow_anonymous": True, "anonymous": {"permissions": {}, **guests}}
        config = msgspec.convert({"auth": auth, "listeners": [{"name": "test", "address": "127.0.0.1:0"}]}, Config)
        self.node = Credentials(self.mktemp(), Core(config))
        client = FakeClient(self.node.core)
        client.send(kinds.HELLO, "", hello, seq=0)
        return client

    def test_other_realm_is_refused(self):
        self.assertIn("auth.anonymous.any_realm", refusal_of(self.log_in(realm="acme")))

    def test_realm_of_the_listener_is_accepted(self):
        for realm in ("", "default"):
            self.assertEqual(identity_of(self.log_in(realm=realm)).realm, "default")

    def test_token_still_names_its_realm(self):
        self.assertEqual(identity_of(self.log_in(token=token("ann", realm="acme"))).realm, "acme")

    def test_reload_closes_a_guest_of_another_realm(self):
        guest = self.log_in(any_realm=True, realm="acme")
        self.assertIsNone(guest.peer.closed)
        self.node.reload(anonymous=Anonymous(permissions=Permit()))
        self.assertEqual(guest.peer.closed, kinds.REVOKED)
