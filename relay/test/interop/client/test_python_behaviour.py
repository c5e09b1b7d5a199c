"""Client behaviour that only Python has: the ways to leave ``async for``, and use from another event loop."""

import asyncio
import contextlib

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.test.interop.client.behaviour.harness import connect_observer, in_asyncio, unique_name
from relay.test.support.polling import until, until_response

EXITS = ("break", "raise", "cancel in the body", "cancel while waiting")


async def read_and_leave(open_stream, way, handle=None):
    """Read from ``open_stream()``, leave the loop in the given way, and return the task that did so."""
    has_read = asyncio.Event()

    async def read():
        async for item in open_stream():
            if handle is not None:
                await handle(item)
            has_read.set()
            if way == "break":
                break
            if way == "raise":
                raise LookupError
            if way == "cancel in the body":
                await asyncio.Event().wait()

    task = asyncio.create_task(read())
    await has_read.wait()
    task.cancel()
    await asyncio.wait([task])
    if way == "raise":
        assert isinstance(task.exception(), LookupError)
    return task


class IterationTests(SynchronousTestCase):
    async def fill_queue(self, client, count=4):
        queue = unique_name()
        for number in range(count):
            await client.enqueue(queue, number)
        return queue

    async def assert_uncounted(self, consumer, values):
        jobs = [await anext(consumer) for _ in values]
        self.assertCountEqual([(job.value, job.deliveries) for job in jobs], [(value, 1) for value in values])

    async def until_unconsumed(self, client, queue):
        await until_response(lambda: client.queue(queue, "info"), lambda info: info["consumers"] == info["leased"] == 0)

    async def assert_consumer_ends(self, client, way):
        count = 1 if way == "cancel while waiting" else 4
        queue = await self.fill_queue(client, count)
        ended = []
        task = await read_and_leave(lambda: client.consume(queue, on_end=ended.append), way, lambda job: job.ack())
        await until(lambda: ended == [None], f"the end of {task}")
        await self.until_unconsumed(client, queue)
        await self.assert_uncounted(client.consume(queue), range(1, count))

    async def assert_subscription_ends(self, client, way):
        channel = unique_name()
        await client.publish(channel, 1)
        ended = []
        task = await read_and_leave(lambda: client.subscribe(channel, last=1, on_end=ended.append), way)
        await until(lambda: ended == [None], f"the end of {task}")
        self.assertEqual((await client.presence(channel)).count, 0)

    @in_asyncio
    async def test_leaving_the_loop_ends_a_consumer(self, client):
        for way in EXITS:
            await self.assert_consumer_ends(client, way)

    @in_asyncio
    async def test_leaving_the_loop_ends_a_subscription(self, client):
        for way in EXITS:
            await self.assert_subscription_ends(client, way)

    @in_asyncio
    async def test_kept_subscription_can_be_read_again(self, client):
        subscription = await client.subscribe(unique_name())
        for number in range(2):
            await client.publish(subscription.name, number)
            self.assertEqual((await anext(aiter(subscription))).value, number)

    @in_asyncio
    async def test_kept_consumer_returns_its_jobs_and_can_be_read_again(self, client):
        queue = await self.fill_queue(client)
        consumer = client.consume(queue)
        await read_and_leave(lambda: consumer, "break", lambda job: job.ack())
        await self.until_unconsumed(client, queue)
        await self.assert_uncounted(consumer, [1, 2, 3])

    @in_asyncio
    async def test_unread_consumer_returns_its_jobs_before_their_leases_expire(self, client):
        queue = await self.fill_queue(client)
        await client.consume(queue, lease_s=3)
        await self.until_unconsumed(client, queue)
        await self.assert_uncounted(client.consume(queue), [0, 1, 2, 3])

    @in_asyncio
    async def test_close_returns_buffered_jobs(self, client):
        queue = await self.fill_queue(client)
        async with await connect_observer() as worker:
            job = await anext(worker.consume(queue))
            await job.ack()
        await self.assert_uncounted(client.consume(queue), [1, 2, 3])


class EventLoopTests(SynchronousTestCase):
    @contextlib.contextmanager
    def assert_refused(self):
        with self.assertRaisesRegex(errors.ConfigError, r"relay\.backend.*run_coroutine_threadsafe") as caught:
            yield
        self.assertEqual(caught.exception.outcome, "not_done")

    @in_asyncio
    async def test_other_thread_is_refused_before_sending(self, client):
        name = unique_name()
        for request in (client.publish(name, 1), client.publish(name, 2, ack=False), client.close()):
            with self.assert_refused():
                await asyncio.to_thread(asyncio.run, request)
        for method in (client.subscribe, client.consume, client.call_stream):
            with self.assert_refused():
                await asyncio.to_thread(method, name)

        loop = asyncio.get_running_loop()
        await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(client.publish(name, 3), loop).result())
        self.assertEqual([event.value for event in (await client.history(name)).events], [3])
        self.assertEqual((await client.presence(name)).count, 0)

    def test_other_loop_in_the_same_thread_is_refused_before_sending(self):
        name = unique_name()
        with asyncio.Runner() as runner:
            client = runner.run(connect_observer())
            with self.assert_refused():
                asyncio.run(client.publish(name, 1))
            self.assertEqual(runner.run(client.history(name)).events, ())
            runner.run(client.close())
