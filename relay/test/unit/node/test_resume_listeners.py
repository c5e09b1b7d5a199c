"""A session is resumed only on a connection on which it could have logged in."""

from types import SimpleNamespace

import msgspec

from relay.admin.auth import hash_of
from relay.config import Config
from relay.dialects.wamp.uris import wamp_id_of
from relay.test.support.fixtures.auth_service import create_service
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.logins import JWT
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in
from relay.test.support.settings import ALL_PERMISSIONS
from relay.wire import kinds

API_KEY = "relay_" + "k" * 43
PUBLIC_KEY = "A" * 43 + "="
OPEN = {"anonymous": {"access": "public", "permissions": ALL_PERMISSIONS}}
ROLES = [{"name": name, "permissions": ALL_PERMISSIONS} for name in ("member", "staff")]


class TwoListenersCase(WampLoginCase):
    """A node with the listeners ``internal``, on which sessions begin, and ``public``."""

    def start(self, internal=(), public=(), api=(), **auth):
        listeners = [
            {"name": name, "address": "tcp:0", "protocols": ["relay", "wamp", "websocket"], **dict(settings)}
            for name, settings in (("internal", internal), ("public", public))
        ]
        settings = {"data": self.mktemp(), "auth": auth, "api": dict(api), "listeners": listeners}
        self.core = Core(msgspec.convert(settings, Config))
        create_service(self.core)
        self.calls = []
        self._providers = []
        self.use("internal")

    def use(self, name):
        """Let WAMP clients connect to this listener from now on."""
        listener = next(listener for listener in self.core.config.listeners if listener.name == name)
        door = ListenerHarness("wamp", "websocket", name=name, wamp=listener.wamp, realm=listener.realm)
        door.listener_context.gate = self.core.gate
        self.node = SimpleNamespace(core=self.core, door=door)


class NativeTests(TwoListenersCase):
    def client(self, listener, **peer):
        client = FakeClient(self.core)
        for name, value in {"listener": listener, **peer}.items():
            setattr(client.peer, name, value)
        return client

    def begin(self, key="", **hello):
        self.first = self.client("internal", key=key)
        welcome = self.first.hello(features=["resume"], **hello)
        self.position = {"session": welcome.session, "secret": welcome.secret, "received": 0}

    def resumes_on(self, listener, **peer):
        client = self.client(listener, **peer)
        client.send(kinds.HELLO, "", {"features": ["resume"], "resume": self.position}, seq=0)
        session = client.connection.session
        return session is not None and session.id == self.position["session"]

    def begin_with_api_key(self, *listeners):
        self.start(api={"keys": [{"name": "ops", "hash": hash_of(API_KEY), "session_listeners": listeners}]})
        self.begin(token=API_KEY)

    def test_api_key_stays_on_its_session_listeners(self):
        self.begin_with_api_key("internal")
        self.assertFalse(self.resumes_on("public"))

    def test_api_key_moves_between_its_session_listeners(self):
        self.begin_with_api_key("internal", "public")
        self.assertTrue(self.resumes_on("public"))

    def test_refusal_leaves_the_session_as_it_is(self):
        self.begin_with_api_key("internal")
        self.resumes_on("public")
        self.assertIsNone(self.first.peer.closed)
        self.assertTrue(self.resumes_on("internal"))

    def test_token_moves_to_any_listener_of_its_realm(self):
        self.start(jwt=[JWT])
        self.begin(token=token("ann"))
        self.assertTrue(self.resumes_on("public", local=False))

    def test_token_without_a_realm_does_not_take_its_realm_to_another_listener(self):
        self.start(internal={"realm": "staff"}, jwt=[JWT])
        self.begin(token=token("ann"))
        self.assertFalse(self.resumes_on("public"))

    def test_token_with_a_realm_moves_to_a_listener_of_another_realm(self):
        self.start(internal={"realm": "staff"}, jwt=[JWT])
        self.begin(token=token("ann", realm="staff"))
        self.assertTrue(self.resumes_on("public"))

    def test_guest_does_not_move_to_a_listener_without_guests(self):
        self.start(OPEN, {"anonymous": {"access": "off"}})
        self.begin()
        self.assertFalse(self.resumes_on("public"))

    def test_local_guest_does_not_continue_from_another_machine(self):
        self.start()
        self.begin()
        self.assertFalse(self.resumes_on("internal", local=False))

    def test_guest_moves_to_another_listener_with_guests_and_keeps_its_realm(self):
        self.start({**OPEN, "realm": "staff"}, OPEN, anonymous={"any_realm": True})
        self.begin()
        self.assertTrue(self.resumes_on("public", local=False))

    def test_named_guest_does_not_move_to_a_listener_without_names(self):
        self.start(OPEN, {"anonymous": {"access": "public", "names": False}})
        self.begin(user="ann")
        self.assertFalse(self.resumes_on("public"))

    def test_guest_does_not_move_to_a_listener_whose_role_is_missing(self):
        self.start(OPEN, {"anonymous": {"access": "public", "authrole": "visitor"}}, required_roles=["visitor"])
        self.begin()
        self.assertFalse(self.resumes_on("public"))

    def test_holder_of_a_public_key_needs_a_transport_with_keys(self):
        self.start(keys=[{"name": "ann", "key": PUBLIC_KEY}])
        self.begin(key=PUBLIC_KEY)
        self.assertFalse(self.resumes_on("public"))
        self.assertTrue(self.resumes_on("public", key=PUBLIC_KEY))


class WampTests(TwoListenersCase):
    def resumes_in_public(self, *login, realm="default"):
        first = self.log_in(*login, realm=realm, resumable=True)
        (session,) = (each for each in self.core.hub.sessions.values() if each.secret_hash)
        position = {"resume-session": wamp_id_of(session.id), "resume-token": first.welcome["resume_token"]}
        self.use("public")
        # The ticket is wrong, so only the resume token can let the client in.
        second = self.log_in("ticket", "ann", "wrong", resumable=True, **position)
        return second is not None and second.welcome["resumed"]

    def start_with_user(self, public=(), **settings):
        self.start(public=public, wamp=[{"name": "ann", "secret": "her secret", **settings}])

    def test_user_stays_on_its_listeners(self):
        self.start_with_user(listeners=["internal"])
        self.assertFalse(self.resumes_in_public("wampcra", "ann", "her secret"))

    def test_user_without_listeners_moves(self):
        self.start_with_user()
        self.assertTrue(self.resumes_in_public("wampcra", "ann", "her secret"))

    def test_user_does_not_move_to_a_listener_without_its_method(self):
        self.start_with_user({"wamp": {"methods": ["ticket"]}})
        self.assertFalse(self.resumes_in_public("wampcra", "ann", "her secret"))

    def test_guest_does_not_move_to_a_listener_without_its_realm(self):
        self.start({**OPEN, "wamp": {"realms": ["staff"]}}, OPEN)
        self.assertFalse(self.resumes_in_public("anonymous", realm="staff"))

    def start_with_procedures(self, method, **procedures):
        """Start a node whose listeners have the given authenticator procedures for ``method``."""
        entries = [{"method": method, "procedure": name, "listeners": [label]} for label, name in procedures.items()]
        self.start(OPEN, OPEN, wamp=service_in("default"), procedures={"authenticators": entries, "roles": ROLES})
        for name in set(procedures.values()):
            self.provide(name, lambda *arguments: "member" if self.is_first_login() else None)

    def is_first_login(self):
        return len(self.calls) == 1

    def test_login_by_a_procedure_moves_to_a_listener_with_the_same_one(self):
        self.start_with_procedures("ticket", internal="app.staff", public="app.staff")
        self.assertTrue(self.resumes_in_public("ticket", "ann", "her ticket"))

    def test_login_by_a_procedure_does_not_move_to_a_listener_with_another_one(self):
        self.start_with_procedures("ticket", internal="app.staff", public="app.customers")
        self.assertFalse(self.resumes_in_public("ticket", "ann", "her ticket"))

    def test_login_by_a_procedure_does_not_move_to_a_listener_without_one(self):
        self.start_with_procedures("ticket", internal="app.staff")
        self.assertFalse(self.resumes_in_public("ticket", "ann", "her ticket"))

    def test_procedure_is_the_same_whether_or_not_its_realm_is_fixed(self):
        entry = {"method": "ticket", "procedure": "app.staff"}
        entries = [{**entry, "listeners": ["internal"]}, {**entry, "listeners": ["public"], "realm": "default"}]
        self.start(wamp=service_in("default"), procedures={"authenticators": entries, "roles": ROLES})
        self.provide("app.staff", lambda *arguments: "staff" if self.is_first_login() else None)
        self.assertTrue(self.resumes_in_public("ticket", "ann", "her ticket"))

    def resumes_without_default_role(self, assigned_role):
        """Return whether a login moves to a listener with the same procedure, but without its ``default_role``."""
        entry = {"method": "ticket", "procedure": "app.staff"}
        entries = [{**entry, "listeners": ["internal"], "default_role": "staff"}, {**entry, "listeners": ["public"]}]
        self.start(wamp=service_in("default"), procedures={"authenticators": entries, "roles": ROLES})
        self.provide("app.staff", lambda *arguments: {"role": assigned_role} if self.is_first_login() else None)
        return self.resumes_in_public("ticket", "ann", "her ticket")

    def test_default_role_does_not_move_to_a_listener_without_it(self):
        self.assertFalse(self.resumes_without_default_role(""))

    def test_assigned_role_moves_whatever_the_default_role(self):
        self.assertTrue(self.resumes_without_default_role("staff"))

    def test_guest_does_not_move_to_a_listener_whose_guests_need_approval(self):
        self.start_with_procedures("anonymous", public="app.guests")
        self.assertFalse(self.resumes_in_public("anonymous"))

    def test_approved_guest_moves_to_a_listener_that_admits_all_guests(self):
        self.start_with_procedures("anonymous", internal="app.guests")
        self.assertTrue(self.resumes_in_public("anonymous"))
