"""Tests for plugins with ``@use_asyncio``, on a real event loop with a fake clock."""

from __future__ import annotations

import asyncio
import sys

import anyio
import attrs
from twisted.internet.defer import CancelledError, Deferred, DeferredLock
from twisted.internet.task import Clock

from relay.app import Application, Context, route, use_asyncio
from relay.config import Auth, Handlers
from relay.core.auth.chain import AuthenticatorChain
from relay.errors import ApplicationError, Cancelled, ConfigError, Denied, InternalError, Unauthenticated, Unavailable
from relay.hooks import Hooks
from relay.hosting.asyncio_choice import uses_asyncio
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind
from relay.hosting.host import CLEANUP_S_MAX
from relay.hosting.invocation import current_loop
from relay.test.support.asyncio_clock import LoopClock
from relay.test.support.fakes_app import FakePeer, identity
from relay.test.support.fixtures.app import AppTestCase
from relay.test.support.repetitions.census import Census
from relay.wire import kinds
from relay.wire.handshake import Hello
from relay.wire.message import Message


class Plain:
    name = "shop"

    def __init__(self, **hooks):
        self.__dict__.update(hooks)


@use_asyncio
class OnAsyncio(Plain):
    pass


class AsyncioTestCase(AppTestCase):
    def setUp(self):
        super().setUp()
        self.clock = LoopClock()
        self.addCleanup(lambda: self.assertEqual(self.clock.loop_errors, []))
        self.addCleanup(self.clock.close)
        self.app = Application(self.node, Handlers(running_max=10), self.clock, self.metrics)
        self.events = []
        self.gate = Deferred(lambda _: self.events.append("gate cancelled"))

    def serve(self, function, plugin_class=OnAsyncio):
        """Register ``function`` as the procedure ``run``."""

        @route("")
        class Procedures:
            def run(self): ...

        procedures = Procedures()
        procedures.run = function
        self.app.use([plugin_class(routes=lambda: [procedures])])

    def start(self, function, plugin_class=OnAsyncio):
        """Call ``function`` as a handler, and return the responder once it cannot go on."""
        self.serve(function, plugin_class)
        answer = self.call("run")
        self.clock.settle()
        return answer

    def cancel(self, answer):
        answer.fail(Cancelled())
        answer.on_cancel()
        self.clock.settle()

    def bodies(self, answer):
        self.clock.settle()
        self.assertIsNone(answer.error)
        return [body for body, _, _ in answer.replies]

    async def wait_at_gate(self):
        try:
            return await self.gate
        except BaseException as error:
            self.events.append(type(error))
            raise


class HandlerTests(AsyncioTestCase):
    def test_cancellation_just_after_a_result_leaves_no_cycle(self):
        async def run():
            await self.gate
            raise asyncio.CancelledError

        self.serve(run)
        with Census(caches=()) as census:
            answer = self.call("run")
            self.clock.settle()
            self.gate.callback(None)
            self.cancel(answer)
            del answer
            self.assertEqual(census.collect_cycles(), set())

    def test_awaits_asyncio_and_twisted_in_one_function(self):
        async def run(ctx: Context):
            await asyncio.sleep(1)
            await ctx.sleep(1)
            return await self.gate

        answer = self.start(run)
        self.clock.pump([1, 1])
        self.gate.callback(7)
        self.assertEqual(self.bodies(answer), [b"7"])

    def test_task_is_named_after_the_route(self):
        async def run():
            return asyncio.current_task().get_name()

        self.assertEqual(self.bodies(self.start(run)), [b"run"])

    def test_failure_of_a_deferred_reaches_the_caller(self):
        answer = self.start(self.wait_at_gate)
        self.gate.errback(ApplicationError("sold out", app_code=1410))
        self.clock.settle()
        self.assertEqual(answer.error.app_code, 1410)

    def test_plain_handler_replies_at_once(self):
        self.serve(lambda: 7)
        self.assertEqual(self.result("run"), 7)

    def test_plain_handler_may_return_a_future(self):
        future = self.clock.loop.create_future()
        answer = self.start(lambda: future)
        future.set_result(7)
        self.assertEqual(self.bodies(answer), [b"7"])

    def test_pushes_start_in_order(self):
        async def run(number: int):
            await asyncio.sleep(0)
            self.events.append(number)

        self.serve(run)
        for body in (b"1", b"2", b"3"):
            self.push("run", body)
        self.clock.settle()
        self.assertEqual(self.events, [1, 2, 3])

    def test_stream_runs_in_one_task(self):
        async def run():
            task = asyncio.current_task()
            yield await self.gate
            await asyncio.sleep(0)
            yield asyncio.current_task() is task

        answer = self.start(run)
        self.gate.callback(7)
        self.assertEqual(self.bodies(answer), [b"7", b"true", b""])

    def test_exit_fails_only_the_call(self):
        async def run():
            sys.exit(1)

        self.assertIsInstance(self.start(run).error, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(SystemExit)), 1)

    def test_blocking_time_is_measured(self):
        async def run():
            await asyncio.sleep(5)
            self.clock.rightNow += 2

        self.start(run)
        self.clock.advance(5)
        self.assertEqual(self.metrics.handler_seconds["run"], 2)

    def test_waiting_tasks_count_towards_the_limit(self):
        self.serve(self.wait_at_gate)
        answers = [self.call("run") for _ in range(11)]
        self.assertIsInstance(answers[-1].error, Unavailable)
        self.app.stop()

    def test_other_plugin_stays_eager(self):
        async def run():
            return 7

        self.app.host.loop_of(OnAsyncio())
        self.serve(run, Plain)
        self.assertEqual(self.result("run"), 7)

    def test_other_plugin_keeps_twisteds_cancellation(self):
        self.app.host.loop_of(OnAsyncio())
        self.cancel(self.start(self.wait_at_gate, Plain))
        self.assertEqual(self.events, ["gate cancelled", CancelledError])


class ChildTaskTests:
    """Tests for each way to run ``wait_at_gate`` below a handler, which subclasses implement as ``handler``."""

    def test_result(self):
        answer = self.start(self.handler)
        self.gate.callback(7)
        self.assertEqual(self.bodies(answer), [b"7"])

    def test_caller_cancels(self):
        self.cancel(self.start(self.handler))
        self.assertEqual(self.events, ["gate cancelled", asyncio.CancelledError])
        self.assertEqual(self.app.running, 0)


class DirectAwaitTests(ChildTaskTests, AsyncioTestCase):
    async def handler(self):
        return await self.wait_at_gate()


class TaskGroupTests(ChildTaskTests, AsyncioTestCase):
    async def handler(self):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self.wait_at_gate())
        return task.result()


class GatherTests(ChildTaskTests, AsyncioTestCase):
    async def handler(self):
        return (await asyncio.gather(self.wait_at_gate(), asyncio.sleep(0)))[0]


class CreateTaskTests(ChildTaskTests, AsyncioTestCase):
    async def handler(self):
        return await asyncio.create_task(self.wait_at_gate())


class TimeoutTests(ChildTaskTests, AsyncioTestCase):
    async def handler(self):
        try:
            async with asyncio.timeout(5):
                return await self.wait_at_gate()
        except TimeoutError:
            return "late"

    def test_expiry_cancels_the_deferred(self):
        answer = self.start(self.handler)
        self.clock.advance(5)
        self.assertEqual(self.bodies(answer), [b"late"])
        self.assertEqual(self.events, ["gate cancelled", asyncio.CancelledError])

    def test_deferred_with_its_own_cancellation_error(self):
        self.gate = Deferred(lambda gate: gate.errback(ConnectionAbortedError()))
        answer = self.start(self.handler)
        self.clock.advance(5)
        self.assertEqual(self.bodies(answer), [b"late"])


class WaitForNextItemTests(ChildTaskTests, AsyncioTestCase):
    async def handler(self):
        async def items():
            yield await self.wait_at_gate()

        return await asyncio.wait_for(anext(items()), 5)


class AnyioTests(ChildTaskTests, AsyncioTestCase):
    async def handler(self):
        results = []

        async def child():
            results.append(await self.wait_at_gate())

        async with anyio.create_task_group() as group:
            group.start_soon(child)
        return results[0]


class CancellationTests(AsyncioTestCase):
    def test_cancelled_stream_is_closed(self):
        async def run():
            yield 1
            yield await self.wait_at_gate()

        self.cancel(self.start(run))
        self.assertEqual(self.events, ["gate cancelled", asyncio.CancelledError])

    def test_task_that_has_not_started_reaches_its_first_await(self):
        self.serve(self.wait_at_gate)
        self.cancel(self.call("run"))
        self.assertEqual(self.events, ["gate cancelled", asyncio.CancelledError])

    def test_stopping_node_says_so(self):
        answer = self.start(self.wait_at_gate)
        self.app.stop()
        self.clock.settle()
        self.assertIsInstance(answer.error, Unavailable)

    def test_result_waits_for_the_cleanup(self):
        async def work():
            try:
                await self.gate
            finally:
                await asyncio.sleep(1)

        result = Entry(self.app.host, "shop", ErrorKind.TASK, "work", loop=self.app.host.loop_of(OnAsyncio())).start(
            work
        )
        self.clock.settle()
        result.cancel()
        self.clock.settle()
        self.assertNoResult(result)
        self.clock.advance(1)
        self.failureResultOf(result, CancelledError)

    def test_lock_that_is_granted_just_before_a_cancellation_is_released(self):
        lock = DeferredLock()
        lock.acquire()

        async def run():
            async with lock:
                await self.wait_at_gate()

        answer = self.start(run)
        lock.release()
        self.cancel(answer)
        self.assertFalse(lock.locked)
        self.assertEqual(self.events, ["gate cancelled", asyncio.CancelledError])

    def test_timeout_that_expires_just_after_the_result_does_not_cancel_later_code(self):
        async def run():
            async with asyncio.timeout(5):
                result = await self.gate
            await asyncio.sleep(1)
            return result

        answer = self.start(run)
        self.clock.loop.call_at(4, self.gate.callback, 7)
        self.clock.pump([5, 1])
        self.assertEqual(self.bodies(answer), [b"7"])


class HookTests(AsyncioTestCase):
    def hooks(self, **functions):
        return Hooks(self.clock, plugins=[OnAsyncio(**functions)])

    def test_hook_rewrites_a_message(self):
        async def before_publish(session, message):
            await asyncio.sleep(1)
            return Message(message.kind, await self.gate)

        hooks = self.hooks(before_publish=before_publish, message_names=["news"])
        result = hooks.before_publish(self.session, Message(kinds.PUBLISH, "news"))
        self.gate.callback("sports")
        self.clock.advance(1)
        self.assertEqual(self.successResultOf(result).name, "sports")

    def test_hook_rejects(self):
        async def accept(peer):
            await asyncio.sleep(1)
            raise Denied("closed")

        result = self.hooks(accept=accept).accept(None)
        self.clock.advance(1)
        self.failureResultOf(result, Denied)

    def test_plain_start_can_create_a_task_before_the_loop_runs(self):
        def start(node):
            self.task = asyncio.create_task(self.wait_at_gate())

        started = Deferred.fromCoroutine(self.hooks(start=start).start(self.node))
        self.clock.settle()
        self.successResultOf(started)
        self.gate.callback(7)
        self.clock.settle()
        self.assertEqual(self.task.result(), 7)

    def stop_during_cleanup(self, cleanup_s):
        async def tick(now_s):
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(cleanup_s)
                self.events.append("cleaned up")

        hooks = self.hooks(tick=tick, stop=lambda: self.events.append("stopped"))
        hooks.tick(0)
        return Deferred.fromCoroutine(hooks.stop())

    def test_stop_runs_after_the_cleanup_of_cancelled_tasks(self):
        stopped = self.stop_during_cleanup(1)
        self.clock.advance(1)
        self.successResultOf(stopped)
        self.assertEqual(self.events, ["cleaned up", "stopped"])

    def test_stop_does_not_wait_forever(self):
        stopped = self.stop_during_cleanup(3600)
        self.clock.advance(CLEANUP_S_MAX)
        self.successResultOf(stopped)
        self.assertEqual(len(self.log_lines("shop.tick is still running")), 1)


class AuthenticatorTests(AsyncioTestCase):
    def log_in(self, authenticate):
        plugins = [OnAsyncio(authenticate=authenticate)]
        chain = AuthenticatorChain(Auth(), self.clock, None, None, plugins, self.clock.seconds)
        result = Deferred.fromCoroutine(chain.identify(Hello(token="t"), FakePeer()))
        self.clock.advance(1)
        return result

    def test_accepts(self):
        async def authenticate(hello, peer):
            await asyncio.sleep(1)
            return identity()

        self.assertEqual(self.successResultOf(self.log_in(authenticate)).user, identity().user)

    def test_rejects(self):
        async def authenticate(hello, peer):
            await asyncio.sleep(1)
            raise Unauthenticated("unknown token")

        self.assertIn(
            "unknown token", self.failureResultOf(self.log_in(authenticate), Unauthenticated).getErrorMessage()
        )


class ChoiceTests(AsyncioTestCase):
    def test_subclass_inherits_the_choice(self):
        self.assertTrue(uses_asyncio(type("Subclass", (OnAsyncio,), {})))

    def test_choice_survives_a_decorator_that_copies_the_class(self):
        self.assertTrue(uses_asyncio(attrs.define(use_asyncio(type("Copied", (), {})))))

    def test_function_cannot_be_decorated(self):
        with self.assertRaisesRegex(TypeError, "decorates the class of a plugin"):
            use_asyncio(self.wait_at_gate)

    def test_reactor_without_a_loop(self):
        with self.assertRaisesRegex(ConfigError, "the plugin shop has @use_asyncio.*--reactor=asyncio"):
            Hooks(Clock(), plugins=[OnAsyncio()])

    def test_loop_is_left_alone_without_the_decorator(self):
        Hooks(self.clock, plugins=[Plain()])
        self.assertIsNone(self.clock.loop.get_task_factory())

    def test_task_factory_of_the_application_is_still_used(self):
        def factory(loop, coroutine, **options):
            self.events.append("created")
            return asyncio.Task(coroutine, loop=loop, **options)

        self.clock.loop.set_task_factory(factory)
        self.start(lambda: asyncio.sleep(0))
        self.assertEqual(self.events, ["created"])

    def test_current_loop_in_a_child_task(self):
        async def child():
            self.events.append(current_loop())

        async def run():
            await asyncio.create_task(child())

        self.start(run)
        self.assertEqual(self.events, [self.clock.loop])

    def test_current_loop_in_a_callback(self):
        async def run():
            self.clock.loop.call_soon(lambda: self.events.append(current_loop()))

        self.start(run)
        self.assertEqual(self.events, [None])


class AdviceTests(AsyncioTestCase):
    """The log names the decorator when a handler fails for lack of it."""

    def advice_for(self, function, plugin_class=Plain):
        self.serve(function, plugin_class)
        self.clock.loop.call_soon(self.call, "run")
        self.clock.settle()
        self.assertEqual(len(self.flushLoggedErrors()), 1)
        return self.log_lines("@relay.app.use_asyncio")

    def test_future(self):
        async def run():
            await self.clock.loop.create_future()

        self.assertTrue(self.advice_for(run))

    def test_timeout(self):
        async def run():
            async with asyncio.timeout(1):
                await self.gate

        self.assertTrue(self.advice_for(run))

    def test_anyio(self):
        async def run():
            with anyio.fail_after(1):
                await self.gate

        self.assertTrue(self.advice_for(run))

    def test_no_running_loop(self):
        async def run():
            await asyncio.sleep(1)

        self.serve(run, Plain)
        self.call("run")
        self.flushLoggedErrors(RuntimeError)
        self.assertTrue(self.log_lines("@relay.app.use_asyncio"))

    def test_start(self):
        hooks = Hooks(self.clock, plugins=[Plain(start=lambda node: asyncio.sleep(1))])
        failure = self.failureResultOf(Deferred.fromCoroutine(hooks.start(self.node)), ConfigError)
        self.flushLoggedErrors(RuntimeError)
        self.assertIn("use_asyncio", failure.getErrorMessage())

    def test_not_for_an_unrelated_error(self):
        async def run():
            raise RuntimeError("out of stock")

        self.assertEqual(self.advice_for(run), [])

    def test_not_if_the_plugin_has_the_decorator(self):
        async def run():
            await asyncio.create_task(7)

        self.assertEqual(self.advice_for(run, OnAsyncio), [])
