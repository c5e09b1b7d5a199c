"""Replaces two of three founders over slow links, by the steps of the manual, while a client keeps publishing."""

import asyncio
import contextlib
import os
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.polling import until, when_available
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import inherited

BYTES_PER_S = 200_000
CHANNEL = "log"
RULE = {"pattern": CHANNEL, "history": {"kind": "durable", "messages_max": 0, "bytes_max": 0}}
EARLIER_COUNT = 400
"""These messages take 20 seconds to copy, and are too few for Raft to refuse the promotion of a node without them."""


class SlowReader:
    def __init__(self, reader):
        self._reader = reader

    async def read(self, bytes_max):
        data = await self._reader.read(min(bytes_max, 16_384))
        await asyncio.sleep(len(data) / BYTES_PER_S)
        return data


class SlowNetwork(BadNetwork):
    async def _pump(self, link, reader, writer):
        await super()._pump(link, SlowReader(reader), writer)


class ReplacementTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = ClusterProcesses(3, 2, channels=[RULE])
        self.addCleanup(self.cluster.close)

    def test_no_write_fails(self):
        asyncio.run(self.replace_under_traffic())

    async def replace_under_traffic(self):
        async with contextlib.AsyncExitStack() as stack:
            await self.slow_down_new_nodes(stack)
            await asyncio.gather(*(asyncio.to_thread(node.start) for node in self.cluster.nodes.values()))
            client = await stack.enter_async_context(await connect(self.cluster.url(3)))
            await when_available(lambda: client.history(CHANNEL, after=1 << 40))
            for _ in range(EARLIER_COUNT):
                await client.publish(CHANNEL, os.urandom(10_000))

            is_done = asyncio.Event()
            publishing = asyncio.create_task(self.publish_until(client, is_done))
            try:
                await self.replace(1, 4)
                await self.replace(2, 5)
            finally:
                is_done.set()
            count = await publishing

            async with await connect(self.cluster.url(5)) as reader:
                page = await reader.history(CHANNEL, after=EARLIER_COUNT, limit=1)
                self.assertEqual(page.last, EARLIER_COUNT + count)

    async def slow_down_new_nodes(self, stack):
        """Give the nodes 4 and 5 the addresses of slow proxies."""
        for peer in self.cluster.nodes[1].config["cluster"]["peers"][3:]:
            network = SlowNetwork(("127.0.0.1", int(peer["address"].rpartition(":")[2])))
            await network.start()
            stack.push_async_callback(network.stop)
            for node in self.cluster.nodes.values():
                node.config["cluster"]["peers"][peer["node"] - 1]["address"] = f"tcp:127.0.0.1:{network.port}"

    async def publish_until(self, client, is_done):
        """Return the number of publications. The last one begins after ``is_done`` is set."""
        count = 0
        is_last = False
        while not is_last:
            await asyncio.sleep(0.1)
            is_last = is_done.is_set()
            await client.publish(CHANNEL, count)
            count += 1
        return count

    async def replace(self, founder, successor):
        await self.repeat_until_it_succeeds(f"cluster add --node {successor}")
        await self.repeat_until_it_succeeds(f"cluster promote --node {successor}")
        await self.repeat_until_it_succeeds(f"cluster remove --node {founder} --yes")
        await asyncio.to_thread(self.cluster.nodes[founder].close)

    async def repeat_until_it_succeeds(self, command):
        arguments = [sys.executable, "-m", "relay", *command.split(), "--url", self.cluster.url(3)]
        results = []

        async def succeeds():
            results.append(await asyncio.to_thread(subprocess.run, arguments, env=inherited(), capture_output=True))
            return results[-1].returncode == 0

        await until(succeeds, lambda: results[-1].stderr.decode(), timeout_s=120)
