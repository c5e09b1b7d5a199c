"""The long-lived programs beside the nodes: ``python -m relay.test.campaigns.ageing.programs NAME SETTINGS``."""

import asyncio
import functools
import json
import sys
import time

from relay.backend import Backend, Worker
from relay.cli.main import main as relay_command
from relay.client.aio import connect
from relay.test.campaigns.ageing import activities
from relay.test.campaigns.ageing.activities import JOB_OPTIONS, client_options, ignore
from relay.test.campaigns.ageing.census import serve_censuses
from relay.test.interop.topologies.endpoints import SECRET, token_for

YEAR_S = 365 * 24 * 3600
TUNNEL_USER = "fixed-port"
"""The user for whom a ``Fleet`` reserves a port."""


def run_clients(settings):
    """Keep one client on each node, which does a round's work when the campaign calls it."""

    async def serve_all():
        await asyncio.gather(*(_serve_rounds(settings, index) for index in range(len(settings["urls"]))))

    asyncio.run(serve_all())


async def _serve_rounds(settings, index):
    token = functools.partial(token_for, f"resident{index}")
    options = client_options(settings["certificate"])
    client = await connect(settings["urls"][index], token=token, options=options, keep_trying=True)

    async def use_services(call):
        await activities.use_services(client, f"round{call.value}", call.value)

    async def follow_job(call):
        await activities.follow_job(client, **call.value)

    await client.consume("jobs.client", activities.run_job, **JOB_OPTIONS)
    for channel in ("lobby", "durable.*"):
        await client.subscribe(channel, ignore, presence=True)
    await client.register(f"resident{index}.follow_job", follow_job)
    await client.register(f"resident{index}.use_services", use_services)
    await asyncio.gather(_watch_for_ever(client, "carts/"), _watch_for_ever(client, "idle/"))


async def _watch_for_ever(client, prefix):
    async for _ in client.keys.watch(prefix):
        pass


def run_worker(settings):
    backend = Backend(settings["api_url"], api_key=SECRET, secret=SECRET)
    worker = Worker(backend, *settings["urls"], options=client_options(settings["certificate"]))

    @worker.job("jobs.worker", **JOB_OPTIONS)
    def run_job(job):
        job.progress("started")
        if job.value["ending"] == "fail":
            raise ValueError("this job is meant to fail")
        while job.value["ending"] != "succeed":
            job.check()
            time.sleep(0.1)
        backend.publish("news.jobs", "done")
        return "x" * 1000

    worker.run()


def run_expose(settings):
    token = token_for(TUNNEL_USER, exp=int(time.time()) + YEAR_S)
    sys.argv = [
        *("relay", "expose", "tcp", str(settings["supplier_port"]), f"--port={settings['tunnel_port']}"),
        *(f"--url={settings['urls'][0]}", f"--ca={settings['certificate']}", f"--token={token}", "--timeout=60"),
    ]
    relay_command()


PROGRAMS = {"clients": run_clients, "worker": run_worker, "expose": run_expose}

if __name__ == "__main__":
    serve_censuses()
    PROGRAMS[sys.argv[1]](json.loads(sys.argv[2]))
