"""Pauses a worker until it counts as lost, and checks that all workers agree on the last values afterwards."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import until
from relay.test.support.scenarios.workers import WORKERS, connect_to_each_worker, worker_of
from relay.test.support.servers.node_process import NodeProcess

PAUSE_S = 7.0
"""Longer than the silence after which a worker counts as lost."""
CHANNELS = [{"pattern": "state.logged.*", "history": {}}]


async def retain(client, changes):
    await asyncio.gather(*(client.publish(name, text.encode(), flags=("retained",)) for name, text in changes.items()))


async def last_values(client):
    return {event.name: event.body.decode() for event in await client.last_values("state.**")}


class PausedWorkerTests(SynchronousTestCase):
    def start(self, kind):
        node = NodeProcess({"workers": WORKERS, "channels": CHANNELS, "last_values": {"kind": kind}})
        self.addCleanup(node.close)
        return node.start()

    async def clients(self, stack, node):
        """Return a client of the primary worker, and one of the secondary worker."""
        return sorted(await connect_to_each_worker(stack, node.tcp), key=worker_of)

    async def assert_everywhere(self, node, expected):
        async with AsyncExitStack() as stack:
            for client in await self.clients(stack, node):

                async def agrees(client=client):
                    return await last_values(client) == expected

                await until(agrees, f"{expected} in worker {worker_of(client)}")

    def test_paused_secondary_worker_learns_what_it_has_missed(self):
        node = self.start("durable")
        prefixes = ("state", "state.logged")
        before = {f"{prefix}.{name}": "before" for prefix in prefixes for name in ("kept", "replaced", "deleted")}
        changes = {"new": "during", "replaced": "during", "deleted": ""}
        during = {f"{prefix}.{name}": text for prefix in prefixes for name, text in changes.items()}
        expected = {name: text for name, text in (before | during).items() if text}

        async def scenario():
            async with AsyncExitStack() as stack:
                primary, secondary = await self.clients(stack, node)
                await retain(secondary, before)
                (pid,) = node.child_pids()
                os.kill(pid, signal.SIGSTOP)
                try:
                    # The worker still finds this in its socket when it wakes up.
                    await retain(primary, {"state.replaced": "outdated"})
                    await asyncio.sleep(PAUSE_S)
                    await retain(primary, during)
                finally:
                    os.kill(pid, signal.SIGCONT)
            await self.assert_everywhere(node, expected)

        asyncio.run(scenario())

        node.stop()
        node.start()
        # The histories were only in memory.
        stored = {name: text for name, text in expected.items() if not name.startswith("state.logged.")}
        asyncio.run(self.assert_everywhere(node, stored))

    def test_paused_primary_worker_learns_what_it_has_missed(self):
        node = self.start("memory")

        async def scenario():
            async with AsyncExitStack() as stack:
                primary, secondary = await self.clients(stack, node)
                await retain(primary, {"state.kept": "before", "state.replaced": "before", "state.deleted": "before"})
                os.kill(node.pid, signal.SIGSTOP)
                try:
                    await asyncio.sleep(PAUSE_S)
                    await retain(secondary, {"state.new": "during", "state.replaced": "during", "state.deleted": ""})
                finally:
                    os.kill(node.pid, signal.SIGCONT)
            await self.assert_everywhere(
                node, {"state.kept": "before", "state.replaced": "during", "state.new": "during"}
            )

        asyncio.run(scenario())
