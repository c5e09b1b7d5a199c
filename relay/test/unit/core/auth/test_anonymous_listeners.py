"""Tests that anonymous access is set per listener, and does not let a client impersonate a user."""

from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Listener
from relay.config.auth import EVERYTHING, Anonymous, Auth, Jwt, ListenerAnonymous, Permit, Procedures
from relay.core.auth.chain import AuthenticatorChain
from relay.errors import Unauthenticated
from relay.node.checks.auth import check_anonymous, check_authentication
from relay.test.support.fixtures.core import FakePeer
from relay.test.support.fixtures.majula_web import WebCase
from relay.wire.handshake import Hello

TOKENS = (Jwt(name="shop", algorithms=("HS256",), secret="s" * 32),)
ROUTES = Permit(call=("due.*",))
PLUGIN = SimpleNamespace(name="directory", authenticate=lambda hello, peer: None)
GUESTS = Anonymous(permissions=ROUTES)


def listener(name, **anonymous):
    return Listener(name=name, address="tcp:9000", anonymous=ListenerAnonymous(**anonymous) if anonymous else None)


def log_in(auth, listeners, on, user="", local=False, plugins=(), alone=True):
    clock = Clock()
    chain = AuthenticatorChain(auth, clock, None, None, plugins, clock.seconds, sole_source=alone, listeners=listeners)
    peer = FakePeer()
    peer.listener = on
    peer.local = local
    return chain.identify(Hello(user=user), peer)


class UserNameTests(SynchronousTestCase):
    def test_refused_beside_any_kind_of_credential(self):
        for auth, more in (
            (Auth(jwt=TOKENS, allow_anonymous=True, anonymous=GUESTS), {}),
            (Auth(jwt=TOKENS, order=("anonymous", "jwt"), anonymous=GUESTS), {"local": True}),
            (Auth(allow_anonymous=True, anonymous=GUESTS), {"plugins": (PLUGIN,)}),
            (Auth(allow_anonymous=True, anonymous=GUESTS), {"alone": False}),
        ):
            error = self.assertRaises(Unauthenticated, log_in, auth, (), "web", "ann", **more)
            self.assertIn("needs a token or password", str(error))
            self.assertEqual(log_in(auth, (), "web", **more).user, "")

    def test_accepted_without_credentials(self):
        self.assertEqual(log_in(Auth(allow_anonymous=True), (), "web", "ann").user, "ann")

    def test_accepted_if_configured(self):
        auth = Auth(jwt=TOKENS, allow_anonymous=True, anonymous=Anonymous(names=True, permissions=ROUTES))
        self.assertEqual(log_in(auth, (), "web", "ann").user, "ann")

    def test_accepted_on_one_listener_only(self):
        auth = Auth(jwt=TOKENS, allow_anonymous=True, anonymous=GUESTS)
        listeners = (listener("chat", access="public", names=True), listener("game", access="public"), listener("web"))
        self.assertEqual(log_in(auth, listeners, "chat", "ann").user, "ann")
        for other in ("game", "web"):
            self.assertRaises(Unauthenticated, log_in, auth, listeners, other, "ann")


class BesidePluginTests(SynchronousTestCase):
    def visit(self, listeners=(), plugin=PLUGIN, anonymous=GUESTS, **auth):
        return log_in(Auth(anonymous=anonymous, **auth), listeners, "web", local=True, plugins=[plugin])

    def test_guest_is_refused_with_the_remedy(self):
        self.assertIn("add anonymous to auth.order", str(self.assertRaises(Unauthenticated, self.visit)))

    def test_plugin_that_does_not_authenticate_leaves_guests(self):
        self.assertEqual(self.visit(plugin=SimpleNamespace(name="shop")).method, "anonymous")

    def test_guests_can_be_asked_for(self):
        own_section = [listener("web", access="local")]
        for settings in ({"order": ("anonymous",)}, {"allow_anonymous": True}, {"listeners": own_section}):
            self.assertEqual(self.visit(**settings).method, "anonymous")


class SessionlessBesidePluginTests(WebCase):
    def publish_status(self, **auth):
        self.use(auth=Auth(**auth), plugins=(PLUGIN,))
        status, _ = self.ask("/majula/pub", {"topic": "news", "msg": "hi"})
        return status

    def test_request_without_a_key_is_refused(self):
        self.assertEqual(self.publish_status(anonymous=Anonymous(permissions=EVERYTHING)), 401)

    def test_guests_can_be_asked_for(self):
        self.assertEqual(self.publish_status(order=("anonymous",), anonymous=Anonymous(permissions=EVERYTHING)), 200)


class ListenerTests(SynchronousTestCase):
    def test_unrestricted_guest_gets_no_identity_beside_an_authenticator(self):
        auth = Auth(procedures=Procedures(authenticator="app.decide"))
        self.assertRaises(Unauthenticated, log_in, auth, (listener("web", access="public"),), "web")

    def test_guest_cannot_continue_on_a_listener_that_refuses_unrestricted_guests(self):
        auth = Auth(procedures=Procedures(authenticator="app.decide"))
        listeners = (listener("game", access="public", permissions=ROUTES), listener("web", access="public"))
        guest = log_in(auth, listeners, "game")
        chain = AuthenticatorChain(auth, Clock(), None, None, (), lambda: 0.0, listeners=listeners)
        peer = FakePeer()
        peer.listener = "web"
        self.assertRaises(Unauthenticated, chain.as_admitted_on, guest, peer, "default")

    def test_opening_one_listener_leaves_the_others_closed(self):
        auth = Auth(jwt=TOKENS)
        listeners = (listener("game", access="public", permissions=ROUTES), listener("web"))
        self.assertEqual(log_in(auth, listeners, "game").permissions.permit, ROUTES)
        self.assertRaises(Unauthenticated, log_in, auth, listeners, "web", local=True)

    def test_closing_one_listener_leaves_the_others_open(self):
        auth = Auth(allow_anonymous=True)
        listeners = (listener("back", access="off"), listener("web"))
        self.assertRaises(Unauthenticated, log_in, auth, listeners, "back", local=True)
        self.assertEqual(log_in(auth, listeners, "web").method, "anonymous")

    def test_local_access_admits_only_local_clients(self):
        auth = Auth(jwt=TOKENS, allow_anonymous=True, anonymous=GUESTS)
        listeners = (listener("tools", access="local"),)
        self.assertEqual(log_in(auth, listeners, "tools", local=True).method, "anonymous")
        self.assertRaises(Unauthenticated, log_in, auth, listeners, "tools")

    def test_permissions_default_to_those_of_the_node(self):
        auth = Auth(anonymous=Anonymous(enabled=False, permissions=ROUTES))
        self.assertEqual(log_in(auth, (listener("game", access="public"),), "game").permissions.permit, ROUTES)

    def test_only_listeners_without_a_section_need_allow_anonymous(self):
        (problem,) = check_anonymous(Config(listeners=(listener("game", access="public"), listener("web"))))
        self.assertIn("listeners[1].address", problem)

    def test_invalid_permissions_are_reported(self):
        broken = listener("game", access="public", permissions=Permit(call=("**.a",)))
        (problem,) = check_authentication(Config(listeners=(broken,)))
        self.assertIn("listener game, anonymous.permissions", problem)
