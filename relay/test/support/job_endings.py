"""Every kind of consumer, with a handler that ends its job in the way that the job's value names.

    python -m relay.test.support.job_endings KIND URL QUEUE...

Each handler appends its queue and an event to the file in ``JOB_EVENTS``: "run N" when it begins, and the reason if it
is interrupted. ``js/job_endings.mjs`` is the JavaScript consumer.
"""

import asyncio
import os
import signal
import sys
import time

from twisted.internet.defer import Deferred
from twisted.internet.task import react

from relay import client as api
from relay.app import use_asyncio
from relay.backend import Backend, Worker
from relay.client import tx
from relay.interfaces import IRelayPlugin, implementer

HOUR_S = 3600
OPTIONS = api.ClientOptions(close_timeout_s=0.5, backoff_s_max=0.2)


class UnprintableError(Exception):
    def __str__(self):
        raise LookupError

    __repr__ = __str__


ERRORS = {
    "error": lambda: ValueError("private"),
    "unencodable_error": lambda: ValueError("men\udcfc.txt"),
    "unprintable_error": UnprintableError,
    "failure": lambda: api.FailJob(""),
    "failure_with_message": lambda: api.FailJob("not a spreadsheet"),
    "delay": lambda: api.RetryJob(HOUR_S),
    "uncounted_delay": lambda: api.RetryJob(HOUR_S, counts=False),
    "excessive_delay": lambda: api.RetryJob(1e300),
}
RESULTS = {"result": 42, "oversized_result": "x" * 70_000}


def note(job, event):
    with open(os.environ["JOB_EVENTS"], "a") as events:
        events.write(f"{job.name} {event}\n")


def begin(job):
    """Raise the job's error, or return its result. Return None if it runs until it is interrupted."""
    note(job, f"run {job.deliveries}")
    if job.value in ERRORS:
        raise ERRORS[job.value]() from ValueError("private")
    if job.value == "late_cancellation":
        getattr(job, "_delivery", job).since -= HOUR_S
    return RESULTS.get(job.value)


def coroutine_handler(create_future):
    async def handle(job):
        result = begin(job)
        if result is not None:
            return result
        try:
            await create_future()
        finally:
            note(job, job.interruption)

    return handle


def blocking_handler(job):
    result = begin(job)
    try:
        while result is None:
            job.check()
            time.sleep(0.05)
    except api.JobInterrupted as interruption:
        note(job, interruption.reason)
        raise
    return result


def policy_of(queue):
    return {"track": True, "cancellable": True, "time_limit_s": 0.2 if queue.endswith(".time_limit") else None}


async def consume(client, queues, create_future):
    for queue in queues:
        await client.consume(queue, coroutine_handler(create_future), credits=1, **policy_of(queue))


@implementer(IRelayPlugin)
class TwistedPlugin:
    name = "twisted_plugin"
    create_future = Deferred

    async def start(self, node):
        queues = [f"{self.name}.{ending}" for ending in os.environ["JOB_ENDINGS"].split()]
        await consume(await node.connect(options=OPTIONS), queues, self.create_future)


@use_asyncio
class AsyncioPlugin(TwistedPlugin):
    name = "asyncio_plugin"
    create_future = asyncio.Future


async def run_asyncio_client(url, queues):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with await api.connect(url, options=OPTIONS) as client:
        await consume(client, queues, asyncio.Future)
        await stopping.wait()
        await client.close(release_jobs=True)


async def run_twisted_client(reactor, url, queues):
    client = await tx.connect(reactor, url, options=OPTIONS)
    reactor.addSystemEventTrigger("before", "shutdown", lambda: Deferred.fromCoroutine(client.close(release_jobs=True)))
    await consume(client, queues, Deferred)
    await client.wait_closed()


def run_worker(kind, url, queues):
    worker = Worker(Backend(), url, token="", shutdown_s=0.1, options=OPTIONS)
    handler = blocking_handler if kind.endswith("_thread") else coroutine_handler(asyncio.Future)
    for queue in queues:
        worker.job(queue, threads=1, **policy_of(queue))(handler)
    if kind.startswith("serve_"):
        asyncio.run(worker.serve())
    else:
        worker.run()
    signal.pause()  # The threads may not have seen their interruption yet.


def main(kind, url, *queues):
    if kind == "asyncio_client":
        asyncio.run(run_asyncio_client(url, queues))
    elif kind == "twisted_client":
        react(run_twisted_client, (url, queues))
    else:
        run_worker(kind, url, queues)


if __name__ == "__main__":
    main(*sys.argv[1:])
