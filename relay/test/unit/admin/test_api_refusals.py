"""Tests for the limits of API credentials: logging users out, streams, and keys in Centrifugo's headers."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import WRONG_KEY_DELAY_S, caller_for, hash_of
from relay.admin.schema.sessions import REVOKE_TOKEN, RevokeToken
from relay.config.api import ApiKey
from relay.errors import Denied, Unauthenticated
from relay.http.message import HttpError
from relay.http.site import Route
from relay.test.support.fixtures.api import REMOTE_CLIENT
from relay.test.support.fixtures.credentials import Credentials, issuer, token
from relay.test.support.fixtures.http import DeferredHandler, HttpConversation


def request_with(header):
    handler = DeferredHandler()
    conversation = HttpConversation(Route("GET", "/", handler), client=REMOTE_CLIENT)
    conversation.transport.feed(f"GET / HTTP/1.1\r\nHost: a\r\n{header}\r\n\r\n".encode())
    return handler.requests[0]


class LogoutKeyTests(SynchronousTestCase):
    """A key with the role ``publish`` has the name ``ann``."""

    def revoke(self, may_log_out=True, **request):
        key = ApiKey(name="site", hash=hash_of("relay_k"), role="publish", names=("ann",), may_log_out=may_log_out)
        dispatcher = Credentials(self.mktemp()).dispatcher
        return dispatcher.execute(REVOKE_TOKEN, RevokeToken(**request), caller_for("site", key, b"site"))

    def test_logs_out_its_own_user(self):
        self.successResultOf(self.revoke(user="ann", issuer_time_us=1))

    def test_needs_the_setting(self):
        self.failureResultOf(self.revoke(may_log_out=False, user="ann"), Denied)

    def test_cannot_log_out_another_user(self):
        self.failureResultOf(self.revoke(user="bob"), Denied)

    def test_cannot_revoke_a_token_by_id(self):
        self.failureResultOf(self.revoke(token="one"), Denied)


class StreamTests(SynchronousTestCase):
    def assert_ends_after(self, **changes):
        async def idle():
            yield await Deferred()

        async def follow():
            caller = await node.keys.identify_caller(request_with(f"Authorization: Bearer {token('ann', role='read')}"))
            await anext(node.keys.while_valid(caller, idle()))

        node = Credentials(self.mktemp())
        stream = Deferred.fromCoroutine(follow())
        node.core.pass_time(2)
        self.assertNoResult(stream)
        node.reload(jwt=issuer(**changes))
        node.core.pass_time(2)
        self.failureResultOf(stream, Unauthenticated)

    def test_ends_when_the_token_loses_its_role(self):
        self.assert_ends_after(role_claim="")

    def test_ends_when_the_token_loses_its_permissions(self):
        self.assert_ends_after(permissions={})


class UnknownKeyTests(SynchronousTestCase):
    def setUp(self):
        self.node = Credentials(self.mktemp())

    def assert_unauthorized(self, pending):
        result = Deferred.fromCoroutine(pending)
        self.node.core.pass_time(2 * WRONG_KEY_DELAY_S)
        self.assertEqual(self.failureResultOf(result, HttpError).value.status, 401)

    def test_in_the_header_of_centrifugo(self):
        self.assert_unauthorized(self.node.keys.identify_backend_caller(request_with("X-API-Key: wrong")))

    def test_for_an_event_stream(self):
        self.assert_unauthorized(self.node.keys.identify_subscriber(request_with("Authorization: Bearer wrong")))

    def test_ticket_of_a_cluster_on_a_single_node(self):
        request = request_with(f"Authorization: Bearer relay_{'k' * 43}-2")
        self.assert_unauthorized(self.node.keys.identify_caller(request))
