"""Tests for ``@singleton``: on a whole node, and with the two kinds of election between several nodes."""

import asyncio
import contextlib
import json
import sys
import threading
from pathlib import Path

import msgspec
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.testing import MemoryReactorClock
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.app import singleton, use_asyncio
from relay.app.tasks import singletons_of
from relay.cli.config_check import examine
from relay.client import LeaseLost
from relay.client.coordination.cancel_scope import Aborted
from relay.config import Config, Handlers
from relay.errors import ConfigError
from relay.hosting.invocation import current_invocation
from relay.hosting.threads import REACTOR_POOL, ThreadWork
from relay.keys.candidacy import ELECTED, STANDBY
from relay.node.core import CoreService
from relay.node.deployment import Deployment
from relay.node.service import NodeServices
from relay.node.single_process import SingleProcess
from relay.node.singletons.elections import LightElections, StrictElections
from relay.node.singletons.service import SingletonService
from relay.node.singletons.task import Phase, SingletonTask
from relay.node.stop_deadline import StopDeadline
from relay.node.storage import StorageService
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.coordination import CoordinationCase
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedLoopClock

TTL_S = 5
MESH = {"secret": "a secret that only this test of a mesh uses"}


class Recorder:
    """A plugin that appends to ``events``, which several instances may share."""

    name = "recorder"

    def __init__(self, label="task", events=None):
        self.label = label
        self.events = [] if events is None else events

    async def record_until(self, awaitable):
        self.events.append(f"{self.label} began")
        try:
            await awaitable
        finally:
            self.events.append(f"{self.label} ended")


class Strict(Recorder):
    @singleton
    async def work(self, token):
        self.token = token
        await self.record_until(Deferred())


class Light(Recorder):
    @singleton(light=True)
    async def work(self):
        await self.record_until(Deferred())


class CatchingExceptions(Recorder):
    caught = Exception

    @singleton
    async def work(self):
        self.events.append(f"{self.label} began")
        try:
            while not getattr(self, "is_tired", False):
                with contextlib.suppress(self.caught):
                    await Deferred()
        finally:
            self.events.append(f"{self.label} ended")


class CatchingEverything(CatchingExceptions):
    caught = (Exception, Aborted)


class WithThread(Recorder):
    """Has a thread, as far as its invocation knows, until ``end_thread`` is called."""

    @singleton
    async def work(self):
        invocation = current_invocation()
        thread = ThreadWork(invocation, REACTOR_POOL, print)
        thread.thread_id = threading.get_ident()
        self.end_thread = lambda: invocation.remove_thread(thread)
        await self.record_until(Deferred())


class DecoratorTests(SynchronousTestCase):
    def test_method_can_be_called_directly(self):
        plugin = Light()
        Deferred.fromCoroutine(plugin.work())
        self.assertEqual(plugin.events, ["task began"])

    def test_inherited_methods_are_found_without_evaluating_properties(self):
        class Child(Strict):
            @property
            def broken(self):
                raise AssertionError

        self.assertEqual(list(singletons_of(Child())), ["work"])

    def test_plain_function_is_refused(self):
        self.assertRaises(TypeError, singleton, lambda self: None)

    def test_light_method_cannot_ask_for_a_token(self):
        self.assertRaises(TypeError, singleton(light=True), Strict.work)


class NodeTests(InProcessCase):
    def state(self):
        [state] = self.service.parts[SingletonService].states()
        return state

    def test_runs_after_the_plugin_has_started(self):
        starting = Deferred()
        plugin = Strict()
        plugin.start = lambda node: starting
        self.start(plugin)
        self.pass_time(1)
        self.assertEqual(plugin.events, [])
        starting.callback(None)
        self.pass_time(3 * TTL_S)
        self.assertEqual(plugin.events, ["task began"])

    def test_state_names_the_node(self):
        self.start(Strict())
        self.pass_time(1)
        state = self.state()
        node_id = self.connect().welcome.node
        self.assertEqual((state.name, state.phase, state.leader), ("recorder.work", Phase.RUNNING, node_id))

    def test_ends_before_the_plugin_stops(self):
        plugin = Strict()
        plugin.stop = lambda: plugin.events.append("stop")
        self.start(plugin)
        self.pass_time(1)
        self.stop()
        self.assertEqual(plugin.events, ["task began", "task ended", "stop"])

    def test_light_election_on_a_node_that_is_alone(self):
        plugin = Light()
        self.start(plugin)
        self.pass_time(2.5)
        self.assertEqual(plugin.events, ["task began"])

    def test_failures_are_retried_with_back_off(self):
        times = []
        case = self

        class Failing(Recorder):
            @singleton
            async def work(self):
                times.append(case.clock.seconds())
                raise ValueError("no database")

        self.start(Failing())
        self.pass_time(8)
        self.assertEqual([round(time - times[0]) for time in times], [0, 1, 3, 7])
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 4)
        self.assertEqual((self.state().failures, self.state().last_error), (4, "ValueError: no database"))

    def test_cancellation_of_something_else_is_a_failure(self):
        class Cancelling(Recorder):
            @singleton
            async def work(self):
                self.events.append("began")
                raise CancelledError

        plugin = Cancelling()
        self.start(plugin)
        self.pass_time(2)
        self.assertEqual(len(self.flushLoggedErrors(CancelledError)), 2)

    def test_method_that_returns_is_not_called_again(self):
        class Once(Recorder):
            @singleton
            async def work(self):
                self.events.append("ran")

        plugin = Once()
        self.start(plugin)
        self.pass_time(3 * TTL_S)
        self.assertEqual((plugin.events, self.state().phase), (["ran"], Phase.FINISHED))

    def test_method_that_never_ends_does_not_block_the_shutdown(self):
        class Stubborn(Recorder):
            @singleton
            async def work(self):
                while True:
                    try:
                        await Deferred()
                    except CancelledError:
                        self.events.append("ignored")

        plugin = Stubborn()
        self.start(plugin)
        self.pass_time(1)
        self.stop()
        self.assertEqual((plugin.events, self.state().phase), (["ignored"], Phase.STOPPED))

    def test_thread_that_outlives_its_lease_is_a_problem_of_the_node(self):
        self.start(WithThread())
        self.pass_time(1)
        client = self.connect()
        lease = max(entry.lease for entry in self.wait(client.keys.range("$election/", bytes)))
        self.wait(client.call("$raft.lease_revoke", {"lease": lease}))
        self.pass_time(2)
        self.assertEqual([problem.kind for problem in self.service.parts.problems()], ["application"])


@use_asyncio
class Locking(Recorder):
    async def start(self, node):
        self.client = await node.connect()

    @singleton
    async def work(self):
        try:
            async with self.client.lock("job") as self.lock, asyncio.TaskGroup() as group:
                group.create_task(self.record_until(asyncio.sleep(1000)))
        except LeaseLost:
            self.events.append("lost")


class AsyncioNodeTests(InProcessCase):
    """A task that runs on asyncio holds a lock through the node's own client."""

    def create_clock(self):
        clock = ThreadedLoopClock()
        self.addCleanup(clock.close)
        return clock

    def setUp(self):
        self.plugin = Locking()
        self.start(self.plugin)
        self.pass_time(3 * TTL_S)

    def test_lost_lock_cancels_the_block(self):
        self.wait(self.connect().call("$raft.lease_revoke", {"lease": self.plugin.lock.id}))
        self.pass_time(0.5)
        self.assertEqual(self.plugin.events, ["task began", "task ended", "lost"])

    def test_stopping_node_cancels_the_task(self):
        self.stop()
        self.assertEqual((self.plugin.events, self.clock.loop_errors), (["task began", "task ended"], []))


class MeshTests(SynchronousTestCase):
    def build(self, plugin):
        """Create the service for a mesh's configuration, but without the mesh's links."""
        settings = {"data": self.mktemp(), "store": {"kind": "memory"}, "mesh": MESH}
        config = msgspec.convert(settings, Config)
        classes = (StorageService, CoreService, SingletonService)
        deployment = Deployment(config, SingleProcess())
        return NodeServices(config, MemoryReactorClock(), classes, deployment=deployment, host_plugins=[plugin])

    def test_config_check_reports_a_strict_election(self):
        self.patch(sys, "path", list(sys.path))
        file = Path(self.mktemp() + ".json")
        file.write_text(json.dumps({"mesh": MESH, "handlers": {"plugins": [f"{__name__}:Strict"]}}))
        errors, _ = examine(str(file), {})
        self.assertIn("@singleton(light=True)", "".join(errors))

    def test_light_election_is_accepted(self):
        self.assertTrue(self.build(Light()).has_service(SingletonService))

    def test_strict_election_on_a_mesh_is_refused(self):
        error = self.assertRaises(ConfigError, self.build, Strict())
        self.assertIn("recorder.work", str(error))
        self.assertIn("@singleton(light=True)", str(error))


def deadline_from_now(clock, stop_max_s=None):
    deadline = StopDeadline(clock, lambda: stop_max_s)
    deadline.start()
    return deadline


def start_task(case, plugin, elections, clock):
    task = SingletonTask("recorder.work", plugin, singletons_of(plugin)["work"], elections, clock)
    task.start()
    case.addCleanup(lambda: Deferred.fromCoroutine(task.stop(deadline_from_now(clock))) and None)
    return task


class StrictElectionTests(CoordinationCase):
    def setUp(self):
        super().setUp()
        self.events = []

    def join(self, node, plugin_class=Strict):
        """Start the task on ``node``. Each campaign needs a new client."""
        clients = [self.connect(node) for _ in range(3)]
        self.newest_client = clients[-1]
        elections = StrictElections(lambda: succeed(clients.pop()), f"n{node}", Config())
        plugin = plugin_class(f"n{node}", self.events)
        task = start_task(self, plugin, elections, self.clock)
        self.addCleanup(self.end_campaign, task)
        self.pass_time(0.3)
        return plugin, task

    def end_campaign(self, task):
        """The collector would otherwise close the suspended coroutines in any order, during a later test."""
        self.cluster.cut.clear()
        self.wait(task.stop(deadline_from_now(self.clock)), within_s=30)
        self.pass_time(1)

    def test_standby_knows_where_the_task_runs(self):
        self.join(2)
        _, standby = self.join(3)
        self.assertEqual((self.events, standby.state.phase, standby.state.leader), (["n2 began"], Phase.WAITING, "n2"))

    def test_stopping_node_hands_over_at_once(self):
        _, task = self.join(2)
        self.join(3)
        self.wait(task.stop(deadline_from_now(self.clock)), within_s=0.3)
        self.pass_time(0.2)
        self.assertEqual(self.events, ["n2 began", "n2 ended", "n3 began"])

    def test_successor_of_a_cut_off_node_starts_in_time_with_a_greater_token(self):
        first, _ = self.join(2)
        second, _ = self.join(3)
        self.cluster.cut.add(2)
        self.until(lambda: "n3 began" in self.events, within_s=TTL_S + 2)
        self.assertEqual(self.events, ["n2 began", "n2 ended", "n3 began"])
        self.assertGreater(second.token, first.token)

    def test_node_that_has_lost_campaigns_again(self):
        self.join(2)
        self.cluster.cut.add(2)
        self.pass_time(TTL_S + 1)
        self.cluster.cut.clear()
        self.until(lambda: self.events == ["n2 began", "n2 ended", "n2 began"])

    def test_method_that_swallows_its_cancellation_does_not_run_on(self):
        class Swallowing(Recorder):
            @singleton
            async def work(self):
                try:
                    await self.record_until(Deferred())
                except CancelledError:
                    return

        _, task = self.join(2, Swallowing)
        self.cluster.cut.add(2)
        self.pass_time(TTL_S - 0.2)
        self.assertEqual(task.state.phase, Phase.WAITING)

    def test_asyncio_task_cleans_up_before_the_handover(self):
        @use_asyncio
        class SlowCleanup(Recorder):
            @singleton
            async def work(self):
                try:
                    await asyncio.sleep(1000)
                finally:
                    await self.record_until(asyncio.sleep(0.6))

        _, task = self.join(2, SlowCleanup)
        self.join(3)
        self.wait(task.stop(deadline_from_now(self.clock)))
        self.pass_time(0.2)
        self.assertEqual(self.events, ["n2 began", "n2 ended", "n3 began"])

    def test_long_cleanup_is_not_cancelled_again(self):
        case = self

        class SlowCleanup(Recorder):
            @singleton
            async def work(self):
                try:
                    await Deferred()
                finally:
                    await case.sleep(2 * TTL_S)
                    self.events.append("saved")

        _, task = self.join(2, SlowCleanup)
        self.join(3)
        self.wait(task.stop(deadline_from_now(self.clock, stop_max_s=30)), within_s=2 * TTL_S + 1)
        self.pass_time(0.2)
        self.assertEqual(self.events, ["saved", "n3 began"])

    def test_stopping_node_keeps_the_lease_until_its_thread_has_ended(self):
        plugin, task = self.join(2, WithThread)
        self.join(3)
        self.start(task.stop(deadline_from_now(self.clock, stop_max_s=30)))
        self.pass_time(2 * TTL_S)
        self.assertNotIn("n3 began", self.events)
        plugin.end_thread()
        self.until(lambda: "n3 began" in self.events, within_s=0.3)

    def test_lease_of_a_thread_that_overruns_the_stop_expires(self):
        plugin, task = self.join(2, WithThread)
        client = self.newest_client
        self.join(3)
        self.wait(task.stop(deadline_from_now(self.clock)), within_s=7)
        self.wait(client.close())
        self.pass_time(TTL_S / 2)
        self.assertNotIn("n3 began", self.events)
        self.until(lambda: "n3 began" in self.events)
        plugin.end_thread()

    def test_method_that_catches_exceptions_is_aborted_when_the_stop_is_out_of_time(self):
        _, task = self.join(2, CatchingExceptions)
        self.join(3)
        self.wait(task.stop(deadline_from_now(self.clock)), within_s=7)
        self.pass_time(0.2)
        self.assertEqual(self.events, ["n2 began", "n2 ended", "n3 began"])

    def test_method_that_catches_exceptions_is_aborted_after_a_lost_lease(self):
        _, task = self.join(2, CatchingExceptions)
        self.cluster.cut.add(2)
        self.until(lambda: "n2 ended" in self.events, within_s=TTL_S + 1)
        self.pass_time(1)
        self.assertEqual((task.state.phase, task.state.failures, list(task.problems())), (Phase.WAITING, 0, []))

    def test_method_that_catches_everything_is_an_error_and_a_problem_until_it_ends(self):
        plugin, task = self.join(2, CatchingEverything)
        self.cluster.cut.add(2)
        with capturedLogs() as events:
            self.pass_time(2 * TTL_S)
        (problem,) = task.problems()
        (error,) = [event for event in events if event["log_level"] is LogLevel.error]
        self.assertIn("the task recorder.work is still running", problem.message)
        self.assertIn(formatEvent(error), problem.message)
        self.assertIn("in work", error["log_traceback"])

        plugin.is_tired = True
        self.until(lambda: not list(task.problems()))

    def test_thread_that_outlives_a_lost_lease_is_a_problem_and_delays_the_next_run(self):
        plugin, task = self.join(2, WithThread)
        self.cluster.cut.add(2)
        self.pass_time(TTL_S + 1)
        self.cluster.cut.clear()
        self.pass_time(TTL_S)
        self.assertIn("a thread of the task recorder.work", next(task.problems()).message)
        self.assertEqual(self.events, ["n2 began", "n2 ended"])
        plugin.end_thread()
        self.until(lambda: self.events == ["n2 began", "n2 ended", "n2 began"])
        plugin.end_thread()

    def test_stray_cancellation_does_not_end_the_campaign(self):
        connections = [succeed(self.connect(2)), fail(CancelledError())]
        start_task(self, Strict("n2", self.events), StrictElections(connections.pop, "n2", Config()), self.clock)
        self.until(lambda: self.events == ["n2 began"])
        self.assertEqual(len(self.flushLoggedErrors(CancelledError)), 1)


class LightElectionCase(SynchronousTestCase):
    def start_nodes(self, *configs):
        self.cluster = MessageCluster(3)
        self.tasks = {}
        self.plugins = {}
        for node in self.cluster.cores:
            requests = self.cluster.messages[node].requests
            self.plugins[node] = Light()
            elections = LightElections(requests, f"n{node}", self.cluster.clock, configs[node - 1])
            self.tasks[node] = start_task(self, self.plugins[node], elections, self.cluster.clock)
        self.cluster.settle(3)

    def running(self):
        return [node for node, plugin in self.plugins.items() if plugin.events[-1:] == ["task began"]]


class LightElectionTimeoutTests(LightElectionCase):
    def start_with_timeouts(self, *timeouts_s):
        self.start_nodes(*(Config(handlers=Handlers(light_election_timeout_s=each)) for each in timeouts_s))

    def test_longer_timeout_delays_the_takeover(self):
        self.start_with_timeouts(6, 6, 6)
        self.cluster.settle(4)
        self.cluster.partition(1)
        self.cluster.settle(5)
        self.assertEqual(self.running(), [1])
        self.cluster.settle(2)
        self.assertEqual(self.running(), [1, 2])

    def test_shorter_timeout_speeds_up_the_takeover(self):
        self.start_with_timeouts(0.3, 0.3, 0.3)
        self.assertEqual(self.running(), [1])
        self.cluster.partition(1)
        self.cluster.settle(0.6)
        self.assertEqual(self.running(), [1, 2])

    def test_leader_with_a_longer_timeout_is_not_deposed(self):
        self.start_with_timeouts(9, 1.5, 1.5)
        self.cluster.settle(15)
        self.assertEqual([plugin.events for plugin in self.plugins.values()], [["task began"], [], []])


class LightElectionTests(LightElectionCase):
    def setUp(self):
        self.start_nodes(Config(), Config(), Config())

    def test_one_node_runs_it_and_the_others_know(self):
        self.assertEqual(self.running(), [1])
        self.assertEqual({task.state.leader for task in self.tasks.values()}, {"n1"})

    def test_stopping_node_hands_over_at_once(self):
        Deferred.fromCoroutine(self.tasks[1].stop(deadline_from_now(self.cluster.clock)))
        self.cluster.settle(0.1)
        self.assertEqual(self.running(), [2])

    def test_each_side_of_a_partition_runs_it_until_they_meet(self):
        self.cluster.partition(1)
        self.cluster.settle(2.2)
        self.assertEqual(self.running(), [1, 2])
        self.cluster.join(1)
        self.cluster.settle(5)
        self.assertEqual(self.running(), [2])

    def test_node_that_has_stepped_down_can_take_over_again(self):
        self.test_each_side_of_a_partition_runs_it_until_they_meet()
        self.cluster.partition(2)
        self.cluster.settle(2.2)
        self.assertIn(1, self.running())

    def test_leader_that_is_elected_again_during_its_cleanup_is_told_of_the_loss(self):
        clock = self.cluster.clock
        elections = LightElections(None, "alone", clock, Config())
        cleanup = Deferred()

        async def lead():
            async with elections.lead("report"):
                try:
                    await Deferred()
                finally:
                    await cleanup

        leading = Deferred.fromCoroutine(lead())
        self.cluster.settle(3)
        candidacy = elections._candidacies["report"]
        candidacy.set_state(STANDBY)
        clock.advance(0)
        candidacy.set_state(ELECTED)
        cleanup.callback(None)
        self.failureResultOf(leading, LeaseLost)
