"""Tests for authenticator and authorizer procedures, which a scripted WAMP client provides."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec import UNSET
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING, Anonymous, Auth, Procedures
from relay.dialects.challenge_auth import cra_signature, salted_key
from relay.node.workers.control_channel import config_from_fd, config_to_fd
from relay.test.support.fixtures import cryptosign2
from relay.test.support.fixtures.centrifuge import CentrifugeClient
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, LoginNode, identity_of, refusal_of, succeeds
from relay.test.support.fixtures.majula_web import WebCase
from relay.test.support.fixtures.wamp import ROLES, WampClient
from relay.test.support.samples.wamp_codes import (
    AUTHENTICATE,
    CHALLENGE,
    ERROR,
    HELLO,
    INVOCATION,
    PUBLISH,
    SUBSCRIBE,
    WELCOME,
    YIELD,
)
from relay.test.support.settings import ALL_PERMISSIONS
from relay.wire import kinds

KEYS = {"right": Ed25519PrivateKey.generate(), "wrong": Ed25519PrivateKey.generate()}
PUBLIC_KEYS = {name: key.public_key().public_bytes_raw().hex() for name, key in KEYS.items()}
USERS = [
    {"name": "service", "secret": "right", "permissions": ALL_PERMISSIONS},
    {"name": "intern", "secret": "right", "permissions": ALL_PERMISSIONS, "authrole": "intern"},
]
STAFF = {"name": "staff", "permissions": ALL_PERMISSIONS}
GUESTS = {"allow_anonymous": True, "anonymous": {"permissions": {}}}
REFUSE = object()
KEY_METHODS = ["cryptosign", "cryptosign2"]


def answer_challenge(method, password, details):
    if method == "ticket":
        return password
    if method == "cryptosign":
        return KEYS[password].sign(bytes.fromhex(details["challenge"])).hex() + details["challenge"]
    if method == "cryptosign2":
        return cryptosign2.answer(KEYS[password], details)
    if "salt" in details:
        password = salted_key(password, details["salt"], details["iterations"], details["keylen"])
    return cra_signature(password, details["challenge"])


class ProcedureTestCase(SynchronousTestCase):
    def start(self, result, auth=None, **procedures):
        """Start a node whose procedures return ``result``."""
        self.result = result
        self.calls = []
        self.settings = {"authenticator": "app.decide", "roles": [STAFF], **procedures}
        self.node = LoginNode(self.mktemp(), wamp=USERS, procedures=self.settings, **(auth or {}))
        self.service = WampClient(self.node)
        self.service = self.log_in("wampcra", "right", "service")
        self.service.register("app.decide")

    def serve(self):
        for _, request, _, _, args, *_ in self.service.receive():
            self.calls.append(args)
            if self.result is REFUSE:
                self.service.send(ERROR, INVOCATION, request, {}, "app.refused")
            else:
                self.service.send(YIELD, request, {}, [self.result])

    def log_in(self, method, password="right", user="ann"):
        """Return a WAMP client that has joined, or None if it was refused."""
        client = WampClient(self.node)
        extra = {"pubkey": PUBLIC_KEYS.get(password), "nonce": cryptosign2.NONCE.hex()}
        client.send(HELLO, "default", {"roles": ROLES, "authmethods": [method], "authid": user, "authextra": extra})
        self.serve()
        ((code, _, details),) = client.receive()
        if code == CHALLENGE:
            client.send(AUTHENTICATE, answer_challenge(method, password, details), {})
            self.serve()
            messages = client.receive()
            if client.closed:
                return None
            ((code, _, details),) = messages
        return client if code == WELCOME else None


class ReturnedCredentialTests(ProcedureTestCase):
    def assert_admits(self, credential, expected_methods, **procedures):
        self.start({"role": "staff", **credential}, **procedures)
        methods = ("ticket", "wampcra", "cryptosign", "cryptosign2")
        attempts = [(method, password) for method in methods for password in KEYS]
        admitted = [attempt for attempt in attempts if self.log_in(*attempt)]
        self.assertEqual(admitted, [(method, "right") for method in expected_methods])

    def test_secret(self):
        self.assert_admits({"secret": "right"}, ["ticket", "wampcra"])

    def test_salted_secret(self):
        key = salted_key("right", "salt", 10, 32)
        self.assert_admits({"secret": key, "salt": "salt", "iterations": 10}, ["ticket", "wampcra"])
        self.assertIsNone(self.log_in("ticket", key))

    def test_ticket(self):
        self.assert_admits({"ticket": "right"}, ["ticket"])

    def test_pubkey(self):
        self.assert_admits({"pubkey": PUBLIC_KEYS["right"].upper()}, KEY_METHODS)

    def test_authorized_keys_override_pubkey(self):
        self.assert_admits({"authorized_keys": [PUBLIC_KEYS["right"]], "pubkey": PUBLIC_KEYS["wrong"]}, KEY_METHODS)
        self.assert_admits({"authorized_keys": [], "pubkey": PUBLIC_KEYS["wrong"]}, [])

    def test_scram_key(self):
        self.assert_admits({"stored-key": "00"}, [])

    def test_empty_credential_matches_nothing(self):
        for name in ("secret", "ticket", "pubkey"):
            self.assert_admits({name: None}, [])
            self.assert_admits({name: ""}, [])

    def test_unlisted_method_is_refused(self):
        for method in ("ticket", "wampcra"):
            self.assert_admits({"secret": "right"}, [method], methods=[method])

    def test_cryptosign_in_the_list_of_methods_decides_about_both_versions(self):
        self.assert_admits({"pubkey": PUBLIC_KEYS["right"]}, KEY_METHODS, methods=["cryptosign"])
        self.assert_admits({"pubkey": PUBLIC_KEYS["right"]}, [], methods=["ticket"])

    def test_unlisted_role_is_refused(self):
        self.assert_admits({"secret": "right"}, [], roles=[{"name": "other"}])

    def test_role_alone_approves_only_what_the_procedure_was_shown(self):
        self.start("staff")
        self.assertIsNotNone(self.log_in("ticket"))
        self.assertIsNotNone(self.log_in("cryptosign"))
        self.assertIsNone(self.log_in("wampcra", ""))

    def test_error_or_unusable_result_is_refused(self):
        for result in (REFUSE, None, False, {"authid": "a\nb"}):
            self.start(result)
            self.assertIsNone(self.log_in("ticket"))

    def test_ticket_needs_a_user_and_a_password(self):
        self.start("staff")
        self.assertIsNone(self.log_in("ticket", password=""))
        self.assertIsNone(self.log_in("ticket", user=""))

    def test_centrifuge_data_cannot_pose_as_a_challenge_request(self):
        self.start("staff")
        CentrifugeClient(self.node).send({"id": 1, "connect": {"data": {"wamp": {"method": "wampcra", "extra": {}}}}})
        self.serve()
        self.assertEqual(self.calls, [])


class GuestTests(ProcedureTestCase):
    def visit(self, result, methods=("anonymous",), **auth):
        roles = [{"name": "visitor", "permissions": {"subscribe": ["news"]}}]
        self.start(result, GUESTS | auth, methods=methods, roles=roles)
        client = self.node.start_login()
        self.serve()
        return client

    def test_procedure_assigns_name_role_and_permissions(self):
        client = self.visit({"role": "visitor", "authid": "v1"})
        self.assertEqual((identity_of(client).user, identity_of(client).known_as), ("v1", "visitor"))
        self.assertTrue(succeeds(client, kinds.SUBSCRIBE, "news"))
        self.assertFalse(succeeds(client, kinds.SUBSCRIBE, "other"))

    def test_no_order_bypasses_the_procedure(self):
        for order in (["anonymous"], ["anonymous", "procedure"], ["procedure", "anonymous-if-alone"]):
            self.assertEqual(self.visit(REFUSE, order=order).peer.closed, kinds.UNAUTHORIZED)
            self.assertIsNone(self.log_in("anonymous"))

    def test_returned_credential_is_required(self):
        self.assertEqual(self.visit({"role": "visitor", "secret": "s"}).peer.closed, kinds.UNAUTHORIZED)

    def test_needs_anonymous_access(self):
        self.assertEqual(self.visit("visitor", allow_anonymous=False).peer.closed, kinds.UNAUTHORIZED)

    def test_unverified_token_is_not_a_guest(self):
        self.visit("visitor")
        self.assertEqual(self.node.start_login(token="junk").peer.closed, kinds.UNAUTHORIZED)

    def test_procedure_is_not_asked_by_default(self):
        self.start(REFUSE, GUESTS)
        self.assertIsNotNone(self.log_in("anonymous"))

    def test_reload_closes_guests_that_were_never_approved(self):
        client = self.visit("visitor", methods=["ticket"])
        self.node.reconfigure(procedures=self.settings | {"methods": ["anonymous"]})
        self.assertEqual(client.peer.closed, kinds.REVOKED)

    def test_reload_closes_guests_whose_role_is_removed(self):
        client = self.visit("visitor")
        self.node.reconfigure(procedures=self.settings | {"roles": [{"name": "other"}]})
        self.assertEqual(client.peer.closed, kinds.REVOKED)

    def test_reload_closes_guests_with_anonymous_access(self):
        client = self.visit("visitor")
        self.node.reconfigure(allow_anonymous=False)
        self.assertEqual(client.peer.closed, kinds.REVOKED)


class UnrestrictedRoleTests(ProcedureTestCase):
    def start(self, auth=None, **procedures):
        super().start("staff", auth, **{"roles": [], **procedures})

    def connect(self, **hello):
        client = self.node.start_login(**hello)
        self.serve()
        return client

    def test_any_role_is_refused_if_none_is_listed(self):
        self.start()
        self.assertIsNone(self.log_in("ticket"))
        self.assertIsNone(self.log_in("cryptosign"))

    def test_role_without_permissions_is_refused_with_the_remedy(self):
        self.start(roles=[{"name": "staff"}])
        client = self.connect(user="ann", password="right")
        self.assertIn("the role 'staff' would have every permission; give it `permissions`", refusal_of(client))

    def test_role_with_any_restriction_is_admitted(self):
        for restriction in ({"permissions": {}}, {"rules": [{"uri": "news"}]}, {"authorizer": "app.decide"}):
            self.start(roles=[{"name": "staff", **restriction}])
            self.assertIsNotNone(self.log_in("ticket"), restriction)

    def test_role_may_be_given_everything_in_writing(self):
        self.start(roles=[STAFF])
        self.assertIsNotNone(self.log_in("ticket"))

    def connect_to_a_worker(self, **hello):
        """Connect after the configuration has been passed on as it is to a worker process."""
        hub = self.node.core.hub
        hub.reconfigure(config_from_fd(config_to_fd(hub.config, ())))
        self.node.reload()
        return self.connect(**hello)

    def test_worker_refuses_a_role_without_permissions(self):
        self.start(roles=[{"name": "staff"}])
        self.assertIn("would have every permission", refusal_of(self.connect_to_a_worker(user="ann", password="right")))

    def test_worker_refuses_a_guest_without_permissions(self):
        self.start({"allow_anonymous": True})
        self.assertIn("with every permission", refusal_of(self.connect_to_a_worker()))

    def test_role_that_the_common_authorizer_checks_is_admitted(self):
        self.start(authorizer="app.decide", authorized_roles=["staff"])
        self.assertIsNotNone(self.log_in("ticket"))

    def test_rules_for_another_realm_do_not_count(self):
        checked = {"name": "staff", "realm": "other", "rules": [{"uri": "news"}]}
        self.start(roles=[{"name": "staff", "realm": "default"}, checked])
        self.assertIsNone(self.log_in("ticket"))

    def test_guest_without_permissions_is_refused_with_the_remedy(self):
        self.start({"allow_anonymous": True})
        self.assertIn("give them `permissions` in auth.anonymous", refusal_of(self.connect()))

    def test_guest_with_permissions_is_admitted(self):
        self.start({"allow_anonymous": True, "anonymous": {"permissions": {"subscribe": ["news"]}}})
        self.assertTrue(succeeds(self.connect(), kinds.SUBSCRIBE, "news"))

    def test_guest_without_permissions_is_refused_beside_other_logins_too(self):
        self.start({"allow_anonymous": True}, authenticator="")
        self.assertIsNone(self.log_in("anonymous"))

    def test_approved_guest_needs_a_restricted_role(self):
        self.start({"allow_anonymous": True}, methods=["anonymous"])
        self.assertIn("the role 'staff'", refusal_of(self.connect()))

    def test_reload_that_removes_the_last_restriction_closes_the_session(self):
        self.start(roles=[{"name": "staff", "permissions": {}}])
        client = self.connect(user="ann", password="right")
        self.node.reconfigure(procedures=self.settings | {"roles": []})
        self.assertEqual(client.peer.closed, kinds.REVOKED)


class ConfiguredRoleTests(ProcedureTestCase):
    def test_authorizer_is_asked_about_a_configured_user(self):
        self.start(False, authorizer="app.decide", authorized_roles=["intern"])
        client = self.log_in("wampcra", user="intern")
        client.send(SUBSCRIBE, 1, {}, "salaries")
        self.serve()
        self.assertEqual([message[0] for message in client.receive()], [ERROR])

    def test_authorizer_is_told_a_dropped_name(self):
        auth = {"jwt": [JWT | {"authrole": "intern"}]}
        self.start(False, auth, authorizer="app.decide", authorized_roles=["intern"])
        client = self.node.core.connect(token=token("ann", {"subscribe": ["**"], "bind": ["{user}"]}))
        self.assertTrue(succeeds(client, kinds.BIND))
        client.send(kinds.SUBSCRIBE, "salaries")
        self.serve()
        self.assertEqual([session["authid"] for session, *_ in self.calls], ["ann"])

    def test_audience_matches_a_configured_role(self):
        self.start(REFUSE)
        client = self.log_in("wampcra", user="intern")
        client.subscribe("news")
        for option, expected in (("exclude_authrole", 0), ("eligible_authrole", 1)):
            self.service.send(PUBLISH, 9, {option: ["intern"]}, "news")
            self.assertEqual(len(client.receive()), expected)


class SessionlessGuestTests(WebCase):
    """Majula's HTTP API serves local guests without a session, so no procedure can be asked about them."""

    def publish_status(self, permissions=EVERYTHING, **procedures):
        anonymous = Anonymous(authrole="visitor", permissions=permissions)
        self.use(auth=Auth(allow_anonymous=True, anonymous=anonymous, procedures=Procedures(**procedures)))
        status, _ = self.ask("/majula/pub", {"topic": "news", "msg": "hi"})
        return status

    def test_accepted_if_no_procedure_is_responsible(self):
        self.assertEqual(self.publish_status(authenticator="app.decide"), 200)

    def test_refused_if_their_permissions_are_not_written(self):
        self.assertEqual(self.publish_status(UNSET, authenticator="app.decide"), 401)

    def test_refused_if_the_authenticator_decides_about_guests(self):
        self.assertEqual(self.publish_status(authenticator="app.decide", methods=("anonymous",)), 401)

    def test_refused_if_the_authorizer_covers_their_role(self):
        self.assertEqual(self.publish_status(authorizer="app.decide", authorized_roles=("visitor",)), 403)


class RoleOfOneRealmTests(ProcedureTestCase):
    """A client of another protocol than WAMP names no realm, and so joins the listener's."""

    def log_in_by_password(self, realm_of_role):
        self.start("staff", roles=[STAFF | {"realm": realm_of_role}])
        client = self.node.start_login(user="ann", password="right")
        self.serve()
        self.node.door.turn()
        return client.connection.session

    def test_role_in_the_realm_of_the_listener_is_found(self):
        self.assertEqual(self.log_in_by_password("default").identity.known_as, "staff")

    def test_role_in_another_realm_is_refused(self):
        self.assertIsNone(self.log_in_by_password("acme"))
