"""Tests that the real processes of a node or a cluster end up with the same last values."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.cluster.slots.last_values import CONFIRM_S
from relay.test.support.polling import until, until_response, wait_until, when_available
from relay.test.support.scenarios.workers import WORKERS, connect_to_each_worker, worker_of
from relay.test.support.servers.cluster_processes import ClusterProcesses, cluster
from relay.test.support.servers.node_process import NodeProcess, running

CHANNELS = [{"pattern": f"{kind}.*", "history": {"kind": kind, "messages_max": 2}} for kind in ("memory", "durable")]
FAMILIES = ("plain", "memory", "durable")
RECORDER = """
import os
from pathlib import Path

from zope.interface import implementer

from relay.interfaces import IRelayPlugin
from relay.internode.peer_rpc import PeerRpc

def record_in(handle):
    def recording(self, node, number, content):
        with Path(__file__).with_name(f"received-{os.getpid()}").open("ab") as file:
            file.write(content)
        handle(self, node, number, content)
    return recording

PeerRpc._request_received = record_in(PeerRpc._request_received)
PeerRpc._response_received = record_in(PeerRpc._response_received)

@implementer(IRelayPlugin)
class Recorder:
    name = "recorder"
"""
"""A plugin that records the requests and responses that reach its process."""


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

    def test_cluster_keeps_values_that_are_not_in_its_log(self):
        async def scenario(nodes):
            await nodes.founded("durable.a")
            async with await connect(nodes.url(1)) as client:
                await retain(client, {"plain.a": 1})
                await asyncio.sleep(2 * CONFIRM_S + 1)
                self.assertEqual(await last_values(client), {"plain.a": 1})

        with cluster(voters=2, channels=CHANNELS, last_values={"kind": "memory"}) as nodes:
            asyncio.run(scenario(nodes))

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


class StartTests(SynchronousTestCase):
    RECORDING = {"workers": WORKERS, "channels": CHANNELS, "handlers": {"plugins": ["recorder:Recorder"]}}
    VALUES = {"plain.a": "counted", "plain.b": "counted", "durable.a": "counted"}

    async def store(self, node):
        async with await connect(node.tcp) as client:
            await retain(client, self.VALUES)

    async def assert_received_once(self, node):
        async with AsyncExitStack() as stack:
            _, secondary = sorted(await connect_to_each_worker(stack, node.tcp), key=worker_of)
            self.assertEqual(await last_values(secondary), self.VALUES)
        await asyncio.sleep(0.5)  # A second copy would arrive meanwhile.
        (pid,) = node.child_pids()
        self.assertEqual((node.folder / f"received-{pid}").read_bytes().count(b"counted"), len(self.VALUES))

    def test_restarted_worker_receives_each_value_once(self):
        node = NodeProcess(self.RECORDING)
        self.addCleanup(node.close)
        (node.folder / "recorder.py").write_text(RECORDER)
        node.start()
        asyncio.run(self.store(node))

        (killed,) = node.child_pids()
        os.kill(killed, signal.SIGKILL)
        wait_until(lambda: node.child_pids() not in ([], [killed]))
        asyncio.run(self.assert_received_once(node))

    def test_worker_of_a_node_without_a_majority_receives_each_value_once(self):
        nodes = ClusterProcesses(voters=2, channels=CHANNELS, cluster={"messages": {"meeting_s": 0.5}})
        self.addCleanup(nodes.close)
        first, second = nodes.nodes.values()
        first.start()
        second.start()
        asyncio.run(self.store(first))
        first.stop()
        second.stop()

        first.config |= self.RECORDING
        (first.folder / "recorder.py").write_text(RECORDER)
        first.start()
        asyncio.run(self.assert_received_once(first))
        asyncio.run(self.assert_stale_until_majority_returns(first, second))

    async def assert_stale_until_majority_returns(self, node, peer):
        async with AsyncExitStack() as stack:
            reads = [partial(client.last_values, "*.*") for client in await connect_to_each_worker(stack, node.tcp)]
            self.assertEqual([(await read()).stale for read in reads], [True] * WORKERS)
            await asyncio.to_thread(peer.start)
            for read in reads:
                await until_response(read, lambda values: not values.stale)
