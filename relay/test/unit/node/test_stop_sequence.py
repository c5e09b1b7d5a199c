"""Tests for what a stopping node waits for, and for how long, on a simulated clock."""

import contextlib

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent
from zope.interface import implementer

from relay.client.options import ClientOptions
from relay.config import Config, Timing
from relay.hosting.host import CLEANUP_S_MAX
from relay.interfaces import IRelayPlugin
from relay.node.checks.config import problems
from relay.node.stop_deadline import GRACE_S
from relay.node.storage import StorageService
from relay.test.support.fixtures.in_process import Gate, InProcessCase

FOR_EVER_S = 1e6
WITHOUT_RESUMPTION = ClientOptions(resume=False, close_timeout_s=0.1)


@implementer(IRelayPlugin)
class Plugin:
    """Appends to the test's ``events``. ``durations_s`` says how long each of its methods takes."""

    def __init__(self, case, name="shop", **durations_s):
        self.name = name
        self._case = case
        self._durations_s = durations_s

    async def _run(self, method):
        self._case.events.append(f"{self.name}.{method} began")
        try:
            if method in self._durations_s:
                await deferLater(self._case.clock, self._durations_s[method])
        finally:
            self._case.events.append(f"{self.name}.{method} ended")

    def routes(self):
        return [Orders(self)] if self.name == "shop" else []

    async def start(self, node):
        await self._run("start")

    async def stop(self):
        await self._run("stop")

    async def session_ended(self, session, reason):
        if "session_ended" in self._durations_s:
            await self._run("session_ended")


class Orders:
    def __init__(self, plugin):
        self._plugin = plugin

    async def save(self) -> None:
        await self._plugin._run("save")
        self._plugin._case.events.append("saved")

    async def wait(self) -> None:
        try:
            await Deferred()
        finally:
            await self._plugin._run("clean_up")


class FailingPlugin(Plugin):
    async def start(self, node):
        raise ValueError("the database is down")


class ServingPlugin(Plugin):
    async def start(self, node):
        self._stopping = Deferred()
        await self._stopping

    def stop(self):
        self._stopping.callback(None)


class StopCase(InProcessCase):
    def setUp(self):
        self.events = []

    def start_node(self, *plugins, **timing):
        handlers = {"discover": False}
        self.start(*plugins, handlers=handlers, timing={"unready_s": 0, "drain_s": 0, **timing})

    def begin_stop(self):
        self.began_s = self.clock.seconds()
        self.stopped = self.service.stopService()

    def assert_stops_after(self, expected_s):
        self.wait(self.stopped)
        self.assertApproximates(self.clock.seconds() - self.began_s, expected_s, 0.35)

    def call(self, client, name):
        Deferred.fromCoroutine(client.call(name, timeout_s=600)).addErrback(lambda failure: None)
        self.pass_time(0.1)

    def give_job(self, worker, **options):
        """Have ``worker`` begin a job that lasts until the returned gate is opened."""
        gate = Gate()
        self.wait(worker.consume("jobs", gate, credits=5, **options))
        self.producer = self.connect()
        self.wait(self.producer.enqueue("jobs", "first"))
        self.wait_until(lambda: gate.seen)
        return gate


class PushTests(StopCase):
    def push(self, name):
        self.wait(self.connect_outside(WITHOUT_RESUMPTION).push(name, procedure=name))

    def test_handler_finishes_before_the_plugin_stops(self):
        self.start_node(Plugin(self, save=2))
        self.push("orders.save")
        self.begin_stop()
        self.assert_stops_after(2)
        self.assertLess(self.events.index("saved"), self.events.index("shop.stop began"))

    def test_handler_that_never_returns_gets_three_seconds_even_with_a_long_deadline(self):
        self.start_node(Plugin(self), stop_max_s=55)
        self.push("orders.wait")
        self.begin_stop()
        self.assert_stops_after(3)

    def test_handler_can_be_given_longer(self):
        self.start_node(Plugin(self, save=8), push_drain_s=10, stop_max_s=55)
        self.push("orders.save")
        self.begin_stop()
        self.assert_stops_after(8)
        self.assertIn("saved", self.events)

    def test_handler_can_be_cancelled_at_once(self):
        self.start_node(Plugin(self), push_drain_s=0)
        self.push("orders.wait")
        self.begin_stop()
        self.assert_stops_after(0)

    def test_deadline_shortens_the_handlers_time(self):
        self.start_node(Plugin(self), push_drain_s=10, stop_max_s=9)
        self.push("orders.wait")
        self.begin_stop()
        self.assert_stops_after(6)

    def test_longer_time_needs_a_deadline(self):
        [problem] = problems(Config(timing=Timing(push_drain_s=10)))
        self.assertRegex(problem, "^timing.push_drain_s.*set timing.stop_max_s")

    def test_handler_that_never_returns_can_still_clean_up(self):
        self.start_node(Plugin(self, clean_up=2))
        self.push("orders.wait")
        self.begin_stop()
        self.assert_stops_after(5)

    def test_handler_that_has_had_its_time_while_a_job_ran_is_not_awaited(self):
        self.start_node(Plugin(self))
        self.give_job(self.connect_outside(WITHOUT_RESUMPTION))
        self.push("orders.wait")
        self.begin_stop()
        self.assert_stops_after(6)


class JobTests(StopCase):
    def outside_worker(self):
        return self.connect_outside(WITHOUT_RESUMPTION)

    def test_running_job_is_acknowledged_before_the_node_stops(self):
        self.start_node()
        gate = self.give_job(self.outside_worker())
        self.begin_stop()
        self.pass_time(3)
        gate.open()
        self.assert_stops_after(3)
        self.assertEqual(self.hub.metrics.queue_acked, 1)

    def test_no_new_job_is_delivered(self):
        self.start_node()
        gate = self.give_job(self.outside_worker())
        self.begin_stop()
        self.wait(self.producer.enqueue("jobs", "second"))
        self.pass_time(1)
        self.assertEqual(gate.seen, ["first"])

    def test_job_can_call_an_idle_provider(self):
        self.start_node()
        self.wait(self.outside_worker().register("price", lambda call: 7))
        worker = self.outside_worker()
        self.give_job(worker)
        self.begin_stop()
        self.pass_time(1)
        self.assertEqual(self.wait(worker.call("price")).value, 7)

    def test_job_gets_six_seconds_without_a_deadline(self):
        self.start_node()
        self.give_job(self.outside_worker())
        self.begin_stop()
        self.assert_stops_after(6)

    def test_job_gets_longer_while_a_call_is_running(self):
        self.start_node(Plugin(self))
        gate = self.give_job(self.outside_worker())
        self.call(self.outside_worker(), "orders.wait")
        self.begin_stop()
        self.pass_time(15)
        gate.open()
        self.assert_stops_after(20)
        self.assertEqual(self.hub.metrics.queue_acked, 1)

    def test_job_gets_all_but_the_reserve_of_a_deadline(self):
        self.start_node(stop_max_s=55)
        self.give_job(self.outside_worker())
        self.begin_stop()
        self.assert_stops_after(45)

    def test_short_handover_time_also_limits_jobs(self):
        self.start_node(handover_max_s=1)
        self.give_job(self.outside_worker())
        self.begin_stop()
        self.assert_stops_after(1)

    def test_idle_consumer_adds_no_wait(self):
        self.start_node()
        self.wait(self.outside_worker().consume("jobs", Gate()))
        self.begin_stop()
        self.assert_stops_after(0)

    def test_expired_lease_adds_no_wait(self):
        self.start_node()
        consumer = self.wait(self.outside_worker().consume("jobs", lambda job: None, ack="explicit", lease_s=1))
        self.wait(self.connect().enqueue("jobs", "first"))
        self.pass_time(0.1)
        self.wait(consumer.stop())
        self.pass_time(3)
        self.begin_stop()
        self.assert_stops_after(0)

    def test_in_process_job_gets_the_same_time(self):
        self.start_node(stop_max_s=55)
        gate = self.give_job(self.connect())
        self.begin_stop()
        self.pass_time(30)
        gate.open()
        self.assert_stops_after(30)
        self.assertEqual(self.hub.metrics.queue_acked, 1)

    def test_in_process_client_keeps_a_limit_of_its_own(self):
        self.start_node(Plugin(self), stop_max_s=55)
        gate = self.give_job(self.connect(options=ClientOptions(close_timeout_s=5.0)))
        self.begin_stop()
        self.pass_time(5.3)
        self.assertIn("shop.stop began", self.events)
        gate.open()

    def test_log_says_what_is_awaited_and_given_up(self):
        self.start_node()
        self.give_job(self.outside_worker())
        with capturedLogs() as events:
            self.begin_stop()
            self.wait(self.stopped)
        first, second = [line for line in map(formatEvent, events) if "running jobs" in line]
        self.assertEqual(first, "waiting for up to 6 s for running jobs")
        self.assertRegex(second, r"no longer waiting for running jobs, 6\.0 s .* timing\.stop_max_s")


class HookTests(StopCase):
    def test_session_ended_finishes_before_stop(self):
        self.start_node(Plugin(self, session_ended=2))
        self.connect_outside(WITHOUT_RESUMPTION)
        self.begin_stop()
        self.assert_stops_after(2)
        self.assertEqual(self.events[-3:-1], ["shop.session_ended ended", "shop.stop began"])

    def test_session_that_nobody_can_resume_ends_once(self):
        self.start_node(Plugin(self, session_ended=0.5, stop=2), resume_window_s=1)
        self.connect_outside()
        self.begin_stop()
        self.wait(self.stopped)
        self.assertEqual(self.events[2:5], ["shop.session_ended began", "shop.session_ended ended", "shop.stop began"])
        self.assertEqual(self.events.count("shop.session_ended began"), 1)

    def test_coroutine_that_waits_for_stop_does_not_use_up_a_long_deadline(self):
        class Looping:
            name = "looping"
            is_stopped = False

            async def start(plugin, node):  # noqa: N805
                while not plugin.is_stopped:
                    with contextlib.suppress(Exception):
                        await deferLater(self.clock, 0.1)

            def stop(plugin):  # noqa: N805
                plugin.is_stopped = True

        self.start_node(Looping(), stop_max_s=55)
        self.begin_stop()
        self.assert_stops_after(GRACE_S + CLEANUP_S_MAX)

    def test_session_ended_gets_six_seconds_without_a_deadline(self):
        self.start_node(Plugin(self, session_ended=FOR_EVER_S))
        self.connect_outside(WITHOUT_RESUMPTION)
        self.begin_stop()
        self.assert_stops_after(6)

    def test_clean_up_of_a_cancelled_handler_finishes_before_stop(self):
        self.start_node(Plugin(self, clean_up=2), handover_max_s=1)
        self.call(self.connect(), "orders.wait")
        self.begin_stop()
        self.wait(self.stopped)
        self.assertEqual(self.events[-3:-1], ["shop.clean_up ended", "shop.stop began"])

    def test_hook_that_holds_a_request_is_cancelled_before_stop(self):
        plugin = Plugin(self, before_publish=FOR_EVER_S)
        plugin.before_publish = lambda session, message: plugin._run("before_publish")
        self.start_node(plugin, handover_max_s=1)
        publishing = self.connect_outside(WITHOUT_RESUMPTION).publish("news", 1)
        Deferred.fromCoroutine(publishing).addErrback(lambda failure: None)
        self.pass_time(0.1)
        self.stop()
        self.assertEqual(self.events[-3:-1], ["shop.before_publish ended", "shop.stop began"])

    def test_new_waits_add_nothing_to_a_call_that_has_used_its_time(self):
        self.start_node(Plugin(self, session_ended=FOR_EVER_S, clean_up=FOR_EVER_S))
        self.call(self.connect_outside(WITHOUT_RESUMPTION), "orders.wait")
        self.begin_stop()
        self.assert_stops_after(20)

    def test_stop_is_not_cut_short_without_a_deadline(self):
        self.start_node(Plugin(self, stop=100))
        self.begin_stop()
        self.assert_stops_after(100)

    def test_deadline_reserves_time_for_stop(self):
        self.start_node(Plugin(self, session_ended=FOR_EVER_S, clean_up=FOR_EVER_S, stop=1.5), stop_max_s=9)
        self.call(self.connect_outside(WITHOUT_RESUMPTION), "orders.wait")
        self.begin_stop()
        self.assert_stops_after(6.6 + 1.5)

    def test_stop_that_overruns_leaves_time_for_the_others_and_the_stores(self):
        self.start_node(Plugin(self), Plugin(self, "slow", stop=FOR_EVER_S), stop_max_s=9)
        self.begin_stop()
        self.assert_stops_after(8.4)
        self.assertEqual(self.events[-4:], ["slow.stop began", "slow.stop ended", "shop.stop began", "shop.stop ended"])
        self.assertFalse(self.service.parts[StorageService].running)


class StartTests(StopCase):
    def test_stop_waits_for_a_running_start(self):
        self.start_node(Plugin(self, start=3))
        self.begin_stop()
        self.assert_stops_after(3)
        self.assertEqual(self.events, ["shop.start began", "shop.start ended", "shop.stop began", "shop.stop ended"])

    def test_overdue_start_is_not_waited_for(self):
        self.start_node(ServingPlugin(self))
        self.clock.advance(60)
        self.begin_stop()
        self.assert_stops_after(0)

    def test_endless_start_can_be_cancelled_and_later_plugins_are_left_alone(self):
        self.start_node(Plugin(self, start=FOR_EVER_S), Plugin(self, "later"), stop_max_s=55)
        self.begin_stop()
        self.assert_stops_after(6)
        self.assertEqual(self.events, ["shop.start began", "shop.start ended", "shop.stop began", "shop.stop ended"])
        self.assertEqual(self.fatal_errors, [])

    def test_failed_start_stops_only_the_earlier_plugins_once(self):
        self.start_node(Plugin(self), FailingPlugin(self, "failing"), Plugin(self, "later"))
        self.stop()
        self.assertEqual(self.events, ["shop.start began", "shop.start ended", "shop.stop began", "shop.stop ended"])
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)
