"""Cancelling an invocation, its threads, and awaiting relay's Deferreds in any task."""

import asyncio
import decimal
import gc
import threading
import weakref
from contextvars import ContextVar, copy_context

from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.internet.threads import deferToThreadPool
from twisted.python.threadpool import ThreadPool
from twisted.trial.unittest import SynchronousTestCase

from relay.app import run_in_thread
from relay.hosting.asyncio_tasks import allow_deferreds_in_tasks
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind, ErrorLog
from relay.hosting.host import Host
from relay.hosting.portable_deferred import PortableDeferred
from relay.hosting.threads import track_default_executor, track_reactor_pool
from relay.test.support.entry_points import PooledClock, wrap_tasks
from relay.test.support.polling import wait_until

TENANT = ContextVar("tenant", default="nobody")


class Interrupted(BaseException):
    pass


class InvocationCase(SynchronousTestCase):
    def setUp(self):
        pool = ThreadPool(0, 1)
        pool.start()
        self.addCleanup(pool.stop)
        self.clock = PooledClock(pool)
        self.addCleanup(self.clock.close)
        track_reactor_pool(self.clock)
        track_default_executor(self.clock)
        allow_deferreds_in_tasks(self.clock.loop)
        self.host = Host(self.clock, ErrorLog(self.clock.seconds))
        self.events = []
        self.release = threading.Event()
        self.addCleanup(self.release.set)

    def start(self, function, *, in_task=False):
        entry = Entry(self.host, "shop", ErrorKind.TASK, "work", loop=self.clock.loop if in_task else None)
        invocation = entry.start(function)
        self.clock.advance(0)
        return invocation

    def run_until(self, condition):
        wait_until(lambda: self.clock.advance(0) or condition())


class CancellationTests(InvocationCase):
    async def swallow_cancellations(self):
        while True:
            try:
                await Deferred()
            except CancelledError, asyncio.CancelledError:
                self.events.append("swallowed")

    def test_invocation_that_swallows_its_cancellation_is_still_running(self):
        invocation = self.start(self.swallow_cancellations)
        invocation.cancel()
        self.assertNoResult(invocation)
        self.assertEqual((self.events, list(self.host.running)), (["swallowed"], [invocation]))

    def test_interruption_ends_it_and_is_no_error(self):
        for in_task in (False, True):
            invocation = self.start(self.swallow_cancellations, in_task=in_task)
            invocation.interrupt(Interrupted())
            self.clock.advance(0)
            self.failureResultOf(invocation, Interrupted)
        self.assertEqual((self.events, list(self.host.errors), self.host.running), ([], [], {}))

    def test_cancellation_that_nobody_requested_is_an_error(self):
        awaited = Deferred()
        invocation = self.start(lambda: awaited)
        awaited.cancel()
        self.failureResultOf(invocation, CancelledError)
        self.assertEqual([error.message for error in self.host.errors], ["CancelledError"])

    def test_finished_invocation_leaves_no_reference_cycle(self):
        gc.disable()
        self.addCleanup(gc.enable)
        for in_task in (False, True):
            awaited = Deferred()
            invocation = weakref.ref(self.start(lambda awaited=awaited: awaited, in_task=in_task))
            awaited.callback(None)
            self.clock.advance(0)
            self.assertIsNone(invocation())

    def test_entry_with_a_context_of_its_own_leaves_no_reference_cycle(self):
        gc.disable()
        self.addCleanup(gc.enable)
        context = weakref.ref(Entry(self.host, "shop", ErrorKind.CALLBACK, "news", context=copy_context()).base_context)
        self.assertIsNone(context())

    def test_task_that_is_cancelled_before_it_starts_reaches_its_first_await(self):
        async def work():
            self.events.append("started")
            await Deferred()

        invocation = Entry(self.host, "shop", ErrorKind.TASK, "work", loop=self.clock.loop).start(work)
        invocation.cancel()
        self.assertEqual(self.events, [])
        self.clock.advance(0)
        self.failureResultOf(invocation, CancelledError)
        self.assertEqual(self.events, ["started"])


class WrappedCancellationTests(CancellationTests):
    """A library has added its task factory after relay's."""

    def setUp(self):
        super().setUp()
        wrap_tasks(self.clock.loop)


class TaskTests(InvocationCase):
    def invoke_in_running_loop(self, function):
        entry = Entry(self.host, "shop", ErrorKind.TASK, "work", loop=self.clock.loop)
        self.clock.loop.call_soon(lambda: maybeDeferred(entry.invoke, function).addBoth(self.events.append))
        self.clock.loop.call_soon(self.events.append, "next callback")
        self.clock.advance(0)

    def test_task_that_never_waits_finishes_at_once(self):
        async def name_task():
            return asyncio.current_task().get_name()

        self.invoke_in_running_loop(name_task)
        self.assertEqual(self.events, ["shop.work", "next callback"])

    def test_exception_before_the_first_await_is_reported_once(self):
        async def fail():
            raise ValueError("at once")

        self.invoke_in_running_loop(fail)
        self.assertIsInstance(self.events[0].value, ValueError)
        self.assertEqual(len(list(self.host.errors)), 1)


class ThreadTests(InvocationCase):
    def assert_ends_only_with_its_thread(self, invocation):
        self.run_until(lambda: invocation.threads and invocation.threads[0].thread_id)
        invocation.cancel()
        self.clock.advance(0)
        self.failureResultOf(invocation, CancelledError)
        ended = invocation.when_ended()
        self.assertNoResult(ended)

        self.release.set()
        self.run_until(lambda: ended.called)
        self.assertEqual(self.host.running, {})

    def test_cancelled_invocation_ends_only_with_its_thread(self):
        self.assert_ends_only_with_its_thread(self.start(lambda: run_in_thread(self.release.wait)))

    def test_thread_of_asyncio_counts_too(self):
        self.assert_ends_only_with_its_thread(self.start(lambda: asyncio.to_thread(self.release.wait), in_task=True))

    def test_executor_gives_each_function_its_own_context(self):
        async def work():
            TENANT.set("ann")
            await self.clock.loop.run_in_executor(None, TENANT.set, "left behind")
            self.events.append(await self.clock.loop.run_in_executor(None, TENANT.get))

        self.start(work, in_task=True)
        self.run_until(lambda: self.events)
        self.assertEqual(self.events, ["ann"])

    def test_function_that_is_cancelled_before_it_begins_is_skipped(self):
        self.start(lambda: run_in_thread(self.release.wait))
        queued = self.start(lambda: run_in_thread(self.events.append, "ran"))
        queued.cancel()
        self.failureResultOf(queued, CancelledError)
        self.release.set()
        self.run_until(lambda: not self.host.running)
        self.assertEqual(self.events, [])

    def test_result_and_exception_of_a_thread_reach_the_caller(self):
        parsed = self.start(lambda: run_in_thread(int, "ff", base=16))
        failed = self.start(lambda: run_in_thread(int, "ff"))
        self.run_until(lambda: not self.host.running)
        self.assertEqual(self.successResultOf(parsed), 255)
        self.failureResultOf(failed, ValueError)


class DecimalContextTests(InvocationCase):
    def assert_thread_gets_a_copy(self, call_in_thread):
        def lower_precision():
            self.events.append(decimal.getcontext().prec)
            decimal.getcontext().prec = 3

        async def work():
            with decimal.localcontext(prec=12):
                await call_in_thread(lower_precision)
                await call_in_thread(lower_precision)

        invocation = self.start(work, in_task=True)
        self.run_until(lambda: invocation.called)
        self.assertEqual(self.events, [12, 12])

    def test_run_in_thread(self):
        self.assert_thread_gets_a_copy(run_in_thread)

    def test_defer_to_thread(self):
        pool = self.clock.getThreadPool()
        self.assert_thread_gets_a_copy(lambda function: deferToThreadPool(self.clock, pool, function))

    def test_run_in_executor(self):
        self.assert_thread_gets_a_copy(lambda function: self.clock.loop.run_in_executor(None, function))

    def test_to_thread(self):
        self.assert_thread_gets_a_copy(asyncio.to_thread)


class ThreadWithoutNodeTests(SynchronousTestCase):
    """An application's unit test calls its handler on an event loop of its own."""

    def test_result_arrives(self):
        async def handler():
            TENANT.set("ann")
            async with asyncio.timeout(30):
                return await run_in_thread(TENANT.get)

        self.assertEqual(asyncio.run(handler()), "ann")

    def test_wait_can_time_out(self):
        async def handler():
            release = threading.Event()
            try:
                async with asyncio.timeout(0):
                    await run_in_thread(release.wait)
            finally:
                release.set()

        with self.assertRaises(TimeoutError):
            asyncio.run(handler())
        gc.collect()
        self.assertEqual(self.flushLoggedErrors(), [])


class PortableDeferredTests(InvocationCase):
    """The tasks are created directly, as aiohttp creates its own."""

    def setUp(self):
        super().setUp()
        self.source = Deferred(lambda _: self.events.append("cancelled"))

    async def wait(self):
        return await PortableDeferred(self.source)

    def create_task(self, coroutine):
        task = asyncio.Task(coroutine, loop=self.clock.loop)
        self.clock.advance(0)
        return task

    def test_task_gets_the_result(self):
        task = self.create_task(self.wait())
        self.source.callback(7)
        self.clock.advance(0)
        self.assertEqual(task.result(), 7)

    def test_task_gets_the_exception(self):
        task = self.create_task(self.wait())
        self.source.errback(KeyError("order"))
        self.clock.advance(0)
        self.assertRaises(KeyError, task.result)

    def test_cancelling_the_task_cancels_the_deferred(self):
        task = self.create_task(self.wait())
        task.cancel()
        self.clock.advance(0)
        self.assertEqual((task.cancelled(), self.events), (True, ["cancelled"]))

    def test_twisted_coroutine_that_the_task_starts_gets_the_result(self):
        async def start_on_twisted():
            return [Deferred.fromCoroutine(self.wait())]

        [waiting] = self.create_task(start_on_twisted()).result()
        self.source.callback(7)
        self.assertEqual(self.successResultOf(waiting), 7)

    def test_twisted_coroutine_that_the_task_starts_can_be_cancelled(self):
        async def start_on_twisted():
            return [Deferred.fromCoroutine(self.wait())]

        [waiting] = self.create_task(start_on_twisted()).result()
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.assertEqual(self.events, ["cancelled"])
