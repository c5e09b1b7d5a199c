"""Restarts a single node again and again under traffic, and checks that no client notices more than a pause.

    python -m relay.test.campaigns.restarts --restarts 10

A new client connects and logs in every 10 ms. Others call a handler and a provider, and publish to a durable channel.
No connection may be refused, no call may fail unless it is known not to have run, and no acknowledged publication may
be lost. The report has the longest time from a connect to its welcome.
"""

import argparse
import asyncio
import itertools
import signal
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, closing

from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.support.polling import until
from relay.test.support.servers.node_process import NodeProcess, run_campaign

CONNECT_INTERVAL_S = 0.01
CALL_S = 0.2
PROCEDURES = ("handler.slow", "handler.quick", "provider.slow")
CALLERS_PER_PROCEDURE = 3
TIMEOUT_S = 120.0
CHANNEL = "kept"
PLUGIN = f"""
from zope.interface import implementer
from relay.app import Context
from relay.interfaces import IRelayPlugin

class Handler:
    async def slow(self, ctx: Context, number: int) -> int:
        await ctx.sleep({CALL_S})
        return number

    def quick(self, number: int) -> int:
        return number

@implementer(IRelayPlugin)
class Plugin:
    name = "handler"

    def routes(self):
        return [Handler()]
"""


def create_node(workers=1):
    history = {"kind": "durable", "messages_max": 1_000_000}
    config = {
        "workers": workers,
        "handlers": {"plugins": ["handler:Plugin"]},
        "channels": [{"pattern": CHANNEL, "history": history}],
        "limits": {"connections_per_address_max": 10_000},
        "timing": {"drain_s": None, "unready_s": 0.5},  # the defaults
    }
    node = NodeProcess(config)
    (node.folder / "handler.py").write_text(PLUGIN)
    return node


class Traffic:
    """The clients' work, and what has come of it."""

    def __init__(self, node):
        self.counts = Counter()
        self.failures = Counter()
        self.acknowledged = set()
        self.longest_wait_s = 0.0
        self.is_running = True
        self._node = node
        self._numbers = itertools.count()

    async def keep_connecting(self):
        async with asyncio.TaskGroup() as group:
            while self.is_running:
                group.create_task(self._log_in())
                await asyncio.sleep(CONNECT_INTERVAL_S)

    async def _log_in(self):
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", self._node.stream)
                with closing(writer):
                    writer.write(b'{"kind":"hello"}\n')
                    answer = await reader.readline()
        except OSError as error:
            answer = repr(error).encode()
        self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - began_s)
        if answer.startswith(b'{"kind":"welcome"'):
            self.counts["connections"] += 1
        else:
            self.failures[f"connection: {answer[:100]!r}"] += 1

    async def keep_calling(self, client, name):
        while self.is_running:
            number = next(self._numbers)
            try:
                reply = await client.call(name, number, timeout_s=TIMEOUT_S)
            except RelayError as error:
                if error.outcome == "not_done":
                    self.counts["calls refused as not_done"] += 1
                else:
                    self.failures[f"{name}: {error!r}"] += 1
                await asyncio.sleep(CONNECT_INTERVAL_S)
            else:
                assert reply.value == number
                self.counts[f"answers of {name}"] += 1
                await asyncio.sleep(0.001)

    async def keep_publishing(self, client):
        while self.is_running:
            number = next(self._numbers)
            try:
                await client.publish(CHANNEL, number, timeout_s=TIMEOUT_S)
            except RelayError as error:
                self.counts[f"publications {error.outcome}"] += 1
            else:
                self.acknowledged.add(number)
            await asyncio.sleep(0.001)

    def progress(self):
        """Return a number for each kind of work, which grows while that work succeeds."""
        answers = [self.counts[f"answers of {name}"] for name in PROCEDURES]
        return [self.counts["connections"], len(self.acknowledged), *answers]

    async def flows(self):
        """Wait until every kind of work has succeeded a few more times."""
        before = self.progress()
        await until(
            lambda: all(now >= then + 5 for now, then in zip(self.progress(), before, strict=True)),
            lambda: f"traffic; {self.counts}, {self.failures}",
            timeout_s=TIMEOUT_S,
        )


async def provide(call):
    await asyncio.sleep(CALL_S)
    return call.value


async def campaign(node, restarts):
    traffic = Traffic(node)
    async with AsyncExitStack() as stack:

        async def new_client():
            return await stack.enter_async_context(await connect(node.tcp))

        provider, publisher = await new_client(), await new_client()
        await provider.register("provider.slow", provide)
        callers = [(await new_client(), name) for name in PROCEDURES * CALLERS_PER_PROCEDURE]

        async with asyncio.TaskGroup() as group:
            group.create_task(traffic.keep_connecting())
            group.create_task(traffic.keep_publishing(publisher))
            for client, name in callers:
                group.create_task(traffic.keep_calling(client, name))
            await traffic.flows()
            for done in range(restarts):
                node.signal(signal.SIGUSR2)
                await until(lambda done=done: starts_of(node) == done + 2, lambda: node.log, timeout_s=TIMEOUT_S)
                await traffic.flows()
            traffic.is_running = False

        history = await publisher.history(CHANNEL, limit=1_000_000)

    lost = traffic.acknowledged - {event.value for event in history.events}
    return {
        "restarts": starts_of(node) - 1,
        **traffic.counts,
        "publications acknowledged": len(traffic.acknowledged),
        "publications lost": len(lost),
        "failures": dict(traffic.failures),
        "longest wait s": round(traffic.longest_wait_s, 2),
        "ok": not lost and not traffic.failures and "Traceback" not in node.log,
    }


def starts_of(node):
    """Count the complete starts. The clients of a worker that had not started would wait through the next restart."""
    has_workers = node.config["workers"] > 1
    return node.log.count("workers serve the clients" if has_workers else f"is running (pid {node.pid})")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--restarts", type=int, default=10)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    node = create_node(options.workers)
    return run_campaign(node, lambda: asyncio.run(campaign(node, options.restarts)), options.json)


if __name__ == "__main__":
    sys.exit(main())
