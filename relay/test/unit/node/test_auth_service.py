"""Tests for the authentication service: where API keys count, how long tokens last, and who is a local operator."""

import math
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred, succeed
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.config import Config, Listener
from relay.config.api import Api, ApiKey
from relay.config.auth import Auth, Permit
from relay.core.auth.passwords import hash_password
from relay.core.auth.revocation_entries import Revocation
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.errors import Denied, Unauthenticated, Unavailable
from relay.node.assembly import service_classes
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.deployment import choose_deployment
from relay.node.service import NodeServices
from relay.test.support.fixtures.auth_service import create_service
from relay.test.support.fixtures.core import Core, FakePeer
from relay.test.support.fixtures.credentials import ISSUER, token
from relay.test.support.fixtures.logins import JWT
from relay.test.support.fixtures.wamp_logins import WampLoginCase
from relay.test.support.settings import ALL_PERMISSIONS
from relay.wire import kinds
from relay.wire.handshake import Hello

KEY = "relay_" + "k" * 43


class ApiKeyTests(SynchronousTestCase):
    def config(self, **settings):
        key = ApiKey(name="operator", hash=hash_of(KEY), role="admin", **settings)
        return Config(data=self.mktemp(), auth=Auth(order=("jwt",), jwt=(ISSUER,)), api=Api(keys=(key,)))

    def start(self, **settings):
        self.core = core = Core(self.config(**settings))
        return create_service(core)

    def rejection(self, service, token):
        peer = SimpleNamespace(listener="public", machine=None, key="", local=False)
        return str(self.assertRaises(Unauthenticated, service.identify, Hello(token=token), peer))

    def test_other_listeners_treat_the_key_as_unknown(self):
        for settings in ({}, {"session_listeners": ("test",)}):
            service = self.start(**settings)
            self.assertIn("session_listeners", self.rejection(service, KEY))
            self.assertEqual(self.rejection(service, KEY), self.rejection(service, "relay_" + "x" * 43))

    def test_remedy_is_also_named_after_waiting_for_a_plugin(self):
        answer = Deferred()
        plugin = SimpleNamespace(name="accounts", authenticate=lambda hello, peer: answer)
        service = create_service(Core(self.config()), plugins=[plugin])
        peer = SimpleNamespace(listener="public", machine=None, key="", local=False)

        login = ensureDeferred(service.identify(Hello(token=KEY), peer))
        answer.callback(None)

        self.assertIn("session_listeners", self.failureResultOf(login, Unauthenticated).getErrorMessage())

    def test_reload_ends_the_session_only_if_the_key_has_changed(self):
        service = self.start(session_listeners=("test",))
        guest = self.core.connect(token=KEY)
        for listeners, closed in ((("other", "test"), None), (("other",), kinds.REVOKED)):
            service.reconfigure(self.config(session_listeners=listeners))
            self.core.clock.advance(0)
            self.assertEqual(guest.peer.closed, closed)


class AssembledNodeCase(SynchronousTestCase):
    """Builds all the services of a node, without starting them."""

    def build(self, **auth):
        config = msgspec.convert({"data": self.mktemp(), "auth": auth}, Config)
        reactor = MemoryReactorClock()
        reactor.getThreadPool = reactor.callFromThread = lambda *args: None
        deployment = choose_deployment(config, None)
        return NodeServices(config, reactor, service_classes(config, deployment), deployment=deployment)


class RemovedListenerTests(AssembledNodeCase):
    """The node admits guests everywhere, with every permission."""

    def setUp(self):
        self.node = self.build(allow_anonymous=True)

    def reload(self, *listeners):
        config = msgspec.structs.replace(self.node.config, listeners=msgspec.convert(listeners, tuple[Listener, ...]))
        self.node[AuthService].reconfigure(config)

    def admit_guest(self, **settings):
        peer = FakePeer()
        self.reload({"name": peer.listener, "address": "tcp:0", **settings})
        self.guest = self.node[AuthService].identify(Hello(), peer)

    def revalidate(self):
        return self.node[CoreService].sessions.rights.revalidate(self.guest)

    def test_guest_does_not_gain_the_permissions_of_the_node(self):
        self.admit_guest(anonymous={"access": "public", "permissions": {}})
        self.reload()
        self.assertRaises(Unauthenticated, self.revalidate)

    def test_guest_stays_refused_after_a_further_reload(self):
        self.admit_guest(anonymous={"access": "public", "permissions": {}})
        self.reload()
        self.reload()
        self.assertRaises(Unauthenticated, self.revalidate)

    def test_guest_of_a_crossbar_listener_is_refused(self):
        self.admit_guest(wamp={"conventions": "crossbar"})
        self.reload()
        self.assertRaises(Unauthenticated, self.revalidate)

    def test_guest_of_an_ordinary_listener_stays(self):
        self.admit_guest()
        self.reload()
        self.assertIs(self.revalidate(), self.guest)

    def test_listener_that_returns_admits_guests_again(self):
        self.admit_guest(anonymous={"access": "public"})
        self.reload()
        self.admit_guest(anonymous={"access": "public"})
        self.assertIs(self.revalidate(), self.guest)


class TokenLifetimeTests(AssembledNodeCase):
    def lifetime_s(self, *issuers):
        named = [JWT | issuer | {"name": f"issuer{index}"} for index, issuer in enumerate(issuers)]
        return self.build(jwt=named)[AuthService].token_lifetime_s()

    def test_is_zero_without_issuers(self):
        self.assertEqual(self.lifetime_s(), 0)

    def test_is_the_longest_maximum_age(self):
        self.assertEqual(self.lifetime_s({"age_s_max": 60}, {"age_s_max": 600}), 600)

    def test_is_unlimited_if_one_issuer_has_no_maximum_age(self):
        self.assertEqual(self.lifetime_s({"age_s_max": 60}, {}), math.inf)

    def test_is_unlimited_only_with_a_plugin_that_authenticates(self):
        node = self.build(jwt=[JWT | {"age_s_max": 60}])
        for plugin, expected in ((SimpleNamespace(), 60), (SimpleNamespace(authenticate=lambda *args: None), math.inf)):
            node[CoreService].plugins = [plugin]
            self.assertEqual(node[AuthService].token_lifetime_s(), expected)


class OutdatedRevocationTests(AssembledNodeCase):
    def setUp(self):
        self.service = self.build(jwt=[JWT], order=["jwt", "anonymous"], anonymous={"permissions": ALL_PERMISSIONS})[
            AuthService
        ]
        self.read = Deferred()
        self.service.await_revocations = lambda: self.read

    def assert_late_revocation_applies(self, authentication):
        result = Deferred.fromCoroutine(authentication)
        self.assertNoResult(result)
        self.service.revocations.apply(Revocation(realm="default", token="stolen"))
        self.read.callback(None)
        self.failureResultOf(result, Unauthenticated)

    def test_login_is_checked_again_after_the_read(self):
        hello = Hello(token=token("ann", jti="stolen", exp=2**32), features=("operate",))
        self.assert_late_revocation_applies(self.service.identify(hello, FakePeer()))

    def test_bearer_token_is_checked_again_after_the_read(self):
        stolen = token("ann", jti="stolen", exp=2**32)
        self.assert_late_revocation_applies(self.service.identify_token(stolen, "default"))

    def test_anonymous_operator_does_not_wait(self):
        self.assertEqual(self.service.identify(Hello(features=("operate",)), FakePeer()).user, "")


class CutOffTests(AssembledNodeCase):
    """The node cannot learn of revocations, so it refuses the logins to which one might apply."""

    def start(self, **auth):
        self.service = self.build(**auth)[AuthService]
        self.service.await_revocations = self.refuse

    def refuse(self):
        raise Unavailable("cut off")

    def log_in(self, **hello):
        return self.service.identify(Hello(**hello), FakePeer())

    def log_in_through_plugin(self, **fields):
        identity = Identity("ann", "default", Permissions(Permit()), "plugin", **fields)
        plugin = SimpleNamespace(name="plugin", authenticate=lambda hello, peer: succeed(identity))
        node = self.build()
        node[CoreService].plugins = [plugin]
        self.service = node[AuthService]
        self.service.reconfigure(node.config)
        self.service.await_revocations = self.refuse
        return maybeDeferred(self.log_in, token="the application's own")

    def test_guest_with_a_name_is_accepted(self):
        self.start()
        self.assertEqual(self.log_in(user="ann").user, "ann")

    def test_token_with_a_user_is_refused(self):
        self.start(jwt=[JWT])
        self.assertRaises(Unavailable, self.log_in, token=token("ann", exp=2**32))

    def test_token_of_a_guest_is_accepted(self):
        self.start(jwt=[JWT | {"guest_permissions": {}}])
        self.assertEqual(self.log_in(token=token("", exp=2**32)).user, "")

    def test_token_of_a_guest_is_refused_if_it_has_an_id(self):
        self.start(jwt=[JWT | {"guest_permissions": {}}])
        self.assertRaises(Unavailable, self.log_in, token=token("", jti="t", exp=2**32))

    def test_user_of_a_plugin_is_accepted(self):
        self.assertEqual(self.successResultOf(self.log_in_through_plugin()).user, "ann")

    def test_user_of_a_plugin_is_refused_if_the_login_has_an_id(self):
        self.failureResultOf(self.log_in_through_plugin(token_id="cookie:of the application"), Unavailable)

    def test_user_of_a_plugin_is_refused_if_the_login_has_an_issue_time(self):
        self.failureResultOf(self.log_in_through_plugin(issued_at=1.0), Unavailable)


class CutOffCookieTests(WampLoginCase):
    """The same on a listener with login cookies, where every login with a password gets a token ID."""

    def setUp(self):
        self.start({"cookie": {}}, wamp_users=[{"name": "ann", "ticket": "right"}], jwt=[JWT])
        service = create_service(self.node.core)
        service.await_revocations = self.refuse
        self.node.door.listener_context.on_cookie_issued = service.cookies.cookie_replaced

    def refuse(self):
        raise Unauthenticated("cut off")  # For a temporary error, a WAMP client gets no message to examine.

    def test_password_is_accepted(self):
        self.assertIsNotNone(self.log_in("ticket", "ann", "right"))

    def test_cookie_is_refused(self):
        self.assertIsNone(self.come_back(self.log_in("ticket", "ann", "right")))
        self.assertIn("cut off", self.refusal)

    def test_token_is_refused(self):
        self.assertIsNone(self.log_in("ticket", proof=token("bob", jti="cookie:1", exp=2**32)))
        self.assertIn("cut off", self.refusal)


class LocalAdminTests(AssembledNodeCase):
    """A client connects over plain TCP from the host of a node that has both tokens and anonymous access."""

    def may_issue_tokens(self, **hello):
        node = self.build(jwt=[JWT], order=["jwt", "anonymous"], anonymous={"permissions": ALL_PERMISSIONS})
        peer = FakePeer()
        peer.transport = "tcp"
        session = SimpleNamespace(identity=node[AuthService].identify(Hello(**hello), peer), peer=peer)
        try:
            node[CoreService].hub.system_procedure_guards["$admin"](session, "$admin.token.issue")
        except Denied:
            return False
        return True

    def test_anonymous_client_is_admitted(self):
        self.assertTrue(self.may_issue_tokens())

    def test_user_who_may_call_everything_is_refused(self):
        self.assertFalse(self.may_issue_tokens(token=token("ann", {"call": ["**"]}, exp=2**33)))

    def test_permission_that_names_the_operations_suffices(self):
        self.assertTrue(self.may_issue_tokens(token=token("ops", {"call": ["$admin.**"]}, exp=2**33)))


class PasswordBacklogTests(AssembledNodeCase):
    """The pool has not been started, so no check ends."""

    def problems_after(self, guesses, seconds):
        stored = hash_password("right", bytes(16)).line()
        node = self.build(scrypt_threads_max=1, static=[{"name": "ann", "password_scrypt": stored}])
        for guess in guesses:
            ensureDeferred(node[AuthService].identify(Hello(user="ann", password=guess), FakePeer()))
        self.patch(node[AuthService].revocation_sync, "poll", lambda now_s: None)  # It needs a started node.
        node[AuthService].tick(node.reactor.seconds())
        node.reactor.rightNow += seconds
        return node[AuthService].problems()

    def test_waiting_logins_are_a_problem(self):
        (problem,) = self.problems_after(["one", "two"], 2)
        self.assertEqual(problem.kind, "threads")
        self.assertIn("auth.scrypt_threads_max", problem.message)

    def test_short_wait_is_no_problem(self):
        self.assertEqual(self.problems_after(["one", "two"], 1), [])

    def test_busy_thread_is_no_problem(self):
        self.assertEqual(self.problems_after(["one"], 2), [])
