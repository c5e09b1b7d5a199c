"""Tests the logins of a whole node, and what it tells those whom it refuses."""

from pathlib import Path

import jwt
from zope.interface import implementer

from relay.core.authorization import require
from relay.errors import Denied, Unauthenticated
from relay.interfaces import IRelayPlugin
from relay.node.auth import AuthService
from relay.test.support.fixtures.core import FakePeer
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.token import SECRET
from relay.testing.settings import for_test
from relay.wire.handshake import Hello

ISSUER = {"algorithms": ["HS256"], "secret": SECRET}
YEAR_2100 = 4_102_444_800


@implementer(IRelayPlugin)
class Directory:
    name = "directory"

    def authenticate(self, hello, peer):
        return None


class DefaultLoginTests(InProcessCase):
    def log_in(self, **claims):
        token = jwt.encode(claims, jwt.Key.load(self.service.config.auth.jwt[0].secret, "HS256")) if claims else ""
        return self.service.parts[AuthService].identify(Hello(token=token), FakePeer())

    def test_credential_without_permissions_is_told_the_remedy(self):
        self.start(auth={"jwt": [ISSUER]})
        permissions = self.log_in(sub="ann", exp=YEAR_2100).permissions
        error = self.assertRaises(Denied, require, permissions, "publish", "channel", "news")
        self.assertIn("List it under `publish` in the `permissions`", str(error))

    def test_token_must_expire(self):
        self.start(auth={"jwt": [ISSUER]})
        self.assertRaises(Unauthenticated, self.log_in, sub="ann")

    def test_push_allows_no_queue(self):
        self.start(auth={"jwt": [ISSUER]})
        identity = self.log_in(sub="ann", exp=YEAR_2100, permissions={"push": ["**"]})
        self.assertFalse(identity.permissions.allows("enqueue", "mails"))

    def test_issuer_of_a_test_allows_queues(self):
        settings = for_test({}, {}, Path("data"), (0, 0), "key")
        self.start(auth=settings["auth"])
        self.assertTrue(self.log_in(sub="ann", exp=YEAR_2100).permissions.allows("enqueue", "mails"))

    def test_plugin_keeps_guests_out(self):
        self.start(Directory(), auth={}, listeners=[{"address": "tcp:0:interface=127.0.0.1"}])
        self.assertRaises(Unauthenticated, self.log_in)

    def test_guests_of_a_test_keep_their_default_in_a_project_without_logins(self):
        settings = for_test({"auth": {"allow_anonymous": True}}, {}, Path("data"), (0, 0), "key")
        self.start(auth=settings["auth"])
        self.assertTrue(self.log_in().permissions.allows("publish", "news"))

    def test_client_in_the_node_may_enqueue(self):
        self.start()
        self.assertEqual(self.wait(self.connect().enqueue("mails", 1)).offset, 1)
