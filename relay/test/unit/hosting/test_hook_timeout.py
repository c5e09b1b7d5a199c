"""``handlers.hook_timeout_s``, on a whole node."""

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred

from relay import errors
from relay.app import use_asyncio
from relay.hooks import AWAITED
from relay.node.core import CoreService
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedLoopClock

TIMEOUT_S = 1


class Stubborn:
    """A plugin whose one hook hangs once it is armed, and approves when it is cancelled."""

    name = "shop"

    def __init__(self, hook):
        self.read_names = ["news"] if hook == "before_read" else []
        self.is_armed = False
        self.cancellations = 0
        setattr(self, hook, self.hang)

    async def hang(self, *args):
        if self.is_armed:
            self.is_armed = False
            try:
                await Deferred()
            except BaseException:  # noqa: BLE001 - that is the mistake under test
                self.cancellations += 1


@use_asyncio
class StubbornOnAsyncio(Stubborn):
    pass


class TimeoutCase(InProcessCase):
    def create_clock(self):
        clock = ThreadedLoopClock()
        self.addCleanup(clock.close)
        return clock

    def stop(self):
        if self.service.running:  # One test has several nodes, each with a loop of its own.
            super().stop()

    def start_with(self, plugin, timeout_s=TIMEOUT_S):
        self.start(plugin, handlers={"discover": False, "hook_timeout_s": timeout_s})
        self.addCleanup(self.flushLoggedErrors, errors.DeadlineExceeded)
        self.client = self.connect_outside()
        plugin.is_armed = True

    def recent_errors(self):
        return list(self.service.parts[CoreService].errors)


class GuardTests(TimeoutCase):
    def request(self, hook):
        if hook in ("accept", "authenticate"):
            return self.open_outside()
        if hook == "before_read":
            return self.client.subscribe("news")
        return self.client.publish("news", 1)

    def test_every_guard_refuses_when_its_time_runs_out(self):
        for plugin_class in (Stubborn, StubbornOnAsyncio):
            for hook in (*AWAITED, "authenticate"):
                with self.subTest(plugin_class.__name__, hook=hook):
                    plugin = plugin_class(hook)
                    self.start_with(plugin)
                    error = self.assertRaises(errors.RelayError, self.wait, self.request(hook))
                    self.assertIn("has not answered in time", str(error))
                    self.assertEqual(plugin.cancellations, 1)
                    self.stop()

    def test_later_messages_of_the_session_go_on(self):
        self.start_with(Stubborn("before_message"))
        first = ensureDeferred(self.client.publish("news", 1))
        self.wait(self.client.publish("news", 2))
        self.assertTrue(self.failureResultOf(first, errors.Unavailable).value.temporary)

    def test_error_says_where_the_hook_waited(self):
        self.start_with(Stubborn("before_publish"))
        self.assertRaises(errors.Unavailable, self.wait, self.client.publish("news", 1))
        [error] = self.recent_errors()
        self.assertIn("more than 1 s (handlers.hook_timeout_s)", error.message)
        self.assertIn("await Deferred()", error.traceback)

    def test_there_is_no_limit_by_default(self):
        plugin = Stubborn("before_publish")
        self.start_with(plugin, timeout_s=0)
        ensureDeferred(self.client.publish("news", 1)).addErrback(lambda failure: failure.trap(errors.RelayError))
        self.pass_time(5)
        self.assertEqual((plugin.cancellations, self.recent_errors()), (0, []))


class NotificationTests(TimeoutCase):
    def test_hung_tick_is_cancelled_so_that_the_next_one_runs(self):
        ticks = []

        class Ticking:
            name = "shop"

            async def tick(self, now_s):
                try:
                    await Deferred()
                except CancelledError:
                    ticks.append(now_s)
                    raise

        self.start_with(Ticking())
        self.wait_until(lambda: len(ticks) == 2)
        self.assertEqual([error.count for error in self.recent_errors()], [2])
