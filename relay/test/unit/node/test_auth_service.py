"""Tests for the authentication service: where API keys count, how long tokens last, and who is a local operator."""

import math
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.config import Config, Listener
from relay.config.api import Api, ApiKey
from relay.config.auth import Auth
from relay.core.auth.revocation_entries import Revocation
from relay.errors import Denied, Unauthenticated
from relay.node.assembly import service_classes
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.deployment import choose_deployment
from relay.node.service import NodeServices
from relay.test.support.fixtures.core import Core, FakePeer
from relay.test.support.fixtures.credentials import ISSUER, token
from relay.test.support.fixtures.logins import JWT
from relay.wire import kinds
from relay.wire.handshake import Hello

KEY = "relay_" + "k" * 43


class Services(dict):
    """The part of ``NodeServices`` that the service uses."""

    owns_data = True


class ApiKeyTests(SynchronousTestCase):
    def config(self, **settings):
        key = ApiKey(name="operator", hash=hash_of(KEY), role="admin", **settings)
        return Config(data=self.mktemp(), auth=Auth(order=("jwt",), jwt=(ISSUER,)), api=Api(keys=(key,)))

    def start(self, **settings):
        self.core = core = Core(self.config(**settings))
        node = Services()
        node[CoreService] = SimpleNamespace(
            hub=core.hub,
            router=core.router,
            sessions=core.sessions,
            plugins=(),
            start_gates={},
            errors=None,
            is_time_trusted=lambda: True,
        )
        node.config = core.hub.config
        node.reactor = MemoryReactorClock()
        service = AuthService(node)
        core.identify = service.identify
        return service

    def rejection(self, service, token):
        peer = SimpleNamespace(listener="public", machine=None, key="", local=False)
        return str(self.assertRaises(Unauthenticated, service.identify, Hello(token=token), peer))

    def test_other_listeners_treat_the_key_as_unknown(self):
        for settings in ({}, {"session_listeners": ("test",)}):
            service = self.start(**settings)
            self.assertIn("session_listeners", self.rejection(service, KEY))
            self.assertEqual(self.rejection(service, KEY), self.rejection(service, "relay_" + "x" * 43))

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
        self.service = self.build(jwt=[JWT], order=["jwt", "anonymous"])[AuthService]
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


class LocalAdminTests(AssembledNodeCase):
    """A client connects over plain TCP from the host of a node that has both tokens and anonymous access."""

    def may_issue_tokens(self, **hello):
        node = self.build(jwt=[JWT], order=["jwt", "anonymous"])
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
