"""Tests for what reaches a plugin before its ``start`` has finished."""

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred

from relay.app import use_asyncio
from relay.errors import AuthUnavailable, Unavailable
from relay.hosting.start_gate import HOLD_S_MAX
from relay.node.auth import AuthService
from relay.test.support.fakes_app import FakePeer
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedLoopClock
from relay.wire.handshake import Hello


class Stock:
    def __init__(self, shop):
        self._shop = shop

    def note(self, text: str) -> str:
        self._shop.events.append(text)
        return text


class EagerShop:
    name = "shop"

    def __init__(self, *hooks):
        self.events = []
        self.may_finish = Deferred()
        for hook in hooks:
            setattr(self, hook, lambda *_, hook=hook: self.events.append(hook))

    def routes(self):
        return [Stock(self)]

    async def start(self, node):
        await self.may_finish
        self.events.append("started")


@use_asyncio
class Shop(EagerShop):
    pass


class StartGateTests(InProcessCase):
    def create_clock(self):
        clock = ThreadedLoopClock()
        self.addCleanup(clock.close)
        return clock

    def start_shop(self, *hooks, **settings):
        self.shop = Shop(*hooks)
        self.start(self.shop, **settings)

    def begin(self, request):
        async def run():
            return await request

        result = ensureDeferred(run())
        self.pass_time(0.1)
        return result

    def finish_start(self):
        self.shop.may_finish.callback(None)
        self.pass_time(0.1)

    def test_calls_and_pushes_wait_in_their_order(self):
        self.start_shop()
        client = self.connect_outside()
        first = self.begin(client.call("stock.note", "first"))
        self.begin(client.push("stock.note", "second"))
        self.begin(client.call("stock.note", "third"))
        self.finish_start()
        self.assertEqual(self.shop.events, ["started", "first", "second", "third"])
        self.assertEqual(self.wait(first).value, "first")

    def test_call_times_out_without_running(self):
        self.start_shop()
        call = self.begin(self.connect_outside().call("stock.note", "early", timeout_s=2 * HOLD_S_MAX))
        self.pass_time(HOLD_S_MAX)
        error = self.failureResultOf(call, Unavailable).value
        self.assertEqual((error.outcome, error.temporary), ("not_done", True))
        self.finish_start()
        self.assertEqual(self.shop.events, ["started"])

    def test_accepted_push_does_not_time_out(self):
        self.start_shop()
        self.begin(self.connect_outside().push("stock.note", "early"))
        self.pass_time(HOLD_S_MAX)
        self.finish_start()
        self.assertEqual(self.shop.events, ["started", "early"])

    def test_cancelled_call_does_not_run(self):
        self.start_shop()
        call = self.begin(self.connect_outside().call("stock.note", "early"))
        call.cancel()
        self.failureResultOf(call, CancelledError)
        self.pass_time(0.1)
        self.finish_start()
        self.assertEqual(self.shop.events, ["started"])

    def test_number_of_waiting_calls_is_limited(self):
        self.start_shop(handlers={"discover": False, "running_max": 1})
        client = self.connect_outside()
        self.begin(client.call("stock.note", "first")).addErrback(lambda failure: failure.trap(Unavailable))
        second = self.begin(client.call("stock.note", "second"))
        self.assertIn("running_max", str(self.failureResultOf(second, Unavailable).value))
        self.finish_start()

    def test_stopping_node_runs_nothing_that_waits(self):
        self.start_shop("session_started")
        self.begin(self.connect_outside().push("stock.note", "early"))
        self.stop()
        self.finish_start()
        self.assertEqual(self.shop.events, [])

    def test_hooks_wait(self):
        self.start_shop("session_started", "before_publish")
        publication = self.begin(self.connect_outside().publish("news", "early"))
        self.finish_start()
        self.wait(publication)
        self.assertEqual(self.shop.events, ["started", "session_started", "before_publish"])

    def test_tick_is_skipped(self):
        self.start_shop("tick")
        self.pass_time(2.5)
        self.finish_start()
        self.assertEqual(self.shop.events, ["started"])

    def test_login_times_out_with_a_temporary_error(self):
        self.start_shop("authenticate")
        login = self.begin(self.service.parts[AuthService]._chain.identify(Hello(), FakePeer(), "default"))
        self.pass_time(HOLD_S_MAX)
        self.failureResultOf(login, AuthUnavailable)
        self.finish_start()
        self.assertEqual(self.shop.events, ["started"])

    def test_start_can_call_its_own_handler(self):
        class CallingShop(Shop):
            async def start(self, node):
                client = await node.connect()
                await client.call("stock.note", "own")
                self.events.append("started")

        shop = CallingShop()
        self.start(shop)
        self.pass_time(0.1)
        self.assertEqual(shop.events, ["own", "started"])

    def test_plugin_without_asyncio_is_called_at_once(self):
        shop = EagerShop()
        self.start(shop)
        self.wait(self.connect_outside().call("stock.note", "early"))
        self.assertEqual(shop.events, ["early"])
