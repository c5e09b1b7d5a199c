"""Tests for the claims and proxy results that restrict a Centrifuge client, and for the deadlines that it is told."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.test.support.fixtures.centrifuge import CentrifugeClient
from relay.test.support.fixtures.configured_core import ConfiguredCore
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.token import SECRET, sign
from relay.test.support.samples.centrifuge_codes import CLOSE_EXPIRED, CLOSE_INVALID_TOKEN, PERMISSION_DENIED
from relay.test.support.settings import ALL_PERMISSIONS
from relay.wire import kinds

TOKEN_EXPIRED = 109
JWT = {
    "jwt": [
        {
            "algorithms": ["HS256"],
            "secret": SECRET,
            "leeway_s": 0,
            "require_expiry": False,
            "permissions": ALL_PERMISSIONS,
        }
    ]
}
PROXY = {"url": "http://127.0.0.1:1/", "format": "centrifugo"}
FILTER = {"server_tags_filter": {"key": "team", "cmp": "eq", "val": "red"}}


def node_with(**settings):
    return ConfiguredCore(msgspec.convert(settings, Config))


class TokenTests(SynchronousTestCase):
    def setUp(self):
        self.node = node_with(auth=JWT)
        self.client = self.node.client(token=sign({"sub": "ann"}))

    def present(self, command, **claims):
        """Send a subscription token, and return the error code, or 0."""
        reply = self.client.ask(**{command: {"channel": "a", "token": sign({"sub": "ann", "channel": "a", **claims})}})
        return reply["error"]["code"] if "error" in reply else 0

    def test_token_works_only_on_the_connection_that_it_names(self):
        other = self.node.client(token=sign({"sub": "ann"}))
        for command in ("subscribe", "sub_refresh"):
            self.assertEqual(self.present(command, client=other.welcome["client"]), TOKEN_EXPIRED, command)
            self.assertEqual(self.present(command, client=self.client.welcome["client"]), 0, command)

    def test_client_claim_with_another_meaning_is_ignored(self):
        self.assertEqual(self.present("subscribe", client="web"), 0)
        for claim in ("web", "shop-1", 7, {"name": "web"}):
            self.assertEqual(self.present("sub_refresh", client=claim), 0, claim)

    def test_subscription_ends_at_expire_at(self):
        self.present("subscribe", expire_at=self.node.core.hub.unix_time() + 2)
        self.node.core.pass_time(2)
        (message,) = self.client.receive()
        self.assertIn("unsubscribe", message["push"])

    def test_subscription_token_with_a_filter_is_refused(self):
        for command in ("subscribe", "sub_refresh"):
            self.assertNotEqual(self.present(command, **FILTER), 0, command)
            self.assertEqual(self.present(command, server_tags_filter=None), 0, command)

    def test_other_protocols_cannot_use_a_token_with_a_filter(self):
        client = self.node.core.connect(token=sign({"sub": "ann"}))
        seq = client.send(kinds.SUBSCRIBE, "a", {"token": sign({"sub": "ann", "channel": "a", **FILTER})})
        self.assertIn(b"server_tags_filter", client.reply_to(seq).body)

    def test_connection_token_with_a_filter_is_refused(self):
        token = sign({"sub": "ann", "subs": {"a": FILTER}})
        for command, client in (("connect", CentrifugeClient(self.node)), ("refresh", self.client)):
            client.send({"id": 9, command: {"token": token}})
            self.assertEqual((client.receive(), client.closed), ([], CLOSE_INVALID_TOKEN), command)


class ProxyTests(SynchronousTestCase):
    def subscribe(self, **response):
        """Return the client's reply, after the subscribe proxy has sent ``response``."""
        self.node = node_with(auth=JWT, http_hooks=[{"event": "subscribe", "names": ["a"], **PROXY}])
        self.client = self.node.client(token=sign({"sub": "ann"}))
        self.client.send({"id": 9, "subscribe": {"channel": "a"}})
        self.node.respond(**response)
        (reply,) = self.client.receive()
        return reply

    def is_admitted(self, **result):
        node = node_with(auth={"http": [PROXY]})
        client = FakeClient(node.core)
        client.send(kinds.HELLO, "", {}, seq=0)
        node.respond(result={"user": "ann", **result})
        return bool(client.receive(kinds.WELCOME))

    def test_error_refuses_the_subscription(self):
        self.assertEqual(self.subscribe(error={"code": PERMISSION_DENIED})["error"]["code"], PERMISSION_DENIED)

    def test_subscription_ends_at_expire_at(self):
        self.assertIn("subscribe", self.subscribe(result={"expire_at": 10**9 + 2}))
        self.node.core.pass_time(2)
        (message,) = self.client.receive()
        self.assertIn("unsubscribe", message["push"])

    def test_subscribe_result_with_a_filter_is_refused(self):
        self.assertIn("error", self.subscribe(result=FILTER))

    def test_connect_result_that_has_expired_or_has_a_filter_is_refused(self):
        self.assertTrue(self.is_admitted(subs={"a": {}}))
        for result in ({"subs": {"a": FILTER}}, {"expired": True}, {"expire_at": 1}):
            self.assertFalse(self.is_admitted(**result), result)


class DeadlineTests(SynchronousTestCase):
    def connect(self, **claims):
        self.node = node_with(auth=JWT)
        self.client = self.node.client(token=sign({"sub": "ann", **claims}))
        self.session = self.node.core.hub.sessions[self.client.welcome["client"]]

    def test_client_is_told_of_an_operators_deadline(self):
        self.connect()
        self.node.core.sessions.tokens.expire(self.session, 10)
        self.assertEqual(self.client.receive(), [{"push": {"refresh": {"expires": True, "ttl": 5}}}])

    def test_immediate_expiry_only_closes_the_connection(self):
        self.connect()
        self.node.core.sessions.tokens.expire(self.session, 0)
        self.assertEqual((self.client.receive(), self.client.closed), ([], CLOSE_EXPIRED))

    def test_client_is_not_told_of_its_tokens_expiry_again(self):
        self.connect(exp=10**9 + 4)
        self.node.core.pass_time(4)
        self.assertEqual((self.client.receive(), self.client.closed), ([], CLOSE_EXPIRED))
