"""Tests that nobody gains access by ``wamp.conventions: crossbar-exact``, and that ``crossbar`` keeps its messages.

``test_crossbar_messages`` compares the messages themselves with Crossbar's.
"""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Listener, WebSocket
from relay.config.wamp import Wamp
from relay.core.auth.wamp_logins import CLAIMED_BYTES_MAX
from relay.core.wamp.meta_api import add_procedures
from relay.test.support.fixtures import cryptosign2
from relay.test.support.fixtures.wamp import ROLES, WampClient
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in
from relay.test.support.samples.wamp_codes import (
    AUTHENTICATE,
    CALL,
    CHALLENGE,
    ERROR,
    GOODBYE,
    HELLO,
    REGISTER,
    SUBSCRIBE,
    UNREGISTER,
    WELCOME,
)
from relay.test.support.settings import ALL_PERMISSIONS

EXACT = "crossbar-exact"
CLAIMS = {"is_vip": True}
USERS = [
    {"name": "ann", "ticket": "right", "authrole": "judged", "permissions": ALL_PERMISSIONS},
    {"name": "monitor", "ticket": "right", "permissions": {"call": ["wamp.**"], "subscribe": ["wamp.**"]}},
    {"name": "friend", "ticket": "right", "permissions": {name: ["**"] for name in ("call", "subscribe", "presence")}},
    {"name": "stranger", "ticket": "right", "permissions": {"call": ["**"], "presence": []}},
    {"name": "root", "ticket": "right", "authrole": "trusted", "permissions": ALL_PERMISSIONS},
]


class ExactCase(WampLoginCase):
    def start_with(self, conventions=EXACT, **procedures):
        self.start(
            {"conventions": conventions, "cookie": {}},
            wamp_users=[*USERS, *service_in("default")],
            allow_anonymous=True,
            anonymous={"authrole": "judged"},
            procedures={"roles": [{"name": "judged", "authorizer": "app.may"}], **procedures},
        )
        add_procedures(self.node.core.hub, self.node.core.router)
        self.provide("app.may", lambda *_: True)

    def join(self, method="anonymous", authid=None, ticket="right", authextra=CLAIMS, cookie=""):
        """Return a client that has sent ``authextra``. Its ``reply`` is WELCOME or ABORT."""
        client = WampClient(self.node, cookie)
        client.send(
            HELLO, "default", {"roles": ROLES, "authmethods": [method], "authid": authid, "authextra": authextra}
        )
        self.serve()
        (client.reply,) = client.receive()
        if client.reply[0] == CHALLENGE:
            client.send(AUTHENTICATE, ticket, {})
            self.serve()
            (client.reply,) = client.receive()
        if client.reply[0] == WELCOME:
            client.session = client.reply[1]
        return client

    def seen_by_authorizer(self, client):
        self.ask(client, SUBSCRIBE, "news")
        return self.calls[-1][0]

    def call(self, client, procedure, *args):
        """Return the result, or the URI of the error."""
        reply = client.ask(CALL, {}, procedure, args)
        return reply[4] if reply[0] == ERROR else reply[3][0]


class ClaimTests(ExactCase):
    def test_claims_of_a_static_guest_reach_the_authorizer(self):
        self.start_with()
        self.assertIs(self.seen_by_authorizer(self.join())["authextra"]["is_vip"], True)

    def test_other_conventions_drop_them(self):
        for conventions in ("standard", "crossbar"):
            self.start_with(conventions)
            self.assertEqual(self.seen_by_authorizer(self.join())["authextra"], {})

    def test_claims_made_before_a_change_of_conventions_stay_dropped(self):
        self.start_with("crossbar")
        client = self.join("ticket", "ann")
        self.reload_listener(conventions=EXACT)
        self.assertNotIn("is_vip", self.seen_by_authorizer(client)["authextra"])

    def test_guest_that_a_procedure_admits_has_only_what_it_assigns(self):
        self.start_with(authenticator="app.decide", methods=["anonymous"])
        self.provide("app.decide", lambda *_: "judged")
        self.assertNotIn("is_vip", self.seen_by_authorizer(self.join())["authextra"])

    def test_user_that_a_procedure_admits_has_only_what_it_assigns(self):
        self.start_with(authenticator="app.decide")
        self.provide("app.decide", lambda *_: "judged")
        self.assertNotIn("is_vip", self.seen_by_authorizer(self.join("ticket", "dora"))["authextra"])

    def test_client_cannot_claim_another_address(self):
        self.start_with()
        details = self.seen_by_authorizer(self.join(authextra={"x_cb_peer": "tcp4:127.0.0.1:1"}))
        self.assertEqual(details["authextra"]["x_cb_peer"], "tcp4:192.0.2.7:0")

    def test_oversized_claims_are_refused(self):
        self.start_with()
        reply = self.join(authextra={"padding": "x" * CLAIMED_BYTES_MAX}).reply
        self.assertIn(f"at most {CLAIMED_BYTES_MAX}", reply[1]["message"])


class DisclosureTests(ExactCase):
    def test_authorizer_gets_no_cookies(self):
        self.start_with()
        details = self.seen_by_authorizer(self.join(cookie="sessionid=secret"))
        self.assertEqual(details["transport"]["http_headers_received"], {})

    def test_monitor_learns_the_address_but_no_cookies(self):
        self.start_with()
        guest = self.join(cookie="sessionid=secret")
        transport = self.call(self.join("ticket", "monitor"), "wamp.session.get", guest.session)["transport"]
        self.assertEqual((transport["peer"], transport["http_headers_received"]), ("tcp4:192.0.2.7:0", {}))

    def test_presence_shows_neither_address_nor_claims(self):
        self.start_with()
        friend = self.join("ticket", "friend")
        friend.subscribe("wamp.session.on_join")
        ann = self.join("ticket", "ann")
        (event,) = friend.receive()
        for details in (event[4][0], self.call(friend, "wamp.session.get", ann.session)):
            self.assertEqual((details["authextra"], details["transport"]), ({}, {"type": "ws"}))

    def test_subscriptions_of_a_session_need_permission_to_see_it(self):
        self.start_with()
        monitor = self.join("ticket", "monitor")
        error = self.call(self.join("ticket", "stranger"), "wamp.subscription.list", monitor.session)
        self.assertEqual(error, "wamp.error.no_such_session")

    def test_each_subscriber_gets_the_event_of_its_own_listener(self):
        self.start_with()
        exact = self.join("ticket", "monitor")
        exact.subscribe("wamp.session.on_leave")
        exact_door = self.node.door
        self.node.door = self.add_listener("released", conventions="crossbar")
        released = self.join("ticket", "monitor")
        ann = self.join("ticket", "ann")
        released.subscribe("wamp.session.on_leave")
        ann.send(GOODBYE, {}, "wamp.close.normal")
        self.assertEqual(released.receive()[0][4], [ann.session, "ann", "judged"])
        exact_door.turn()
        self.assertEqual(exact.receive()[0][4], [ann.session])


class KillTests(ExactCase):
    def test_killing_needs_a_pattern_for_the_meta_api(self):
        self.start_with()
        self.join("ticket", "ann")
        error = self.call(self.join("ticket", "friend"), "wamp.session.kill_by_authid", "ann")
        self.assertEqual(error, "wamp.error.not_authorized")

    def test_trusted_session_cannot_be_killed(self):
        self.start_with()
        monitor, root = self.join("ticket", "monitor"), self.join("ticket", "root")
        self.assertEqual(self.call(monitor, "wamp.session.kill", root.session), "wamp.error.no_such_session")
        self.assertEqual(self.call(monitor, "wamp.session.kill_by_authrole", "trusted"), [])
        self.assertEqual(self.call(monitor, "wamp.session.kill_all"), "wamp.error.no_such_procedure")
        self.assertTrue(self.is_open(root))


class AuthorizerOptionTests(ExactCase):
    def test_cached_approval_does_not_cover_other_options(self):
        self.start_with(roles=[{"name": "judged", "authorizer": "app.no_force"}])
        self.provide("app.no_force", lambda *args: {"allow": "force_reregister" not in args[3], "cache": True})
        client = self.join()
        self.assertTrue(self.ask(client, REGISTER, "app.a"))
        client.ask(UNREGISTER, client.register("app.a"))
        client.send(REGISTER, 9, {"force_reregister": True}, "app.a")
        self.serve()
        self.assertEqual(client.receive()[0][0], ERROR)


class FileOriginTests(SynchronousTestCase):
    def trusted_origins(self, conventions):
        websocket = WebSocket(origins=("https://shop.example", "null", "file://"))
        return Listener(
            address="tcp:0", websocket=websocket, wamp=Wamp(conventions=conventions)
        ).origins_with_credentials

    def test_pages_from_files_get_no_credentials(self):
        self.assertEqual(self.trusted_origins(EXACT), ("https://shop.example",))

    def test_other_conventions_trust_every_named_origin(self):
        self.assertIn("null", self.trusted_origins("crossbar"))


class Cryptosign2Tests(WampLoginCase):
    def test_welcome_names_the_version_that_the_client_has_used(self):
        """Autobahn looks up its authenticator by that name."""
        key = Ed25519PrivateKey.generate()
        extra = cryptosign2.authextra(key)
        self.start({"conventions": EXACT}, wamp_users=[{"name": "eve", "public_keys": [extra["pubkey"]]}])
        client = WampClient(self.node)

        client.send(HELLO, "default", {"roles": ROLES, "authmethods": ["cryptosign2"], "authextra": extra})
        ((_, _, challenge),) = client.receive()
        client.send(AUTHENTICATE, cryptosign2.answer(key, challenge), {})

        ((_, _, details),) = client.receive()
        self.assertEqual(details["authmethod"], "cryptosign2")
