"""Checks that nothing grows with time or with the number of past operations, and that relay leaves no cycles.

Each test warms up, counts the process's objects, repeats its work, lets everything expire, and counts again.
"""

import asyncio
import gc
import logging
import time
from functools import partial

from twisted.internet.task import Clock, deferLater
from twisted.logger import globalLogPublisher
from twisted.python.reflect import namedAny
from twisted.trial import util
from twisted.trial.unittest import SynchronousTestCase

from relay.app import run_in_thread
from relay.client.tunnels import tunnels
from relay.errors import Denied
from relay.node import storage
from relay.node.in_process.component_callbacks import LIFECYCLE_METHODS
from relay.node.in_process.components import RESTART_S, ComponentService
from relay.node.singletons.service import SingletonService
from relay.test.support import entry_points
from relay.test.support.client_operations import find_in_python
from relay.test.support.entry_points import Behaviour, EntryPointCase
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedLoopClock
from relay.test.support.fixtures.tunnel import WAIT_S, TunnelNode
from relay.test.support.repetitions import operations, sockets
from relay.test.support.repetitions.census import Census
from relay.test.support.repetitions.exemptions import BOUNDED_CACHES, is_exempt
from relay.test.support.repetitions.scene import SETTINGS, AsyncioGatekeeper, Ending, Gatekeeper, Scene
from relay.wire import kinds

REPETITIONS = 3
ROUNDS_MAX = 4
EXPIRY_S = 70
"""Longer than every lifetime in these tests, plus the minute that the slowest sweep takes."""
ONCE_IN_A_PROCESS = ("start", "stop")
UNIX_START_S = 1_800_000_000


class RepetitionMixin:
    # Trial keeps every warning, and txaio causes one with each call of asyncio.iscoroutinefunction.
    suppress = (util.suppress(category=DeprecationWarning, module=r"txaio\."),)

    def setUp(self):
        super().setUp()
        # A test runner would keep the logged errors.
        self.patch(globalLogPublisher, "_observers", [])
        self.patch(logging.root, "handlers", [logging.NullHandler()])
        self.census = self.enterContext(Census(BOUNDED_CACHES))

    def assert_leaves_nothing(self, steps, when_warm=entry_points.nothing):
        """Repeat the functions in ``steps``, whose keys describe them."""
        for step in steps.values():
            step()
        self.expire()
        when_warm()
        counts = self.census.count()

        # A periodic task may be under way during one count, but a leak shows in every round.
        cycles = {}
        growth = None
        for _ in range(ROUNDS_MAX):
            cycles = self.run_round(steps) | cycles
            earlier_counts, counts = counts, self.census.count()
            added = {what: count for what, count in (counts - earlier_counts).items() if count >= REPETITIONS}
            growth = {what: count for what, count in added.items() if growth is None or what in growth}
            if not growth:
                break

        findings = [f"{count} more {what}" for what, count in growth.items()]
        findings += [f"a cycle after {name}: {cycle}" for cycle, name in cycles.items() if not is_exempt(cycle)]
        if findings:
            self.fail("\n".join(["the work has left something behind:", *findings]))

    def run_round(self, steps):
        """Repeat each step, and return the cycles that were left, each with the name of a step that left it."""
        cycles = {}
        for name, step in steps.items():
            for _ in range(REPETITIONS):
                step()
            if name in LIFECYCLE_METHODS:
                gc.collect()  # These replace the component's session, which Autobahn builds of cycles.
            cycles = dict.fromkeys(self.census.collect_cycles(generation=0), name) | cycles
        self.expire()
        return dict.fromkeys(self.census.collect_cycles(), "expiry") | cycles


class FakeTimeMixin(RepetitionMixin):
    expiry_step_s = 2

    def setUp(self):
        super().setUp()
        self.clock = Clock()
        self.patch(time, "time", lambda: UNIX_START_S + self.clock.seconds())
        self.patch(storage, "monotonic_with_suspend", lambda: self.clock.seconds())

    def expire(self):
        for _ in range(0, EXPIRY_S, self.expiry_step_s):
            self.clock.advance(self.expiry_step_s)


class TwistedClientTests(FakeTimeMixin, InProcessCase):
    gatekeeper = Gatekeeper
    is_inside = False

    def create_clock(self):
        clock = ThreadedLoopClock()
        self.addCleanup(clock.close)
        return clock

    def setUp(self):
        super().setUp()
        self.patch(time, "sleep", operations.ignore)  # There are no threads to wait for.
        gatekeeper = self.gatekeeper()
        self.start(gatekeeper, **SETTINGS)
        self.wait_until(lambda: hasattr(gatekeeper, "client"))
        self.scene = Scene(self, gatekeeper, self.is_inside)

    def perform(self, operation):
        self.scene.run(operation(self.scene))

    def repeat(self, operations, ending=Ending.SUCCESS):
        self.scene.ending = ending
        self.assert_leaves_nothing({each.__name__: partial(self.perform, each) for each in operations})

    def test_requests_that_succeed(self):
        self.repeat(operations.REQUESTS)

    def test_requests_that_are_refused(self):
        self.repeat(operations.REQUESTS, Ending.REFUSAL)
        self.assertIn("Denied", self.scene.outcomes)

    def test_requests_that_time_out(self):
        self.repeat(operations.REQUESTS, Ending.TIMEOUT)
        self.assertIn("DeadlineExceeded", self.scene.outcomes)

    def test_requests_that_are_cancelled(self):
        self.repeat(operations.REQUESTS, Ending.CANCELLATION)
        self.assertIn("CancelledError", self.scene.outcomes)

    def test_requests_that_lose_their_session(self):
        self.repeat(operations.REQUESTS, Ending.LOST_SESSION)
        self.assertIn("ConnectionClosed", self.scene.outcomes)

    def test_callbacks_and_sessions(self):
        self.repeat(operations.STORIES)

    def test_reconnections(self):
        """These are kept apart, because a new session would hide what other operations leave in the old one."""
        self.repeat([operations.resume, operations.leave_a_job_unsettled])

    def test_idle_objects(self):
        self.expiry_step_s = 1  # The renewal of a lease takes several steps.
        tasks = self.scene.run(operations.open_everything(self.scene))
        self.pass_time(1)
        self.assert_leaves_nothing({})
        self.assertEqual([number for number, task in enumerate(tasks) if task.called], [])


class AsyncioClientTests(TwistedClientTests):
    gatekeeper = AsyncioGatekeeper


class InProcessClientTests(AsyncioClientTests):
    is_inside = True


def refuse():
    raise Denied("refused")


def crash():
    raise ZeroDivisionError


class PlainEntryPointTests(FakeTimeMixin, EntryPointCase):
    style = entry_points.PLAIN
    real_step_s = 0

    def repeat(self, behaviour, after=entry_points.nothing):
        def invoke(name):
            self.invoke(name, behaviour)
            after()

        self.start_node()
        names = [name for name in self.entry_points if name not in ONCE_IN_A_PROCESS]
        names.sort(key=lambda name: name not in LIFECYCLE_METHODS)  # Their collections must hide nothing else.
        self.assert_leaves_nothing({name: partial(invoke, name) for name in names})

    # These replace the triggers that would start another node.

    async def _trigger_on_state(self):
        client = await self.node.connect(on_state=self.script.function("on_state"))
        await client.close()

    async def _trigger_singleton(self):
        (task,) = self.service.parts[SingletonService]._tasks
        task._is_stopping = True
        task._campaigning.cancel()
        await task._campaigning
        task._is_stopping = False
        task.start()

    def _restart_component(self):
        (runner,) = self.service.parts[ComponentService].runners
        runner.connection.node_side.close(kinds.INTERNAL)
        self.pass_time(RESTART_S + 0.1)

    def _trigger_of_group(self, name):
        return self._restart_component if name in LIFECYCLE_METHODS else super()._trigger_of_group(name)

    def hang(self):
        return deferLater(self.clock, 3)

    def test_code_that_returns(self):
        self.repeat(Behaviour(entry_points.nothing))

    def test_code_that_refuses(self):
        self.repeat(Behaviour(refuse))

    def test_code_that_crashes(self):
        self.repeat(Behaviour(crash))

    def test_code_that_crashes_before_it_waits(self):
        self.repeat(Behaviour(entry_points.nothing, first=crash))

    def test_code_whose_thread_crashes(self):
        def is_idle():
            return not any(invocation.threads for invocation in self.core.host.running)

        self.repeat(Behaviour(partial(run_in_thread, crash)), partial(self.wait_until, is_idle))

    def test_code_that_times_out(self):
        self.settings = {"handlers": {"discover": False, "hook_timeout_s": 0.05}}
        self.repeat(Behaviour(self.hang), lambda: self.clock.advance(3))

    def test_code_that_is_cancelled(self):
        def cancel():
            for invocation in list(self.core.host.running):
                # A subscription's callback shares the task of its reader, which ends only with the node.
                if not invocation.entry.source.startswith(("<Subscription", "<Pushes")):
                    invocation.cancel()

        self.repeat(Behaviour(self.hang), cancel)


class TwistedEntryPointTests(PlainEntryPointTests):
    style = entry_points.TWISTED


class AsyncioEntryPointTests(PlainEntryPointTests):
    style = entry_points.ASYNCIO

    def hang(self):
        return asyncio.sleep(3)


class SocketTests(RepetitionMixin, SynchronousTestCase):
    """The node has a process of its own, and its ordinary store and reactor."""

    def setUp(self):
        super().setUp()
        self.patch(tunnels, "AGAIN_S_MAX", 0.1)
        node = TunnelNode(sockets.SETTINGS)
        self.addCleanup(node.close)
        self.loop = self.enterContext(asyncio.Runner(loop_factory=asyncio.new_event_loop)).get_loop()
        self.site = sockets.Site(node.start())
        self.addCleanup(self.wait, self.site.stack.aclose)
        self.wait(self.site.start)

    def wait(self, function, *args):
        return self.loop.run_until_complete(asyncio.wait_for(function(*args), WAIT_S))

    def expire(self):
        self.wait(asyncio.sleep, 0.5)

    def test_connections_tunnels_and_workers(self):
        steps = {each.__name__: partial(self.wait, each, self.site) for each in sockets.OPERATIONS}
        self.assert_leaves_nothing(steps, when_warm=partial(self.wait, self.site.client.call, "cycles.watch"))
        in_node = self.wait(self.site.client.call, "cycles.report").value
        self.assertEqual([cycle for cycle in in_node if not is_exempt(cycle)], [])


class CompletenessTests(SynchronousTestCase):
    def test_every_documented_operation_is_repeated(self):
        methods = set(find_in_python())
        self.assertLessEqual({"Client.publish", "Subscription.confirmed"}, methods)
        self.assertEqual(sorted(methods - operations.COVERED), [], "add them to relay/test/support/repetitions")

    def test_every_cache_names_its_bound(self):
        for bound in BOUNDED_CACHES.values():
            self.assertIsNotNone(namedAny(bound))
