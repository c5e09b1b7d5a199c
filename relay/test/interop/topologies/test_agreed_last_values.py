"""Tests that the real processes of a node or a cluster end up with the same last values."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.test.support.polling import until, until_response, when_available
from relay.test.support.scenarios.workers import WORKERS, connect_to_each_worker
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.node_process import running

CHANNELS = [{"pattern": f"{kind}.*", "history": {"kind": kind, "messages_max": 2}} for kind in ("memory", "durable")]
FAMILIES = ("plain", "memory", "durable")


async def retain(client, changes):
    publications = [partial(client.publish, name, value, flags=("retained",)) for name, value in changes.items()]
    await asyncio.gather(*(when_available(publish, may_repeat=True) for publish in publications))


async def last_values(client):
    return {event.name: event.value for event in await client.last_values("*.*")}


def in_each_family(**values):
    return {f"{family}.{name}": value for family in FAMILIES for name, value in values.items()}


class AgreementTests(SynchronousTestCase):
    async def assert_everywhere(self, nodes, expected):
        for node in nodes.nodes:
            async with await connect(nodes.url(node)) as client:
                await until_response(partial(last_values, client), expected.__eq__)

    def test_racing_writers_leave_all_workers_with_one_value(self):
        async def scenario(node):
            async with AsyncExitStack() as stack:
                clients = await connect_to_each_worker(stack, node.tcp)
                for number in range(50):
                    writes = [retain(client, {f"plain.{number}": index}) for index, client in enumerate(clients)]
                    await asyncio.gather(*writes)

                async def agree():
                    first, second = await asyncio.gather(*map(last_values, clients))
                    return first == second and len(first) == 50

                await until(agree, "the same values in both workers")

        with running({"workers": WORKERS}) as node:
            asyncio.run(scenario(node))

    def test_nodes_learn_what_they_have_missed(self):
        """The steps share one cluster, because starting it takes most of the time."""
        with cluster(channels=CHANNELS, cluster={"snapshot_log_bytes": 262_144}) as nodes:
            asyncio.run(self.miss_changes_and_a_part_of_the_log(nodes))
            asyncio.run(self.crash_each_node(nodes))

    async def miss_changes_and_a_part_of_the_log(self, nodes):
        async with await connect(nodes.url(1)) as writer:
            await retain(writer, in_each_family(kept=1, replaced=1, removed=1))
            await self.assert_everywhere(nodes, in_each_family(kept=1, replaced=1, removed=1))

            nodes.nodes[3].signal(signal.SIGKILL)
            nodes.nodes[3].stop()
            await retain(writer, in_each_family(replaced=2, added=2, removed=b""))
            for number in range(100):
                filler = partial(writer.publish, f"durable.filler{number % 10}", os.urandom(40_000))
                await when_available(filler, may_repeat=True)
        nodes.nodes[3].start()
        await self.assert_everywhere(nodes, in_each_family(kept=1, replaced=2, added=2))

    async def crash_each_node(self, nodes):
        """A leader that has lost its memory histories must not make the others forget their values."""
        for node in nodes.nodes.values():
            node.signal(signal.SIGKILL)
            node.stop()
            node.start()
            await self.assert_everywhere(nodes, in_each_family(kept=1, replaced=2, added=2))
