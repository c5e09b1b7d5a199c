"""Handlers and hooks that return an awaitable instead of awaiting it."""

from twisted.internet.defer import Deferred, ensureDeferred, fail

from relay import errors
from relay.app import route
from relay.node.core import CoreService
from relay.test.support.fixtures.in_process import InProcessCase


@route("")
class Orders:
    def __init__(self):
        self.gate = Deferred()
        self.ran = []

    async def _work(self):
        self.ran.append("work")
        return "done"

    async def deferred(self):
        return self.gate

    async def coroutine(self):
        return self._work()

    def failed(self):
        return fail(errors.Denied("closed"))


class Shop:
    name = "shop"
    read_names = ("news",)

    def __init__(self):
        self.orders = Orders()

    def routes(self):
        return [self.orders]

    async def start(self, node):
        return Deferred()  # As from ``LoopingCall.start``, which is not waited for.

    async def before_read(self, session, channel):
        return self.orders.gate


class ReturnedAwaitableTests(InProcessCase):
    def setUp(self):
        self.plugin = Shop()
        self.orders = self.plugin.orders
        self.start(self.plugin)
        self.core = self.service.parts[CoreService]
        self.client = self.connect_outside()

    def test_call_waits_for_the_deferred_that_a_coroutine_returns(self):
        reply = ensureDeferred(self.client.call("deferred"))
        self.pass_time(0.1)
        self.orders.gate.callback(7)
        self.assertEqual(self.wait(reply).value, 7)

    def test_coroutine_that_a_coroutine_returns_is_run(self):
        self.assertEqual(self.wait(self.client.call("coroutine")).value, "done")
        self.wait(self.client.push("coroutine"))
        self.assertEqual(self.orders.ran, ["work", "work"])

    def test_hook_waits_for_the_deferred_that_it_returns(self):
        subscribed = ensureDeferred(self.client.subscribe("news").confirmed())
        self.pass_time(0.1)
        self.assertNoResult(subscribed)
        self.orders.gate.callback(None)
        self.wait(subscribed)

    def test_start_does_not(self):
        self.assertTrue(self.core.hooks.has_started(self.plugin))

    def test_deferred_that_has_failed_already_does_not_reject_a_push(self):
        self.assertEqual(self.wait(self.client.push("failed")).reached, 1)
        self.assertEqual([error.message for error in self.core.errors], ["Denied: closed"])
