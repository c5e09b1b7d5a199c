"""Tests for HTTP API access control (keys, roles and local clients) and its logging."""

from __future__ import annotations

import time

import attrs
from jwt import Key, encode
from twisted.logger import capturedLogs

from relay.admin.auth import WRONG_KEY_DELAY_S, WRONG_KEYS_MAX, ApiKeyAuthenticator
from relay.admin.dispatcher import Caller
from relay.admin.rest.api import RestApi
from relay.config.api import Api as ApiConfig
from relay.config.api import ApiCertificate
from relay.config.auth import EVERYTHING, Jwt
from relay.core.auth.jwt import JwtAuthenticator, jwt_authenticator
from relay.core.auth.jwt_keys import KeysUnavailable
from relay.core.identity import Identity
from relay.http.message import HttpPeer
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import LOCAL_CLIENT, REMOTE_CLIENT, ApiCase, key
from relay.wire import kinds
from relay.wire.handshake import Hello


class WhoTests(ApiCase):
    def test_only_local_programs_need_no_key(self):
        self.json("publish/a", b"x")
        self.json("publish/a", b"x", Origin="http://localhost")
        for headers in ({"Origin": "https://evil.example"}, {"Host": "evil.example"}, {"X-Forwarded-For": "192.0.2.7"}):
            self.assertIn("API key", self.problem(401, "publish/a", b"x", **headers)["detail"])
        self.use(ApiConfig(this_machine="publish"), REMOTE_CLIENT)
        self.problem(401, "publish/a", b"x")
        self.use(ApiConfig())
        self.assertIn("api.this_machine", self.problem(401, "publish/a", b"x")["detail"])

    def test_default_node_lets_local_programs_only_publish(self):
        keys = ApiKeyAuthenticator(ApiConfig(), self.core.hub.wheel, unconfigured=True)
        self.talk = self.connection_class(
            *RestApi(self.dispatcher, keys, 1000).routes(), client=LOCAL_CLIENT, wheel=self.core.hub.wheel
        )
        self.json("publish/a", b"x")
        self.problem(403, "session.list", method="GET")

    def test_token_gets_a_temporary_error_while_its_keys_are_unavailable(self):
        def identify(token, realm):
            raise KeysUnavailable("the key set cannot be fetched")

        keys = ApiKeyAuthenticator(ApiConfig(), self.core.hub.wheel, identify=identify)
        self.talk = self.connection_class(
            *RestApi(self.dispatcher, keys, 1000).routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel
        )
        self.problem(503, "publish/a", b"x", Authorization="Bearer a.b.c")

    def test_key_is_limited_by_role_realm_and_names(self):
        keys = (key("p", names=("room.*",)), key("r", role="read"), key("t", realm="tenant"))
        self.use(ApiConfig(keys=keys), REMOTE_CLIENT)
        self.json("publish/room.1", b"x", Authorization="Bearer p")
        self.json("publish/room.1", b"x", Authorization="bearer  p")
        self.assertEqual(self.problem(403, "publish/a", b"x", Authorization="Bearer p")["code"], 21)
        self.problem(403, "push", b'{"name":"a","everybody":true}', Authorization="Bearer p")
        self.assertIn("publish", self.problem(403, "publish/room.1", b"x", Authorization="Bearer r")["detail"])
        self.problem(403, "session.list", method="GET", Authorization="Bearer p")

        guest = self.core.connect("ann")
        guest.send(kinds.SUBSCRIBE, "room.1")
        self.assertEqual(self.json("publish/room.1", b"x", Authorization="Bearer t"), {"realm": "tenant", "reached": 0})

    def test_wrong_keys_are_throttled(self):
        """Responses to wrong keys are delayed and limited in number. A valid key is not affected."""
        self.use(ApiConfig(keys=(key("good"),), this_machine="publish"))
        for value in ("Bearer bad", "Basic good", "good"):
            self.send("publish/a", b"x", Authorization=value)
            self.core.pass_time(WRONG_KEY_DELAY_S / 2)
            self.assertEqual(self.talk.transport.value(), b"")
            self.core.pass_time(WRONG_KEY_DELAY_S)
            answer = self.answer()
            self.assertEqual((answer.status, answer.headers[b"www-authenticate"]), (401, b'Bearer realm="relay"'))

        conversations = [
            self.connection_class(*self.api.routes(), client=REMOTE_CLIENT, wheel=self.talk.wheel)
            for _ in range(WRONG_KEYS_MAX)
        ]
        request = b"POST /api/v1/publish/a HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer bad\r\n\r\n"
        for conversation in conversations:
            conversation.transport.feed(request)
        self.assertEqual(self.ask("publish/a", b"x", Authorization="Bearer bad").status, 429)
        self.json("publish/a", b"x", Authorization="Bearer good")

        for conversation in conversations:
            conversation.transport.lose()
        self.send("publish/a", b"x", Authorization="Bearer bad")
        self.assertEqual(self.talk.transport.value(), b"")

    def test_login_issues_expiring_key(self):
        self.use(ApiConfig(keys=(key("k", role="read", realm="tenant"),), login_s=60.0, logins_max=2), REMOTE_CLIENT)
        response = self.json("login", Authorization="Bearer k")
        self.assertEqual((response["who"], response["may"]), ("key k", ["read"]))
        login = f"Bearer {response['key']}"
        self.json("channel.list", method="GET", Authorization=login)
        self.problem(403, "publish/a", b"x", Authorization=login)

        self.api.keys.configure(ApiConfig(keys=(key("k", role="read", realm="tenant"),), logins_max=2))
        self.json("channel.list", method="GET", Authorization=login)

        once = f"Bearer {self.api.keys.issue_key(Caller(name='link'), once=True)}"
        response = self.json("login", Authorization=once)
        self.assertEqual(response["may"], ["admin", "operate", "publish", "read"])

        self.core.pass_time(61)
        self.talk = self.connection_class(*self.api.routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel)
        for value in (once, login):
            self.send("login", Authorization=value)
            self.core.pass_time(2 * WRONG_KEY_DELAY_S)
            self.assertEqual(self.answer().status, 401, value)

    def test_login_ends_with_its_key(self):
        """A login follows changes to its key's role, and cannot be renewed."""
        self.use(ApiConfig(keys=(key("k", role="admin"),), this_machine="read"), LOCAL_CLIENT)
        login = f"Bearer {self.json('login', Authorization='Bearer k')['key']}"
        local_login = f"Bearer {self.json('login')['key']}"
        self.assertEqual(f"Bearer {self.json('login', Authorization=login)['key']}", login)

        self.api.keys.configure(ApiConfig(keys=(key("k", role="publish"),), this_machine="read"))
        self.json("publish/a", b"x", Authorization=login)
        self.problem(403, "channel.list", method="GET", Authorization=login)
        self.json("channel.list", method="GET", Authorization=local_login)

        self.api.keys.configure(ApiConfig(keys=(key("other"),)))
        for value in (login, local_login):
            self.send("login", Authorization=value)
            self.core.pass_time(2 * WRONG_KEY_DELAY_S)
            self.assertEqual(self.answer().status, 401)

    def test_oldest_login_ends_at_limit(self):
        self.use(ApiConfig(logins_max=2), REMOTE_CLIENT)
        first, second, third = (f"Bearer {self.api.keys.issue_key(Caller(name='x'))}" for _ in range(3))
        self.json("channel.list", method="GET", Authorization=second)
        self.json("channel.list", method="GET", Authorization=third)
        self.send("channel.list", method="GET", Authorization=first)
        self.core.pass_time(2 * WRONG_KEY_DELAY_S)
        self.assertEqual(self.answer().status, 401)

    def test_tickets_do_not_evict_logins(self):
        self.use(ApiConfig(logins_max=2), REMOTE_CLIENT)
        login = self.api.keys.issue_key(Caller(name="operator"))
        ticket = self.api.keys.issue_key(Caller(name="ann"), once=True)
        for _ in range(5):
            self.api.keys.issue_key(Caller(name="bob"), once=True)
        self.json("channel.list", method="GET", Authorization=f"Bearer {login}")
        self.json(f"channel.list?ticket={ticket}", method="GET")

    def test_keys_can_change_at_run_time(self):
        keys = ApiKeyAuthenticator(ApiConfig(keys=(key("old"),)), self.core.hub.wheel)
        self.talk = self.connection_class(
            *RestApi(self.dispatcher, keys, 1000).routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel
        )
        self.json("publish/a", b"x", Authorization="Bearer old")

        keys.configure(ApiConfig(keys=(key("new"),)))
        self.json("publish/a", b"x", Authorization="Bearer new")
        self.send("publish/a", b"x", Authorization="Bearer old")
        self.core.pass_time(2 * WRONG_KEY_DELAY_S)
        self.assertEqual(self.answer().status, 401)

    def test_audit_log_is_throttled_and_omits_bodies(self):
        with capturedLogs() as logs:
            for _ in range(5):
                self.json("publish/room.1", b"a secret")
            self.problem(403, "publish/$x", b"a secret")
            self.core.pass_time(2)
            self.json("publish/room.1", b"a secret")

        lines = [event["log_format"].format(**event) for event in logs if "who" in event]
        self.assertEqual(len(lines), 3, lines)
        self.assertIn('a program from 127.0.0.1: publish {"', lines[0])
        self.assertIn("room.1", lines[0])
        self.assertIn("denied", lines[1])
        self.assertIn("4 more like it", lines[2])
        self.assertNotIn("secret", "".join(lines))

    def test_ticket_in_url_works_once(self):
        """Tickets are for clients that cannot send headers. No other credential is accepted in a URL."""
        self.use(ApiConfig(keys=(key("k", role="read"),)), REMOTE_CLIENT)
        response = self.json("ticket", Authorization="Bearer k")
        self.json(f"channel.list?limit=5&ticket={response['ticket']}", method="GET")

        late = self.json("ticket", Authorization="Bearer k")["ticket"]
        login = self.json("login", Authorization="Bearer k")["key"]
        self.core.pass_time(response["expires_in_s"] + 1)
        self.talk = self.connection_class(*self.api.routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel)
        for value in (response["ticket"], late, login):
            self.send(f"channel.list?ticket={value}", method="GET")
            self.core.pass_time(2 * WRONG_KEY_DELAY_S)
            answer = self.answer()
            self.assertEqual(answer.status, 401)
            self.assertIn(b"ticket", answer.body)

    def test_client_token_opens_api_if_issuer_allows(self):
        self.use(ApiConfig(), REMOTE_CLIENT)
        config = Jwt(
            algorithms=("HS256",), secret="s" * 32, role_claim="relay", require_expiry=False, permissions=EVERYTHING
        )
        authenticator = jwt_authenticator(config, agent=None, clock=self.core.clock, unix_time=time.time)
        self.use_keys(
            ApiKeyAuthenticator(
                ApiConfig(), self.core.hub.wheel, identify=lambda token, realm: identify(authenticator, token)
            )
        )

        claims = {"sub": "ann", "permissions": {"publish": ["room.*"]}}
        for role, status in (("read", 403), ("king", 403), (5, 403), ("publish", 200)):
            token = encode(claims | {"relay": role}, Key.load("s" * 32, "HS256"))
            self.assertEqual(self.ask("publish/room.1", b"x", Authorization=f"Bearer {token}").status, status, role)
        self.problem(403, "publish/other", b"x", Authorization=f"Bearer {token}")

        self.send("publish/room.1", b"x", Authorization=f"Bearer {token[:-3]}abc")
        self.core.pass_time(2 * WRONG_KEY_DELAY_S)
        self.assertEqual(self.answer().status, 401)

    def test_client_certificate_authenticates_except_cross_site(self):
        config = ApiConfig(certificates=(ApiCertificate(name="ops", role="publish"),))
        self.use(config, HttpPeer(host="192.0.2.7", secure=True, certificate="ops"))
        self.json("publish/a", b"x")
        self.json("publish/a", b"x", Origin="https://localhost")
        self.problem(401, "publish/a", b"x", Origin="https://evil.example")
        self.problem(401, "publish/a", b"x", Sec_Fetch_Site="cross-site")
        self.use(config, HttpPeer(host="192.0.2.7", secure=True, certificate="other"))
        self.problem(401, "publish/a", b"x")

    def use_keys(self, keys: ApiKeyAuthenticator) -> None:
        self.talk = self.connection_class(
            *RestApi(self.dispatcher, keys, 1000).routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel
        )


def identify(authenticator: JwtAuthenticator, token: str) -> Identity:
    identity = authenticator.identify(Hello(token=token))
    assert isinstance(identity, Identity)
    return attrs.evolve(identity, realm="default")


class WhoTestsOverResource(OverResource, WhoTests):
    pass
