"""Client scenarios for tracked jobs, time limits and cancellations. See ``client_scenarios``."""

import asyncio
import contextlib
import time

from twisted.internet.defer import CancelledError

from relay.client.options import ClientOptions
from relay.errors import ConnectionClosed
from relay.test.support.scenarios.client_queue_scenarios import later
from relay.test.support.scenarios.client_scenarios import Check, Scenarios


async def connect_worker(shell, **settings):
    """Return a client, and the list that gets what it would log."""
    client = await shell.connect(shell.url(), user="worker", **settings)
    logged = []
    client._driver.runtime.report = lambda what, error: logged.append(f"{what}: {error}")
    client._driver.runtime._warn = logged.append
    return client, logged


async def end_of(client, handle):
    return [status async for status in client.follow_job(handle)][-1]


async def run_one_job(client, queue="quick.jobs"):
    return await end_of(client, (await client.enqueue(queue, track=True)).handle)


async def reason_of_dead_letter(client):
    (letter,) = (await client.queue("quick.jobs", "dead"))["messages"]
    return letter["reason"]


@Scenarios.add
async def follower_sees_progress_and_result_across_sessions(shell):
    """The result comes from the only run, although the session that got the job ends first."""
    worker, _ = await connect_worker(shell)
    follower = await shell.connect(shell.url("ws", "json"))
    may_finish = shell.future()

    async def export(job):
        job.progress({"percent": 40})
        await may_finish
        return {"attempt": job.deliveries}

    await worker.consume("patient.jobs", export)
    statuses = follower.follow_job((await follower.enqueue("patient.jobs", track=True)).handle)
    while (await anext(statuses)).progress != {"percent": 40}:
        pass
    await shell.node("forget_sessions")
    may_finish.succeed(None)
    Check.equal([status.result async for status in statuses][-1], {"attempt": 1})


@Scenarios.add
async def return_value_is_private_without_track(shell):
    client, _ = await connect_worker(shell)
    await client.consume("quick.plain", lambda job: "private")
    await client.consume("quick.limited", lambda job: object(), time_limit_s=60, cancellable=True)
    for queue in ("quick.plain", "quick.limited"):
        status = await run_one_job(client, queue)
        Check.equal((status.state, status.result), ("done", None))


@Scenarios.add
async def oversized_result_fails_at_once(shell):
    client, _ = await connect_worker(shell)
    await client.consume("quick.jobs", lambda job: "x" * 2_000_000, track=True)
    status = await run_one_job(client)
    Check.equal((status.state, status.deliveries), ("dead", 1))
    Check.equal("at most 65536" in await reason_of_dead_letter(client), True)


@Scenarios.add
async def time_limit_fails_an_attempt_however_it_ends(shell):
    client, logged = await connect_worker(shell)

    async def hang(job):
        swallowed = (CancelledError, asyncio.CancelledError) if job.deliveries == 2 else ()
        with contextlib.suppress(*swallowed):
            await shell.future()

    await client.consume("quick.jobs", hang, time_limit_s=0.05)
    await run_one_job(client)
    Check.equal(await reason_of_dead_letter(client), "time limit, delivery 2")
    Check.equal(logged[0], "attempt 1 of job 1 of queue quick.jobs was interrupted: time limit")


@Scenarios.add
async def blocking_handler_can_check_its_time_limit(shell):
    client, _ = await connect_worker(shell)
    finished = []

    def block(job):
        time.sleep(0.02)
        job.check()
        finished.append(job)

    await client.consume("quick.jobs", block, time_limit_s=0.01, ack="explicit")
    await run_one_job(client)
    Check.equal(finished, [])
    Check.equal(await reason_of_dead_letter(client), "time limit, delivery 2")


@Scenarios.add
async def job_that_ignores_its_limit_is_retried_on_the_same_client(shell):
    client, logged = await connect_worker(shell)
    may_finish = shell.future()

    async def hang_once(job):
        if job.deliveries == 1:
            with contextlib.suppress(CancelledError, asyncio.CancelledError):
                await shell.future()
            await may_finish

    await client.consume("patient.jobs", hang_once, credits=1, lease_s=0.3, time_limit_s=0.1)
    Check.equal((await run_one_job(client, "patient.jobs")).state, "done")
    Check.equal(any("ignores its time limit" in line for line in logged), True)
    may_finish.succeed(None)


@Scenarios.add
async def job_that_outlives_its_lease_is_logged_but_not_interrupted(shell):
    client, logged = await connect_worker(shell, options=ClientOptions(held_s_max=0))

    async def work(job):
        while not logged:
            await later(client, 0.1)
        return job.deliveries

    await client.consume("patient.jobs", work, credits=1, lease_s=0.1, track=True)
    Check.equal((await run_one_job(client, "patient.jobs")).result, 1)
    Check.equal(["held_s_max" in line for line in logged], [True])


@Scenarios.add
async def cancellation_interrupts_only_a_cancellable_handler(shell):
    client, logged = await connect_worker(shell)
    may_finish = {"quick.steady": shell.future(), "quick.cancellable": shell.future()}

    async def work(job):
        job.progress("started")
        await may_finish[job.queue]

    handles = []
    for queue in may_finish:
        await client.consume(queue, work, track=True, cancellable=queue == "quick.cancellable")
        handles.append((await client.enqueue(queue, track=True)).handle)
        Check.equal((await client.cancel_job(handles[-1])).outcome, "stopping")

    Check.equal((await end_of(client, handles[1])).state, "cancelled")
    may_finish["quick.steady"].succeed(None)
    Check.equal(((await end_of(client, handles[0])).state, logged), ("done", []))


@Scenarios.add
async def following_ends_with_its_client(shell):
    client = await shell.connect(shell.url())
    statuses = client.follow_job((await client.enqueue("quick.jobs", track=True)).handle)
    await anext(statuses)
    await client.close()
    await Check.raises(ConnectionClosed, anext(statuses))
