"""The promises about how a job ends, the deliveries that a stop cuts short, and work whose owner is replaced."""

import asyncio
import contextlib

from relay.client import ClientOptions
from relay.test.interop.topologies.behaviour import SETTLE_S, TIMEOUT_S, assert_equal, assert_receives, behaviour
from relay.test.interop.topologies.endpoints import Balancer, new_user
from relay.test.interop.topologies.fleet import SINGLE_NODE
from relay.test.interop.topologies.tunnels import expose, visit
from relay.test.support.polling import until

QUEUES = "queues and inboxes"
THAWED_QUEUES = 12
"""Enough for the frozen node to lead some of them."""


async def start_job(endpoint, queue, result=None, track=True, **options):
    """Return a worker that is running a new job, that job's handle, and the event that lets its handler return."""
    has_begun = asyncio.Event()
    may_return = asyncio.Event()
    endpoint.cleanup.callback(may_return.set)

    async def work(job):
        has_begun.set()
        await may_return.wait()
        return result

    worker = await endpoint.client(options=ClientOptions(close_timeout_s=1, **options))
    receipt = await worker.enqueue(queue, 1, track=track)
    consumer = await worker.consume(queue, work, track=track)
    await has_begun.wait()
    await consumer.stop()
    return worker, receipt.handle if track else None, may_return


async def stop_worker(endpoint, queue, track=True):
    """Cut a new job short, and return its handle."""
    worker, handle, _ = await start_job(endpoint, queue, track=track)
    await worker.close(release_jobs=True)
    return handle


async def assert_next_delivery_is(endpoint, queue, number):
    numbers = []
    await (await endpoint.client()).consume(queue, lambda job: numbers.append(job.deliveries))
    await assert_receives(numbers, [number])


async def status_of(endpoint, handle):
    return await endpoint.api("job.status", handle=handle, retry=True)


async def end_of(endpoint, handle):
    async with await endpoint.client() as follower:
        statuses = [status async for status in follower.follow_job(handle)]
    return statuses[-1]


@behaviour("messages and calls", "restart")
async def delivery_that_a_worker_cut_short_is_numbered_but_uses_no_attempt(fleet):
    await stop_worker(fleet.a, "once.restarted", track=False)

    async def is_stored():
        return not (await (await fleet.a.client()).queue("once.restarted", "info"))["leased"]

    await until(is_stored, "the job's return", timeout_s=TIMEOUT_S, interval_s=0.2)
    yield
    await assert_next_delivery_is(fleet.a, "once.restarted", 2)


@behaviour(QUEUES)
async def status_includes_a_delivery_that_was_cut_short(fleet):
    handle = await stop_worker(fleet.a, "once.followed")
    await assert_next_delivery_is(fleet.b, "once.followed", 2)
    end = await end_of(fleet.c, handle)
    assert_equal((end.state, end.deliveries), ("done", 2))


@behaviour(QUEUES, "leave")
async def delivery_that_a_node_cut_short_is_numbered_but_uses_no_attempt(fleet):
    await start_job(fleet.changed, "once.left", resume=False)
    yield
    await assert_next_delivery_is(fleet.a, "once.left", 2)


@behaviour("messages and calls", "restart")
async def delivery_that_the_only_node_cut_short_is_numbered_but_uses_no_attempt(fleet):
    # Nodes that stop together may have lost their shared store by the time that they give up on a job.
    has_own_store = fleet.topology in (*SINGLE_NODE, "mesh")
    if has_own_store:
        await start_job(fleet.a, "once.interrupted", track=False)
    yield
    if has_own_store:
        await assert_next_delivery_is(fleet.a, "once.interrupted", 2)


@behaviour("messages and calls")
async def queue_can_count_a_worker_s_stop(fleet):
    await stop_worker(fleet.a, "strict.stopped", track=False)
    client = await fleet.a.client()

    async def is_dead():
        return (await client.queue("strict.stopped", "info"))["dead"]

    await until(is_dead, "the dead letter", timeout_s=TIMEOUT_S, interval_s=0.2)


@behaviour(QUEUES, "leave")
async def queue_can_count_a_node_s_stop(fleet):
    _, handle, _ = await start_job(fleet.changed, "strict.left", resume=False)
    yield
    assert_equal((await end_of(fleet.a, handle)).state, "dead")


@behaviour(QUEUES, "outage")
async def cancelled_stays_cancelled(fleet):
    _, handle, may_return = await start_job(fleet.a, "brief.cancelled", "too late")
    assert_equal((await (await fleet.b.client()).cancel_job(handle)).outcome, "stopping")
    yield
    assert_equal((await end_of(fleet.b, handle)).state, "cancelled")
    may_return.set()
    await asyncio.sleep(SETTLE_S)
    assert_equal((await status_of(fleet.c, handle))["state"], "cancelled")


@behaviour(QUEUES, "outage")
async def first_result_stays_the_result(fleet):
    _, handle, may_return = await start_job(fleet.a, "brief.repeated", "too late")
    yield
    await (await fleet.b.client()).consume("brief.repeated", lambda job: "first", track=True)
    assert_equal((await end_of(fleet.b, handle)).result, "first")
    may_return.set()
    await asyncio.sleep(SETTLE_S)
    assert_equal((await end_of(fleet.c, handle)).result, "first")


@behaviour(QUEUES, "freeze")
async def first_result_stays_the_result_when_a_node_thaws(fleet):
    queues = [f"brief.thawed{number}" for number in range(THAWED_QUEUES)]
    jobs = await asyncio.gather(*(start_job(fleet.changed, queue, "too late") for queue in queues))
    successor = await fleet.a.client()
    for queue in queues:
        await successor.consume(queue, lambda job: "first", track=True)
    yield
    for _, handle, may_return in jobs:
        assert_equal((await end_of(fleet.a, handle)).result, "first")
        may_return.set()
    yield
    await asyncio.sleep(10)  # The thawed node's writes leave no trace for which a client could wait.
    assert_equal({(await end_of(fleet.a, handle)).result for _, handle, _ in jobs}, {"first"})


@behaviour("tunnels")
async def visitor_does_not_wait_for_a_client_that_was_replaced(fleet):
    class BreakableBalancer(Balancer):
        is_broken = False

        async def open_connection(self):
            if self.is_broken:
                raise ConnectionRefusedError
            return await super().open_connection()

    user = new_user()
    network = await BreakableBalancer(fleet.a).start()
    old = await expose(fleet, await network.client(user), b"1", name="abandoned")
    reader, _ = await visit(fleet.c, old)
    assert_equal(await reader.read(1), b"1")

    network.is_broken = True
    network.cut_connections()
    await expose(fleet, await fleet.b.client(user), b"2", name="abandoned")
    with contextlib.suppress(ConnectionError):
        async with asyncio.timeout(30):  # Less than tunnels.away_s.
            assert_equal(await reader.read(), b"")
