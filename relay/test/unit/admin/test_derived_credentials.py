"""Tests that tickets, logins and streams never outlive the API key or token that they were derived from."""

from __future__ import annotations

import json

from twisted.internet.defer import Deferred

from relay.admin.auth import WRONG_KEY_DELAY_S, hash_of
from relay.admin.grpc.service import GrpcAdminService
from relay.admin.handlers.revocations import RevocationOperations
from relay.admin.rest import problems
from relay.admin.rest.api import RestApi
from relay.admin.schema import traces
from relay.config.api import Api, ApiKey
from relay.http.site import Route, Site
from relay.http2.status import UNAUTHENTICATED, GrpcError
from relay.protocols.http.events import EventsEndpoint
from relay.test.support.fixtures.api import REMOTE_CLIENT, ApiCase
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.credentials import CONFIG, Credentials, token
from relay.test.support.fixtures.events import KEYS, READER, EventsNode
from relay.test.support.fixtures.http import DeferredHandler, HttpConversation
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.majula_web import WebCase

KEY = "relay_" + "k" * 43
API = Api(keys=(ApiKey(name="ops", role="operate", hash=hash_of(KEY)),), login_s=20)


class DerivedCredentialTests(ApiCase):
    def make_core(self):
        return Core(CONFIG)

    def setUp(self):
        super().setUp()
        self.node = Credentials(self.mktemp(), self.core)
        self.node.reload(api=API)
        RevocationOperations(self.dispatcher, self.core.hub, self.core.sessions, self.node.revocation_sync)
        self.api = RestApi(self.dispatcher, self.node.keys, 10_000)
        self.connect()

    def connect(self):
        self.talk = HttpConversation(*self.api.routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel)

    def ticket(self, credential):
        return self.json("ticket", Authorization=f"Bearer {credential}")["ticket"]

    def login(self, credential):
        return self.json("login", Authorization=f"Bearer {credential}")["key"]

    def status(self, credential):
        self.connect()
        self.send("channel.list", method="GET", Authorization=f"Bearer {credential}")
        self.core.pass_time(1.5 * WRONG_KEY_DELAY_S)
        return self.answer().status

    def test_login_and_ticket_end_with_a_revoked_token(self):
        admin = token("ann", role="admin", jti="one")
        key = self.login(self.ticket(admin))
        unused = self.ticket(admin)
        self.assertEqual(self.status(key), 200)
        self.node.revoke(token="one")
        self.assertEqual((self.status(key), self.status(unused)), (401, 401))

    def sign_out(self, key):
        return self.json("logout", Authorization=f"Bearer {key}")

    def test_sign_out_ends_the_login_with_all_that_was_derived_from_it(self):
        for credential in (KEY, token("ann", role="read")):
            key, other_login = self.login(credential), self.login(credential)
            ended = [key, self.login(self.ticket(key)), self.ticket(key)]
            self.assertEqual(self.sign_out(key), {"missing": []})
            self.assertEqual([self.status(each) for each in ended], [401, 401, 401])
            self.assertEqual([self.status(credential), self.status(other_login)], [200, 200])

    def test_only_a_login_can_be_signed_out(self):
        self.problem(400, "logout", Authorization=f"Bearer {KEY}")

    def test_sign_outs_leave_space_for_revoked_tokens(self):
        self.node.reload(revocations_max=1)
        self.sign_out(self.login(KEY))
        self.send("logout", Authorization=f"Bearer {self.login(KEY)}")
        self.assertIn(b"too many tokens are revoked to end a login", self.answer().body)

    def test_login_ends_with_an_expired_token(self):
        key = self.login(self.ticket(token("ann", role="admin", exp=self.core.hub.unix_time() + 5)))
        self.core.pass_time(6)
        self.assertEqual(self.status(key), 401)

    def test_login_cannot_renew_itself(self):
        first = self.login(KEY)
        self.core.pass_time(15)
        second = self.login(self.ticket(first))
        self.assertEqual(self.status(second), 200)
        self.core.pass_time(5)
        self.assertEqual(self.status(second), 401)

    def test_subscription_token_gets_no_ticket(self):
        self.send("ticket", Authorization=f"Bearer {token('ann', channel='a', role='admin')}")
        self.core.pass_time(1.5 * WRONG_KEY_DELAY_S)
        self.assertEqual(self.answer().status, 401)

    def test_trace_ends_with_its_credential(self):
        closed = []
        now = self.core.hub.unix_time

        async def idle(request, caller):
            try:
                yield await Deferred()
            finally:
                closed.append(caller)

        self.dispatcher.register_stream(traces.FOLLOW, idle)
        for credential, end, text in (
            (lambda: token("ann", role="read", jti="one"), lambda: self.node.revoke(token="one"), "revoked"),
            (lambda: token("ann", role="read", exp=now() + 5), lambda: self.core.pass_time(3), "expired"),
            (lambda: self.login(KEY), lambda: self.core.pass_time(18), "login has expired"),
            (lambda: KEY, lambda: self.node.reload(api=Api()), "removed"),
        ):
            self.connect()
            closed.clear()
            self.send("trace?user=ops", method="GET", Authorization=f"Bearer {credential()}")
            self.core.pass_time(3)
            self.assertEqual(closed, [])

            end()
            self.core.pass_time(2)
            self.assertEqual(len(closed), 1)
            last = self.talk.transport.take().partition(b"event: error\n")[2].partition(b"data: ")[2].splitlines()[0]
            self.assertIn(text, json.loads(last)["message"])

    def test_trace_ends_with_a_sign_out(self):
        async def idle(request, caller):
            yield await Deferred()

        self.dispatcher.register_stream(traces.FOLLOW, idle)
        key = self.login(KEY)
        self.send("trace?user=ops", method="GET", Authorization=f"Bearer {key}")
        stream = self.talk
        self.connect()
        self.sign_out(key)
        self.core.pass_time(2)
        self.talk = stream
        self.assertIn(b"signed out", self.answer().body)

    def test_grpc_trace_ends_with_its_credential(self):
        async def idle(request, caller):
            yield await Deferred()

        async def first(replies):
            return await anext(replies)

        self.dispatcher.register_stream(traces.FOLLOW, idle)
        service = GrpcAdminService(self.dispatcher, self.node.keys, 10_000, bool, self.core.hub.wheel, {})
        (follow,) = (method.args[0] for path, method in service.methods.items() if path.endswith("/Trace"))
        for credential, end in (
            (token("ann", role="read", jti="one"), lambda: self.node.revoke(token="one")),
            (KEY, lambda: self.node.reload(api=Api())),
        ):
            parsed = DeferredHandler()
            self.talk = HttpConversation(Route("GET", "/api/v1/trace", parsed), client=REMOTE_CLIENT)
            self.send("trace", method="GET", Authorization=f"Bearer {credential}")
            waiting = Deferred.fromCoroutine(first(follow(parsed.requests[0], b"")))
            self.core.pass_time(3)
            self.assertNoResult(waiting)

            end()
            self.core.pass_time(2)
            self.assertEqual(self.failureResultOf(waiting, GrpcError).value.code, UNAUTHENTICATED)

    def open_events(self, credential):
        endpoint = EventsEndpoint(self.node.keys.identify_subscriber, problems.from_error, problems.from_http_error)
        door = ListenerHarness("http", site=Site(endpoint.routes()))
        door.listener_context.gate = self.core.gate
        request = f"GET /events?channel=news HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {credential}\r\n\r\n"
        door.connect().feed(request.encode())
        self.core.pass_time(0.1)

    def test_events_stream_of_a_token_holder_ends_with_a_sign_out(self):
        credential = token("ann", role="read")
        key = self.login(credential)
        for each in (credential, self.login(credential)):
            self.open_events(each)
        others = set(self.core.hub.sessions)
        for each in (key, self.ticket(key)):
            self.open_events(each)
        self.assertEqual(len(self.core.hub.sessions), 4)

        self.node.reload(api=API)
        self.sign_out(key)
        self.assertEqual(set(self.core.hub.sessions), others)

    def test_sign_out_refuses_an_events_stream_that_is_still_opening(self):
        key = self.login(token("ann", role="read"))
        identify = self.node.keys.identify_subscriber

        async def identify_and_sign_out(request):
            credential = await identify(request)
            self.sign_out(key)
            return credential

        self.patch(self.node.keys, "identify_subscriber", identify_and_sign_out)
        self.open_events(key)
        self.assertEqual((self.status(key), self.core.hub.sessions), (401, {}))

    def test_events_stream_of_a_login_ends_with_its_token(self):
        self.open_events(self.login(token("ann", role="read", jti="one")))
        self.assertEqual(len(self.core.hub.sessions), 1)
        self.node.revoke(token="one")
        self.assertEqual(self.core.hub.sessions, {})

    def test_events_stream_ends_with_its_key(self):
        events = EventsNode()
        listener = events.ask("?channel=news.a", Authorization=f"Bearer {READER}")
        for keys, sessions in ((KEYS, 1), (KEYS[1:], 0)):
            events.keys.configure(Api(keys=keys))
            events.core.sessions.rights.review_all()
            received = listener.receive()
            self.assertEqual(len(events.core.hub.sessions), sessions)
        self.assertIn(b"the API key was changed or removed", received)


class MajulaTests(WebCase):
    def test_streams_end_with_their_key(self):
        self.use(api=API)
        self.socket("/majula/ws/ann", far=True, Authorization=f"Bearer {KEY}")
        self.begin("/majula/sub/bob?topic=news", far=True, Authorization=f"Bearer {KEY}")
        self.pass_time(0.1)
        self.assertEqual(len(self.core.hub.sessions), 2)
        self.keys.configure(Api())
        self.core.sessions.rights.review_all()
        self.pass_time(0.1)
        self.assertEqual(self.core.hub.sessions, {})
