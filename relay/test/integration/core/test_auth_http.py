"""Tests for HTTP call-out authentication and for fetching an issuer's keys, including against a real server."""

from __future__ import annotations

import json
from typing import Any

from twisted.internet import reactor as global_reactor
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase, TestCase
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Site
from zope.interface.verify import verifyObject

from relay.config.auth import Auth, CallOut, Jwt, Permit
from relay.config.types import SecretRef
from relay.core.auth.callout import CallOutAuthenticator
from relay.core.auth.chain import AuthenticatorChain
from relay.core.http_hooks import endpoint
from relay.errors import AuthUnavailable, ConfigError, Unauthenticated
from relay.interfaces import IAuthenticator
from relay.test.support.fakes_app import FakeAgent, FakePeer, ThreadlessReactor
from relay.test.support.fixtures.token import jwk, key_set, sign
from relay.test.support.polling import until_twisted
from relay.util.http_agent import PersistentAgent
from relay.util.http_fetch import FetchFailed, FetchResponse, fetch
from relay.wire._http_hooks import REASON_CHARACTERS_MAX
from relay.wire.handshake import Hello, Resume

URL = "http://127.0.0.1:1/auth"
NOW = 1_700_000_000.0


class CallOutTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.agent = FakeAgent()
        self.peer = FakePeer(address="192.0.2.7", transport="tls", certificate="device-7", local=False)

    def authenticator(self, **config: Any) -> CallOutAuthenticator:
        settings = CallOut(**{"url": URL, **config})
        return CallOutAuthenticator(settings, agent=self.agent, clock=self.clock, unix_time=lambda: NOW)

    def authenticate(self, hello: Hello, **config: Any) -> Deferred[Any]:
        login: Any = self.authenticator(**config).authenticate(hello, self.peer)
        return Deferred.fromCoroutine(login)

    def test_request_has_hello_but_no_resume_secret(self):
        hello = Hello(
            user="ann",
            token="t",
            password="p",
            device="phone",
            realm="r",
            client="c/1",
            info={"a": [1]},
            resume=Resume("s-1", "resume secret"),
        )
        self.authenticate(hello, secret="bearer secret")
        method, url, headers, body = self.agent.seen[0]
        self.assertEqual((method, url), (b"POST", URL.encode()))
        self.assertEqual(headers.getRawHeaders("Authorization"), ["Bearer bearer secret"])
        self.assertEqual(headers.getRawHeaders("Content-Type"), ["application/json"])
        self.assertEqual(
            json.loads(body),
            {
                "version": "1.0",
                "realm": "r",
                "user": "ann",
                "device": "phone",
                "token": "t",
                "password": "p",
                "client": "c/1",
                "info": {"a": [1]},
                "address": "192.0.2.7",
                "transport": "tls",
                "dialect": "relay",
                "listener": "stream",
                "certificate": "device-7",
            },
        )

    def test_client_cannot_replace_the_credentials_in_the_url(self):
        self.patch(endpoint, "forwarded_headers_of", lambda peer: ((b"authorization", b"Bearer of the client"),))
        self.authenticate(Hello(token="t"), url="http://ann:word@127.0.0.1:1/", headers=("Authorization",))
        _, _, headers, _ = self.agent.seen[0]
        self.assertEqual(headers.getRawHeaders("Authorization"), ["Basic YW5uOndvcmQ="])

    def test_identity_is_taken_from_response(self):
        waiting = self.authenticate(Hello(token="t"))
        answer = {
            "user": 42,
            "realm": "tenant",
            "device": "d",
            "permissions": {"call": ["{user}.*"]},
            "subscriptions": ["n"],
            "expires_in_s": 60,
            "token_id": "t-1",
            "more": "is ignored",
        }
        self.agent.answer(200, json.dumps(answer).encode())
        identity = self.successResultOf(waiting)
        self.assertEqual(identity.user, "42")
        self.assertEqual(identity.realm, "tenant")
        self.assertEqual(identity.device, "d")
        self.assertEqual(identity.expires_at, NOW + 60)
        self.assertEqual(identity.token_id, "t-1")
        self.assertEqual(identity.method, "http")
        self.assertEqual(identity.subscriptions, ("n",))
        self.assertTrue(identity.permissions.allows("call", "42.x"))
        self.assertFalse(identity.permissions.allows("publish", "x"))

    def test_response_with_only_user_gets_defaults(self):
        """The defaults are the configured permissions, the listener's realm and no expiry."""
        for user in ("ann", ""):
            waiting = self.authenticate(Hello(), permissions=Permit(publish=("a",)))
            self.agent.answer(200, json.dumps({"user": user}).encode())
            identity = self.successResultOf(waiting)
            self.assertEqual(identity.user, user)
            self.assertEqual(identity.realm, "")
            self.assertEqual(identity.expires_at, None)
            self.assertTrue(identity.permissions.allows("publish", "a"))

    def test_refusal_text_is_sanitized(self):
        for code, body, text in [
            (401, b"wrong password", "wrong password"),
            (403, b'{"message": "account closed"}', "account closed"),
            (401, b"a\r\nb\x1b[31m\xff" + b"x" * 1000, "ab[31m\ufffd" + "x" * (REASON_CHARACTERS_MAX - 7)),
            (403, b"", "unauthenticated"),
            (403, b"[" * 10_000, "[" * REASON_CHARACTERS_MAX),
        ]:
            waiting = self.authenticate(Hello())
            self.agent.answer(code, body)
            self.assertEqual(str(self.failureResultOf(waiting, Unauthenticated).value), text)

    def test_bad_response_leaves_login_undecided(self):
        answers: list[Any] = [
            lambda: self.agent.answer(500, b"{}"),
            lambda: self.agent.answer(204, b""),
            lambda: self.agent.answer(302, b""),
            lambda: self.agent.answer(200, b""),
            lambda: self.agent.answer(200, b"[]"),
            lambda: self.agent.answer(200, b"{}"),
            lambda: self.agent.answer(200, b"\xff"),
            lambda: self.agent.answer(200, b"[" * 60_000),
            lambda: self.agent.answer(200, b'{"user": "a\\u0000"}'),
            lambda: self.agent.answer(200, b'{"user": null}'),
            lambda: self.agent.answer(200, b'{"user": "ann", "expires_in_s": 0}'),
            lambda: self.agent.answer(200, b'{"user": "ann", "permissions": {"publsh": ["a"]}}'),
            lambda: self.agent.answer(200, b'{"user": "ann", "permissions": {"publish": ["**.a"]}}'),
            lambda: self.agent.answer(200, b'{"user": "ann", "subscriptions": [""]}'),
            lambda: self.agent.fail(OSError("refused")),
            lambda: self.clock.advance(5),
        ]
        for answer in answers:
            waiting = self.authenticate(Hello())
            answer()
            self.assertTrue(self.failureResultOf(waiting, AuthUnavailable).value.temporary)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_oversized_response_is_cut_off(self):
        waiting = self.authenticate(Hello(), response_bytes_max=100)
        response = self.agent.answer(200, b"x" * 60, b"x" * 41, ends=False)
        self.failureResultOf(waiting, AuthUnavailable)
        self.clock.advance(0)
        self.assertTrue(response.body.aborted)
        waiting = self.authenticate(Hello(), response_bytes_max=100)
        response = self.agent.answer(200, b'{"user": "ann"}'.ljust(100))
        self.assertEqual(self.successResultOf(waiting).user, "ann")

    def test_timeout_covers_response_body(self):
        waiting = self.authenticate(Hello(), timeout_s=2)
        response = self.agent.answer(200, b"{", ends=False)
        self.clock.advance(1.9)
        self.assertNoResult(waiting)
        self.clock.advance(0.1)
        self.failureResultOf(waiting, AuthUnavailable)
        self.assertTrue(response.body.aborted)

    def test_pending_is_bounded(self):
        authenticator = self.authenticator(pending_max=2)
        waiting = []
        for _ in range(2):
            login: Any = authenticator.authenticate(Hello(), self.peer)
            waiting.append(Deferred.fromCoroutine(login))
        self.assertRaises(AuthUnavailable, authenticator.authenticate, Hello(), self.peer)
        waiting[0].cancel()
        self.failureResultOf(waiting[0], CancelledError)
        self.assertEqual((self.agent.cancelled, authenticator.pending), (1, 1))
        login = authenticator.authenticate(Hello(), self.peer)
        login.close()

    def test_invalid_settings_abort_startup(self):
        verifyObject(IAuthenticator, self.authenticator())
        wrong: list[dict[str, Any]] = [
            {"url": "ftp://x/"},
            {"url": "http://é/"},
            {"secret": SecretRef(env="X")},
            {"permissions": Permit(publish=("**.a",))},
        ]
        for config in wrong:
            self.assertRaises(ConfigError, self.authenticator, **config)


class Issuer(Resource):
    """A server whose behaviour depends on the path. It records the paths in ``requested``."""

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.requested: list[str] = []
        self.hanging: list[Any] = []
        self.closing = False
        self.closed = 0
        self._used_channels: set[Any] = set()

    def render(self, request: Any) -> Any:
        path = request.path.decode()
        if self.closing and request.channel in self._used_channels:
            self.closed += 1
            request.channel.transport.abortConnection()
            return NOT_DONE_YET
        self._used_channels.add(request.channel)
        self.requested.append(path)
        if path == "/keys":
            return key_set(jwk("ES256", "k"))
        if path == "/auth":
            hello = json.loads(request.content.read())
            if hello["password"] != "right":
                request.setResponseCode(403)
                return b"not with that password"
            return json.dumps({"user": hello["user"], "permissions": {"publish": ["a"]}}).encode()
        if path == "/redirect":
            request.setResponseCode(302)
            request.setHeader("Location", "/keys")
            return b""
        self.hanging.append(request.notifyFinish())
        if path == "/refusal":
            request.setResponseCode(403)
        if path in ("/endless", "/refusal"):
            request.write(b"x" * 100_000)
        return NOT_DONE_YET


class RealServerTests(TestCase):
    def setUp(self):
        reactor: Any = global_reactor
        self.reactor = reactor
        self.issuer = Issuer()
        site = Site(self.issuer)
        self.port = reactor.listenTCP(0, site, interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)
        self.agent = PersistentAgent(reactor)
        self.addCleanup(self.agent.pool.closeCachedConnections)

    def url(self, path: str) -> str:
        return f"http://127.0.0.1:{self.port.getHost().port}{path}"

    def authentication(self, **config: Any) -> AuthenticatorChain:
        threads: Any = ThreadlessReactor()
        chain = AuthenticatorChain(Auth(**config), self.reactor, self.agent, threads, (), lambda: NOW)
        self.addCleanup(chain.stop)
        return chain

    async def test_keys_are_fetched_once(self) -> None:
        authentication = self.authentication(
            jwt=(Jwt(algorithms=("ES256",), jwks_url=self.url("/keys"), require_expiry=False),)
        )
        login: Any = authentication.identify(Hello(token=sign({"sub": "ann"}, "ES256", kid="k")), FakePeer())
        identity = await login
        self.assertEqual((identity.user, identity.realm), ("ann", "default"))
        again: Any = authentication.identify(Hello(token=sign({"sub": "bob"}, "ES256", kid="k")), FakePeer())
        self.assertEqual(again.user, "bob")
        self.assertEqual(self.issuer.requested, ["/keys"])

    async def test_url_decides_login(self) -> None:
        authentication = self.authentication(http=(CallOut(url=self.url("/auth")),))
        login: Any = authentication.identify(Hello(user="ann", password="right"), FakePeer())
        identity = await login
        self.assertEqual(identity.user, "ann")
        self.assertTrue(identity.permissions.allows("publish", "a"))
        self.assertFalse(identity.permissions.allows("publish", "b"))
        login = authentication.identify(Hello(user="ann", password="wrong"), FakePeer())
        error = await self.assertFailure(Deferred.fromCoroutine(login), Unauthenticated)
        self.assertEqual(str(error), "not with that password")

    async def test_request_is_retried_on_new_connection(self) -> None:
        """The server closes each pooled connection when the next request arrives on it."""
        authentication = self.authentication(http=(CallOut(url=self.url("/auth")),))

        async def log_in() -> str:
            login: Any = authentication.identify(Hello(user="ann", password="right"), FakePeer())
            return str((await login).user)

        both = [Deferred.fromCoroutine(log_in()) for _ in range(2)]
        self.assertEqual([await login for login in both], ["ann", "ann"])
        self.issuer.closing = True
        self.assertEqual([await log_in() for _ in range(3)], ["ann"] * 3)
        self.assertEqual(self.issuer.closed, 2)

    async def test_unreachable_url_leaves_login_undecided(self) -> None:
        url = self.url("/auth")
        await self.port.stopListening()
        login: Any = self.authentication(http=(CallOut(url=url),)).identify(Hello(), FakePeer())
        await self.assertFailure(Deferred.fromCoroutine(login), AuthUnavailable)

    async def fetch_path(self, path: str, clock: Clock | None = None) -> FetchResponse:
        return await fetch(
            self.agent,
            clock or self.reactor,
            b"GET",
            self.url(path),
            headers={},
            body=None,
            timeout_s=60,
            bytes_max=10_000,
        )

    async def test_redirects_are_not_followed(self) -> None:
        self.assertEqual((await self.fetch_path("/redirect")).status, 302)
        self.assertEqual(self.issuer.requested, ["/redirect"])

    async def test_endless_response_closes_connection(self) -> None:
        answer = await self.fetch_path("/endless")
        self.assertEqual((answer.status, answer.problem), (200, "the answer has more than 10000 bytes"))
        self.assertLessEqual(len(answer.body), 10_000)
        await self.wait_for_disconnect(0)

    async def test_refusal_counts_despite_endless_body(self) -> None:
        login: Any = self.authentication(http=(CallOut(url=self.url("/refusal")),)).identify(Hello(), FakePeer())
        error = await self.assertFailure(Deferred.fromCoroutine(login), Unauthenticated)
        self.assertEqual(str(error), "x" * REASON_CHARACTERS_MAX)
        await self.wait_for_disconnect(0)

    async def test_timeout_closes_connection(self) -> None:
        clock = Clock()
        waiting = Deferred.fromCoroutine(self.fetch_path("/hang", clock))
        await until_twisted(self.reactor, lambda: self.issuer.hanging)
        clock.advance(60)
        await self.assertFailure(waiting, FetchFailed)
        await self.wait_for_disconnect(0)

    async def wait_for_disconnect(self, number: int) -> None:
        await self.assertFailure(self.issuer.hanging[number], Exception)
