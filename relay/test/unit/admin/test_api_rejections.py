"""Tests that the requests which the API refuses appear among the rejections and the traces."""

from twisted.internet.defer import CancelledError, Deferred

from relay.admin.dispatcher import Caller
from relay.admin.handlers.traces import TraceOperations
from relay.admin.monitoring.rejection_log import RejectionLog
from relay.admin.schema.traces import Follow
from relay.config import Config, Limits
from relay.config.api import Api
from relay.test.support.fixtures.api import RULES, ApiCase, key
from relay.test.support.fixtures.core import Core
from relay.wire import kinds

KEYS = (
    key("shop", role="publish"),
    key("narrow", role="publish", names=("orders.*",)),
    key("reader", role="read"),
    key("tenant", role="publish", realm="acme"),
)


class RefusalTests(ApiCase):
    def make_core(self):
        return Core(Config(channels=RULES, limits=Limits(frame_bytes_max=1024)))

    def setUp(self):
        super().setUp()
        hub = self.core.hub
        self.use(Api(keys=KEYS, request_bytes_max=4096))
        self.rejections = self.dispatcher.rejections = RejectionLog(hub.unix_time, 10)
        hub.on_refused = self.rejections.request
        self.traces = []
        following = Deferred.fromCoroutine(self.follow(TraceOperations(self.dispatcher, hub, Api())))
        self.addCleanup(following.addErrback(lambda failure: failure.trap(CancelledError)).cancel)

    async def follow(self, operations):
        async for trace in operations.follow(Follow(), Caller(name="test", realm="default")):
            self.traces.append((trace.name, trace.outcome))

    def post(self, secret, path, body=b"{}"):
        """Return the rejections and the traces that a request has caused."""
        self.core.pass_time(0.1)
        self.traces.clear()
        self.send(path, body, Authorization=f"Bearer {secret}")
        self.core.store()
        self.core.pass_time(0.1)
        self.answer()
        return [(row.error, row.name, row.user, row.count) for row in self.rejections], self.traces

    def assert_refused(self, secret, path, body, error, name):
        self.assertEqual(self.post(secret, path, body), ([(error, name, f"key {secret}", 1)], [(name, "refused")]))

    def test_name_that_the_key_lacks(self):
        self.assert_refused("narrow", "publish/news", b"1", "denied", "news")
        self.assertIn("api.keys", next(iter(self.rejections)).cure)

    def test_reserved_name_is_no_matter_of_the_key(self):
        self.assert_refused("shop", "publish/$SYS", b"1", "denied", "$SYS")
        self.assertNotIn("api.keys", next(iter(self.rejections)).cure)

    def test_key_that_may_only_read(self):
        self.assert_refused("reader", "publish/news", b"1", "denied", "news")

    def test_known_key_is_refused_in_the_same_way(self):
        self.post("reader", "whoami")
        self.assert_refused("reader", "publish/news", b"1", "denied", "news")

    def test_push_to_an_offline_user(self):
        self.assert_refused("shop", "push", b'{"name": "note", "user": "bob"}', "no_receiver", "note")

    def test_call_without_a_provider(self):
        self.assert_refused("shop", "call/sum", b"1", "no_provider", "sum")

    def test_conflict_that_the_store_finds_later_is_recorded_once(self):
        self.post("shop", "publish/durable.a?idempotency_key=k", b"1")
        self.assert_refused("shop", "publish/durable.a?idempotency_key=k", b"2", "conflict", "durable.a")

    def test_message_that_is_too_large(self):
        self.assert_refused("shop", "publish/news", b"1" * 2000, "limit", "news")

    def test_channel_of_a_broadcast(self):
        self.assert_refused("narrow", "broadcast", b'{"channels": ["news"]}', "denied", "news")

    def test_step_of_a_batch(self):
        self.assert_refused("shop", "batch", b'{"steps": [{"call": {"name": "sum"}}]}', "no_provider", "sum")

    def test_request_that_is_too_large(self):
        self.assertEqual(self.post("shop", "publish", b"1" * 5000)[0], [("too_large", "", "", 1)])

    def test_invalid_requests(self):
        self.post("shop", "publish", b'{"chanel": "news"}')
        self.post("shop", "publish/news?text=1")
        self.assertEqual(self.post("shop", "publish", b"{")[0], [("bad_body", "", "key shop", 3)])

    def test_invalid_request_is_not_quoted(self):
        self.post("shop", "publish", b'{"hunter2": 1}')
        self.post("shop", "publish", b'{"channel": "news", "codec": "hunter2"}')
        self.assertNotIn("hunter2", str(list(self.rejections)))
        self.assertIn("the field codec", next(iter(self.rejections)).text)

    def test_tenant_cannot_write_to_the_pages_of_another_realm(self):
        _, traces = self.post("tenant", "publish", b'{"channel": "news", "realm": "default"}')
        self.assertEqual(([row.realm for row in self.rejections], traces), (["acme"], []))

    def test_providers_own_error_is_no_rejection(self):
        provider = self.core.connect("bob")
        provider.send(kinds.REGISTER, "sum")
        self.send("call/sum", b"1", Authorization="Bearer shop")
        provider.send(kinds.ERROR, seq=provider.receive(kinds.PULL)[0].seq)
        self.assertEqual((self.answer().status, list(self.rejections)), (422, []))
