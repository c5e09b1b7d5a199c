"""Tests for the role, realm and time of login that an identity gets, and for how long it keeps them."""

import msgspec
from h2.connection import H2Connection
from twisted.internet.defer import Deferred, succeed
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.admin.dispatcher import AdminDispatcher
from relay.admin.grpc.schema import method_name
from relay.admin.grpc.service import GrpcAdminService
from relay.admin.key_sessions import ApiKeySessions
from relay.admin.schema.sessions import REVOKE_TOKEN, SessionsChanged
from relay.config.api import Api, ApiCertificate, ApiKey
from relay.config.auth import Anonymous, ListenerAnonymous
from relay.core.auth.passwords import generate_password
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.errors import Unauthenticated
from relay.http.message import HttpPeer, Response
from relay.http.site import Route, Site
from relay.protocols.grpc import GrpcServer
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.http import DeferredHandler, HttpConversation
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.logins import JWT, WEBHOOK, LoginNode, identity_of, succeeds
from relay.test.support.samples.grpc_headers import HEAD
from relay.wire import kinds
from relay.wire.grpc_lengths import add_length_prefix
from relay.wire.handshake import Hello

PASSWORD, HASH = generate_password()
ANN = {"name": "ann", "password_scrypt": HASH.line()}
KEY = "A" * 43 + "="


def stored(identity, without=()):
    """Return ``identity`` after storage or migration, by a version that lacks the fields in ``without``."""
    record = IdentityRecord.of(identity)
    for name in without:
        del record.said[name]
    return msgspec.msgpack.decode(msgspec.msgpack.encode(record), type=IdentityRecord).identity()


class RoleTests(SynchronousTestCase):
    def assert_role_follows(self, settings, **hello):
        node = LoginNode(self.mktemp(), lambda body: {"user": "ann"}, **settings("staff"))
        client = FakeClient(node.core)
        client.peer.key = KEY
        client.hello(**hello)
        before = stored(identity_of(client))
        self.assertEqual((before.known_as, before.role), ("staff", ""))
        for role in ("intern", "", "admin"):
            node.reconfigure(**settings(role))
            self.assertEqual((identity_of(client).authrole, identity_of(client).role), (role, ""))
            self.assertEqual(node.chain.revalidate(before).authrole, role)

    def test_password(self):
        self.assert_role_follows(lambda role: {"static": [ANN | {"authrole": role}]}, user="ann", password=PASSWORD)

    def test_key(self):
        self.assert_role_follows(lambda role: {"keys": [{"name": "ann", "key": KEY, "authrole": role}]})

    def test_token(self):
        self.assert_role_follows(lambda role: {"jwt": [JWT | {"authrole": role}]}, token=token("ann", authrole="x"))

    def test_webhook(self):
        self.assert_role_follows(lambda role: {"http": [WEBHOOK | {"authrole": role}]})

    def test_anonymous(self):
        self.assert_role_follows(lambda role: {"anonymous": {"authrole": role}})

    def test_listener_overrides_the_anonymous_role(self):
        for role, expected in (("", "visitor"), ("kiosk", "kiosk")):
            settings = ListenerAnonymous(access="public", authrole=role).applied_to(Anonymous(authrole="visitor"))
            self.assertEqual(settings.authrole, expected)

    def test_api_key_session_ends_when_its_role_changes(self):
        def api(role):
            return Api(keys=(ApiKey(name="k", hash=hash_of("relay_k"), session_listeners=("a",), authrole=role),))

        keys = ApiKeySessions(api("staff"))
        identity = keys.identify(Hello(token="relay_k"), "a")
        self.assertEqual(identity.known_as, "staff")
        keys.configure(api("intern"))
        self.assertRaises(Unauthenticated, keys.review, identity)

    def test_certificate_session_ends_when_its_role_changes(self):
        def api(role):
            return Api(certificates=(ApiCertificate(name="ops", role="read", authrole=role),))

        keys = LoginNode(self.mktemp()).keys
        keys.configure(api("staff"))
        handler = DeferredHandler()
        client = HttpPeer(host="192.0.2.7", secure=True, certificate="ops")
        HttpConversation(Route("GET", "/", handler), client=client).transport.feed(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        identity = keys.identify_subscriber(handler.requests[0])
        self.assertEqual(keys.review(identity).known_as, "staff")
        keys.configure(api("intern"))
        self.assertRaises(Unauthenticated, keys.review, identity)

    def test_claim_overrides_the_setting_and_grants_no_api_role(self):
        node = LoginNode(self.mktemp(), jwt=[JWT | {"authrole": "staff", "authrole_claim": "role"}])
        client = node.core.connect(token=token("ann", role="admin"))
        identity = node.chain.revalidate(stored(identity_of(client)))
        self.assertEqual((identity.known_as, identity.role), ("admin", ""))

    def test_malformed_claim_is_refused(self):
        node = LoginNode(self.mktemp(), jwt=[JWT | {"authrole_claim": "role"}])
        for role in (["staff"], "a\nb"):
            self.assertEqual(node.start_login(token=token("ann", role=role)).peer.closed, kinds.UNAUTHORIZED)

    def test_webhook_response_overrides_the_setting_and_grants_no_api_role(self):
        response = {"user": "ann", "authrole": "intern", "role": "admin"}
        node = LoginNode(self.mktemp(), lambda body: response, http=[WEBHOOK | {"authrole": "staff"}])
        identity = identity_of(node.core.connect())
        self.assertEqual((identity.known_as, identity.role), ("intern", ""))

    def test_guest_does_not_get_the_role_of_users(self):
        node = LoginNode(self.mktemp(), jwt=[JWT | {"authrole": "staff", "guest_permissions": {}}])
        self.assertEqual(identity_of(node.core.connect(token=token(""))).known_as, "anonymous")
        self.assertEqual(self.successResultOf(node.chain.identify_token(token(""))).known_as, "anonymous")


class LoginTimeTests(SynchronousTestCase):
    def setUp(self):
        self.node = LoginNode(self.mktemp(), http=[WEBHOOK | {"permissions": {"bind": ["bob"]}}])
        self.began_at = self.node.core.hub.unix_time()
        self.client = self.node.start_login()
        self.node.core.pass_time(1)
        self.node.application.respond({"user": "ann"})

    def test_is_taken_before_the_wait(self):
        self.assertEqual(identity_of(self.client).authenticated_at, self.began_at)

    def test_survives_bind_extension_and_storage(self):
        self.assertTrue(succeeds(self.client, kinds.BIND, user="bob"))
        self.node.core.sessions.tokens.extend(self.client.connection.session, 600)
        self.assertEqual(stored(identity_of(self.client)).authenticated_at, self.began_at)

    def test_is_unknown_in_older_records(self):
        self.assertEqual(stored(identity_of(self.client), without=["authenticated_at"]).authenticated_at, 0)


class RefusalTests(SynchronousTestCase):
    def test_revocation_during_a_wait_after_authentication(self):
        node = LoginNode(self.mktemp(), jwt=[JWT])
        lookup = Deferred()
        node.core.identify = lambda hello, peer: lookup
        client = node.start_login()
        identity = node.chain.identify(Hello(token=token("ann", jti="1")), client.peer)
        node.revoke(user="ann")
        lookup.callback(identity)
        self.assertIn("revoked", client.goodbye().text)

    def test_message_lists_only_what_the_order_reaches(self):
        node = LoginNode(self.mktemp(), order=["site"], jwt=[JWT | {"name": "site"}], static=[ANN])
        expected = "a token or password is needed; this server checks signed tokens (auth.jwt)"
        self.assertEqual(node.start_login().goodbye().text, expected)

    def test_password_that_nothing_checks_names_the_order(self):
        node = LoginNode(self.mktemp(), order=["jwt"], jwt=[JWT], static=[ANN])
        self.assertIn("(auth.order)", node.start_login(user="ann", password=PASSWORD).goodbye().text)


class ApiRealmTests(SynchronousTestCase):
    def setUp(self):
        self.node = LoginNode(self.mktemp(), jwt=[JWT | {"role_claim": "role"}])

    def caller_for(self, credential, listener_realm):
        callers = []

        async def handle(request):
            callers.append(await self.node.keys.identify_caller(request))
            return Response()

        listener = ListenerHarness("http", site=Site([Route("GET", "/", handle)]), realm=listener_realm)
        listener.connect().feed(f"GET / HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {credential}\r\n\r\n".encode())
        return callers[0]

    def test_token_without_a_realm_gets_the_listeners(self):
        self.assertEqual(self.caller_for(token("ann", role="publish"), "acme").realm, "acme")

    def test_grpc_call_gets_the_listeners_realm(self):
        realms = []

        async def revoke(request, caller):
            realms.append(caller.realm)
            return SessionsChanged(sessions=0)

        listener = ListenerHarness("grpc", realm="acme")
        dispatcher = AdminDispatcher(listener.clock)
        dispatcher.register(REVOKE_TOKEN, revoke)
        service = GrpcAdminService(dispatcher, self.node.keys, 1000, bool, listener.wheel, {})
        listener.listener_context.grpc = GrpcServer(listener.listener_context, lambda: succeed(service))
        (path,) = (path for path in service.methods if path.endswith(method_name(REVOKE_TOKEN)))

        client = H2Connection()
        client.initiate_connection()
        client.send_headers(1, [(":path", path), *HEAD, ("authorization", f"Bearer {token('ann', role='admin')}")])
        client.send_data(1, add_length_prefix(b""), end_stream=True)
        listener.connect().feed(client.data_to_send())
        listener.turn()
        self.assertEqual(realms, ["acme"])

    def test_claim_overrides_the_listener(self):
        self.assertEqual(self.caller_for(token("ann", role="publish", realm="lab"), "acme").realm, "lab")

    def test_ticket_keeps_its_realm_on_another_listener(self):
        ticket = self.node.keys.issue_key(self.caller_for(token("ann", role="publish"), "acme"), once=True)
        self.assertEqual(self.caller_for(ticket, "lab").realm, "acme")
