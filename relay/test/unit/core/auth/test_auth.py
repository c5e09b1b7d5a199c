"""Tests for authentication: authenticator order, anonymous sessions, static users, realms and refresh."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay.config.auth import Anonymous, Auth, CallOut, Jwt, Permit, StaticUser
from relay.config.types import SecretRef
from relay.core.auth.anonymous import AnonymousAuthenticator
from relay.core.auth.chain import AuthenticatorChain
from relay.core.auth.grant import Declined, check_user
from relay.core.auth.passwords import GeneratedHash, PasswordHash, generate_password, hash_password
from relay.core.auth.static import StaticAuthenticator
from relay.core.identity import Identity
from relay.errors import AuthUnavailable, BadName, ConfigError, Denied, Expired, Unauthenticated
from relay.interfaces import IAuthenticator, INode, IPeer
from relay.test.support import fakes_app
from relay.test.support.fakes_app import FakeNode, FakePeer, ThreadlessReactor
from relay.wire.handshake import Hello, Login, WampHello

SECRET_HASH = hash_password("secret", bytes(16), 16, 1, 1).line()
OTHER_HASH = hash_password("other", bytes(range(16)), 32, 1, 1).line()
REMOTE_PEER = FakePeer(address="192.0.2.7", local=False)


@implementer(IAuthenticator)
class ScriptedAuthenticator:
    """An authenticator that returns or raises ``result``."""

    def __init__(self, name: str, result: Any) -> None:
        self.name = name
        self.result = result
        self.asked: list[Hello] = []

    def authenticate(self, hello: Hello, peer: IPeer) -> Any:
        self.asked.append(hello)
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


class DeferredAuthenticator(ScriptedAuthenticator):
    """An authenticator that answers when the test fires one of ``gates``."""

    def __init__(self, name: str, result: Any) -> None:
        super().__init__(name, result)
        self.gates: list[Deferred[Any]] = []
        self.cancelled: list[Any] = []

    def authenticate(self, hello: Hello, peer: IPeer) -> Any:
        self.gates.append(Deferred(self.cancelled.append))
        return self.gates[-1]


async def later(gate: Deferred[Any]) -> Identity | None:
    identity: Identity | None = await gate
    return identity


class AuthTestCase(SynchronousTestCase):
    def setUp(self):
        self.reactor = ThreadlessReactor()
        self.peer = FakePeer()

    def authentication(self, config: Auth | None = None, *plugins: Any) -> AuthenticatorChain:
        reactor: Any = self.reactor
        return AuthenticatorChain(config or Auth(), reactor, None, reactor, plugins, self.reactor.seconds)


class AnonymousTests(AuthTestCase):
    def test_local_peer_is_trusted_by_default(self):
        identity = self.authentication().identify(Hello(user="ann"), self.peer)
        assert isinstance(identity, Identity)
        self.assertEqual((identity.user, identity.realm, identity.method), ("ann", "default", "anonymous"))
        self.assertTrue(identity.permissions.allows("publish", "room.1"))
        self.assertFalse(identity.permissions.allows_user("bind", "bob"))

    def test_hello_without_name_gives_unbound_session(self):
        identity = self.authentication().identify(Hello(), self.peer)
        assert isinstance(identity, Identity)
        self.assertEqual(identity.user, "")

    def test_other_authenticators_disable_anonymous_by_default(self):
        token = Jwt(name="shop", algorithms=("HS256",), secret="s" * 32)
        for more, expected in (
            ({}, ("shop",)),
            ({"order": ("shop", "anonymous")}, ("shop", "anonymous")),
            ({"allow_anonymous": True}, ("shop", "anonymous")),
            ({"anonymous": Anonymous(enabled=False), "allow_anonymous": True}, ("shop",)),
        ):
            self.assertEqual(self.authentication(Auth(jwt=(token,), **more)).methods, expected)

        users = (StaticUser(name="ann", password_scrypt=SECRET_HASH),)
        authentication = self.authentication(Auth(static=users))
        self.assertRaises(Unauthenticated, authentication.identify, Hello(user="bob"), self.peer)

        reactor: Any = self.reactor
        shared_chain = AuthenticatorChain(Auth(), reactor, None, reactor, (), self.reactor.seconds, sole_source=False)
        self.assertEqual(shared_chain.methods, ())

    def test_remote_peer_needs_credentials_by_default(self):
        error = self.assertRaises(Unauthenticated, self.authentication().identify, Hello(user="ann"), REMOTE_PEER)
        self.assertIn("loopback", str(error))
        identity = self.authentication(Auth(allow_anonymous=True)).identify(Hello(user="ann"), REMOTE_PEER)
        self.assertIsInstance(identity, Identity)

    def test_unverifiable_credential_is_not_anonymous(self):
        for hello in (Hello(token="x"), Hello(user="ann", password="x")):
            self.assertRaises(Unauthenticated, self.authentication().identify, hello, self.peer)

    def test_hello_without_credentials_is_refused_when_disabled(self):
        config = Auth(anonymous=Anonymous(enabled=False))
        self.assertRaises(Unauthenticated, self.authentication(config).identify, Hello(), self.peer)

    def test_claimed_names_can_be_refused(self):
        authentication = self.authentication(Auth(anonymous=Anonymous(names=False)))
        self.assertRaises(Unauthenticated, authentication.identify, Hello(user="ann"), self.peer)
        self.assertIsInstance(authentication.identify(Hello(), self.peer), Identity)

    def test_static_users_are_not_believed(self):
        """A static user must give its password even if the anonymous authenticator comes first."""
        users = (StaticUser(name="root", password_scrypt=SECRET_HASH),)
        guests = Anonymous(names=True, permissions=Permit())
        for order in [("static", "anonymous"), ("anonymous", "static"), ("anonymous",)]:
            authentication = self.authentication(Auth(static=users, order=order, anonymous=guests))
            self.assertRaises(Unauthenticated, authentication.identify, Hello(user="root"), self.peer)
            self.assertIsInstance(authentication.identify(Hello(user="ann"), self.peer), Identity)

    def test_invalid_user_or_realm_is_refused(self):
        for hello in [Hello(user="a\nb"), Hello(user="x" * 256), Hello(user="é" * 128), Hello(realm="a\x00")]:
            self.assertRaises(Unauthenticated, self.authentication().identify, hello, self.peer)
        self.assertRaises(BadName, check_user, "\ud800")
        self.assertRaises(BadName, check_user, "")

    def test_realm_comes_from_hello_or_listener(self):
        for hello, expected in [(Hello(), "tenant"), (Hello(realm="other"), "other")]:
            identity = self.authentication().identify(hello, self.peer, "tenant")
            assert isinstance(identity, Identity)
            self.assertEqual(identity.realm, expected)


class GeneratedPasswordTests(AuthTestCase):
    def setUp(self):
        super().setUp()
        self.password, self.stored = generate_password()

    def log_in(self, user, password, *plugins):
        config = Auth(static=(StaticUser(name="sensor", password_scrypt=self.stored.line()),))
        return self.authentication(config, *plugins).identify(Hello(user=user, password=password), self.peer)

    def test_first_login_needs_no_thread(self):
        self.assertEqual(self.log_in("sensor", self.password).user, "sensor")

    def test_wrong_password_and_unknown_user_look_alike(self):
        wrong = self.assertRaises(Unauthenticated, self.log_in, "sensor", "0" * 32)
        unknown = self.assertRaises(Unauthenticated, self.log_in, "nobody", self.password)
        self.assertEqual(str(wrong), str(unknown))

    def test_unknown_user_is_passed_to_the_next_authenticator(self):
        plugin = ScriptedAuthenticator("directory", fakes_app.identity())
        self.assertIsInstance(self.log_in("nobody", "secret", plugin), Identity)

    def test_short_password_never_matches(self):
        self.stored = GeneratedHash(sha256(b"hunter2").digest())
        self.assertRaises(Unauthenticated, self.log_in, "sensor", "hunter2")


class StaticTests(AuthTestCase):
    users = (
        StaticUser(
            name="ann", password_scrypt=SECRET_HASH, permissions=Permit(publish=("{user}.**",)), subscriptions=("n",)
        ),
        StaticUser(name="bob", password_scrypt=OTHER_HASH, realm="tenant"),
        StaticUser(name="eve", password_scrypt=SECRET_HASH, realm="one"),
        StaticUser(name="eve", password_scrypt=OTHER_HASH, realm="two"),
    )

    def ask(self, hello: Hello, config: Auth | None = None) -> Deferred[Identity]:
        authentication = self.authentication(config or Auth(static=self.users))
        coroutine: Any = authentication.identify(hello, self.peer)
        result = Deferred.fromCoroutine(coroutine)
        self.reactor.run_threads()
        return result

    def test_right_password_authenticates_user(self):
        identity = self.successResultOf(self.ask(Hello(user="ann", password="secret")))
        self.assertEqual((identity.user, identity.realm, identity.method), ("ann", "default", "static"))
        self.assertEqual(identity.subscriptions, ("n",))
        self.assertTrue(identity.permissions.allows("publish", "ann.x"))
        self.assertFalse(identity.permissions.allows("publish", "bob.x"))

    def test_wrong_password_and_unknown_user_look_alike(self):
        """Both get the same error after the same amount of hashing, so that user names cannot be probed."""
        texts: set[str] = set()
        verified_hashes: list[PasswordHash] = []
        self.patch(PasswordHash, "verify", recording_verify(verified_hashes, PasswordHash.verify))
        for hello in [Hello(user="ann", password="no"), Hello(user="nobody", password="secret")]:
            texts.add(str(self.failureResultOf(self.ask(hello), Unauthenticated).value))
        self.assertEqual(texts, {"wrong user or password"})
        self.assertEqual(len(verified_hashes), 2)

    def test_decoys_have_all_costs(self):
        """An unknown user is checked against a decoy that costs as much as a real hash, and always the same one."""
        verified_hashes: list[PasswordHash] = []
        self.patch(PasswordHash, "verify", recording_verify(verified_hashes, PasswordHash.verify))
        for number in range(40):
            for password in ("secret", "other"):
                self.failureResultOf(self.ask(Hello(user=f"nobody{number}", password=password)), Unauthenticated)
            self.assertEqual(verified_hashes[-1], verified_hashes[-2])
        self.assertEqual({stored.n for stored in verified_hashes}, {16, 32})

    def test_known_user_needs_password_or_token(self):
        authentication = self.authentication(Auth(static=self.users))
        error = self.assertRaises(Unauthenticated, authentication.identify, Hello(user="ann"), self.peer)
        self.assertIn("password", str(error))

        plugin = ScriptedAuthenticator("tokens", fakes_app.identity())
        authentication = self.authentication(Auth(static=self.users), plugin)
        self.assertIsInstance(authentication.identify(Hello(user="ann", token="t"), self.peer), Identity)

    def test_wamp_user_of_two_realms_joins_that_of_the_listener(self):
        wamp = WampHello("ticket", realm="two", listener_realm="two")
        identity = self.successResultOf(self.ask(Login(user="eve", password="other", wamp=wamp)))
        self.assertEqual(identity.realm, "two")

    def test_wamp_user_cannot_use_the_password_of_another_realm(self):
        for realm in ("two", "three"):
            wamp = WampHello("ticket", realm=realm, listener_realm=realm)
            self.failureResultOf(self.ask(Login(user="eve", password="secret", wamp=wamp)), Unauthenticated)

    def test_credentials_are_scoped_to_realm(self):
        two = self.successResultOf(self.ask(Hello(user="eve", realm="two", password="other")))
        self.assertEqual(two.realm, "two")
        self.assertEqual(self.successResultOf(self.ask(Hello(user="bob", password="other"))).realm, "tenant")
        for hello in [
            Hello(user="eve", password="secret"),
            Hello(user="eve", realm="two", password="secret"),
            Hello(user="ann", realm="tenant", password="secret"),
        ]:
            self.failureResultOf(self.ask(hello), Unauthenticated)

    def test_huge_password_is_refused_without_hashing(self):
        authentication = self.authentication(Auth(static=self.users))
        hello = Hello(user="ann", password="x" * 1_000_000)
        self.assertRaises(Unauthenticated, authentication.identify, hello, self.peer)
        self.assertEqual(self.reactor.jobs, [])

    def test_password_with_invalid_utf8_is_wrong(self):
        self.failureResultOf(self.ask(Hello(user="ann", password="\ud800")), Unauthenticated)

    def test_threads_are_bounded(self):
        authentication = self.authentication(Auth(static=self.users, scrypt_threads_max=2))
        waiting = []
        for password in ("secret", "b", "c", "d", "e"):
            coroutine: Any = authentication.identify(Hello(user="ann", password=password), self.peer)
            waiting.append(Deferred.fromCoroutine(coroutine))
        self.assertEqual((len(self.reactor.jobs), authentication.pending), (2, 5))

        waiting[4].cancel()
        self.failureResultOf(waiting[4], CancelledError)
        self.assertEqual(self.reactor.run_threads(), 4)
        self.assertEqual(self.successResultOf(waiting[0]).user, "ann")
        for login in waiting[1:4]:
            self.failureResultOf(login, Unauthenticated)
        self.assertEqual(authentication.pending, 0)

    def test_invalid_users_abort_startup(self):
        good = self.users[0]
        for users in [
            (good, good),
            (StaticUser(name="ann", password_scrypt="secret"),),
            (StaticUser(name="ann", password_scrypt=SecretRef(file="x")),),
            (StaticUser(name="", password_scrypt=SECRET_HASH),),
            (StaticUser(name="ann", password_scrypt=SECRET_HASH, permissions=Permit(call=("a.**.b",))),),
            (StaticUser(name="ann", password_scrypt=SECRET_HASH, subscriptions=("",)),),
        ]:
            error = self.assertRaises(ConfigError, self.authentication, Auth(static=users))
            self.assertNotIn(SECRET_HASH, str(error))


def recording_verify(calls: list[PasswordHash], function: Any) -> Any:
    def verify(self: PasswordHash, password: str) -> Any:
        calls.append(self)
        return function(self, password)

    return verify


class OrderTests(AuthTestCase):
    def test_plugins_run_before_configured_authenticators(self):
        plugin = ScriptedAuthenticator("plugin", fakes_app.identity("from the plugin"))
        identity = self.authentication(None, object(), plugin).identify(Hello(user="ann"), self.peer)
        assert isinstance(identity, Identity)
        self.assertEqual((identity.user, identity.realm), ("from the plugin", "default"))

    def test_declining_passes_to_next_authenticator(self):
        plugins = (
            ScriptedAuthenticator("a", None),
            ScriptedAuthenticator("b", Declined("b does not know")),
            ScriptedAuthenticator("c", None),
        )
        config = Auth(order=("anonymous",), anonymous=Anonymous(permissions=Permit()))
        identity = self.authentication(config, *plugins).identify(Hello(), self.peer)
        assert isinstance(identity, Identity)
        self.assertEqual(identity.method, "anonymous")
        self.assertEqual([len(plugin.asked) for plugin in plugins], [1, 1, 1])

    def test_first_reason_is_reported_when_all_decline(self):
        plugins = (
            ScriptedAuthenticator("a", None),
            ScriptedAuthenticator("b", Declined("first")),
            ScriptedAuthenticator("c", Declined("second")),
        )
        authentication = self.authentication(Auth(anonymous=Anonymous(enabled=False)), *plugins)
        error = self.assertRaises(Unauthenticated, authentication.identify, Hello(), self.peer)
        self.assertEqual(str(error), "first")

    def test_final_rejection_skips_other_authenticators(self):
        for error in (Unauthenticated("no"), Expired("late"), AuthUnavailable(), Denied("x")):
            plugins = ScriptedAuthenticator("a", error), ScriptedAuthenticator("b", fakes_app.identity())
            self.assertRaises(type(error), self.authentication(None, *plugins).identify, Hello(), self.peer)
            self.assertEqual(plugins[1].asked, [])

    def test_plugin_exception_admits_nobody(self):
        authentication = self.authentication(None, ScriptedAuthenticator("a", KeyError("secret")))
        for _ in range(3):
            error = self.assertRaises(AuthUnavailable, authentication.identify, Hello(), self.peer)
            self.assertNotIn("secret", str(error))
        self.assertEqual(authentication.failures, 3)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_invalid_result_of_a_plugin_is_logged(self):
        authentication = self.authentication(None, ScriptedAuthenticator("a", True))
        self.assertRaises(AuthUnavailable, authentication.identify, Hello(), self.peer)
        (failure,) = self.flushLoggedErrors(TypeError)
        self.assertIn("an Identity or None, not bool", str(failure.value))

    def test_invalid_result_of_a_plugin_that_waits_is_logged(self):
        async def coroutine(hello, peer):
            return await gate

        def plain_function(hello, peer):
            return gate

        for hook in (coroutine, plain_function):
            gate = Deferred()
            plugin = ScriptedAuthenticator("a", None)
            plugin.authenticate = hook
            waiting = Deferred.fromCoroutine(self.authentication(None, plugin).identify(Hello(), self.peer))
            gate.callback(False)
            self.failureResultOf(waiting, AuthUnavailable)
            (failure,) = self.flushLoggedErrors(TypeError)
            self.assertIn("an Identity or None, not bool", str(failure.value))

    def test_async_authenticators_run_in_sequence(self):
        gates: list[Deferred[Any]] = [Deferred() for _ in range(3)]
        plugins = [ScriptedAuthenticator(str(number), later(gate)) for number, gate in enumerate(gates)]
        coroutine: Any = self.authentication(None, *plugins).identify(Hello(user="ann"), self.peer)
        waiting = Deferred.fromCoroutine(coroutine)

        gates[0].callback(None)
        gates[1].errback(Declined("no"))
        self.assertNoResult(waiting)
        gates[2].callback(fakes_app.identity("bob"))
        self.assertEqual(self.successResultOf(waiting).user, "bob")

    def test_async_errors_match_immediate_ones(self):
        for error, expected in [(Expired("x"), Expired), (KeyError("x"), AuthUnavailable)]:
            gate: Deferred[Any] = Deferred()
            coroutine: Any = self.authentication(None, ScriptedAuthenticator("a", gate)).identify(Hello(), self.peer)
            waiting = Deferred.fromCoroutine(coroutine)
            gate.errback(error)
            self.failureResultOf(waiting, expected)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_pending_is_bounded(self):
        plugin = DeferredAuthenticator("a", None)
        authentication = self.authentication(Auth(pending_max=2), plugin)
        waiting = []
        for _ in range(2):
            coroutine: Any = authentication.identify(Hello(), self.peer)
            waiting.append(Deferred.fromCoroutine(coroutine))

        self.assertRaises(AuthUnavailable, authentication.identify, Hello(), self.peer)
        self.assertEqual(plugin.cancelled, [plugin.gates[2]])

        for gate, login in zip(plugin.gates[:2], waiting, strict=True):
            gate.callback(fakes_app.identity())
            self.successResultOf(login)
        coroutine = authentication.identify(Hello(), self.peer)
        self.assertNotIsInstance(coroutine, Identity)
        coroutine.close()

    def test_order_setting_selects_authenticators(self):
        secret = "s" * 32
        tokens = tuple(Jwt(name=name, algorithms=("HS256",), secret=secret) for name in ("one", "two"))
        for order, expected in [
            (("anonymous", "jwt"), ("anonymous", "one", "two")),
            (("two", "jwt"), ("two", "one")),
            (("one",), ("one",)),
            ((), ()),
        ]:
            self.assertEqual(self.authentication(Auth(order=order, jwt=tokens)).methods, expected)
        error = self.assertRaises(ConfigError, self.authentication, Auth(order=("anonymus",)))
        self.assertIn("did you mean 'anonymous'", str(error))

    def test_names_are_unique(self):
        token = Jwt(algorithms=("HS256",), secret="s" * 32)
        http = Jwt(name="http", algorithms=("HS256",), secret="s" * 32)
        for config in [Auth(jwt=(token, token)), Auth(jwt=(http,)), Auth(http=(CallOut(url="http://127.0.0.1/"),))]:
            self.assertRaises(ConfigError, self.authentication, config)


class InterfaceTests(SynchronousTestCase):
    def test_authenticators_provide_their_interfaces(self):
        verifyObject(IAuthenticator, AnonymousAuthenticator(Anonymous(), False, ()))
        verifyObject(IAuthenticator, StaticAuthenticator((), lambda stored, password: Deferred()))
        verifyObject(IPeer, FakePeer())
        verifyObject(INode, FakeNode())
