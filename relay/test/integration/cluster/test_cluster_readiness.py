"""Tests readiness and ``relay cluster status`` on a real cluster in which one node has workers."""

from __future__ import annotations

import asyncio
import json
import signal
import time
import urllib.error
import urllib.request
from contextlib import AsyncExitStack
from functools import partial

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.client.aio import connect
from relay.errors import Conflict, Unavailable
from relay.test.support.polling import until, until_response
from relay.test.support.scenarios.workers import connect_to_each_worker
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.node_process import WAIT_S
from relay.util.ports import free_port

CHANNELS = [{"pattern": "kept.*", "history": {"kind": "durable"}}]
PROBES = 8
"""Each request opens a new connection, so this many are likely to reach both workers."""


def readiness(node):
    """Return the status of ``/readyz`` and the kinds of problem that it lists."""
    try:
        response = urllib.request.urlopen(node.page + "readyz", timeout=WAIT_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, [problem["kind"] for problem in json.load(response).get("problems", ())]


def wait_for(node, status, *kinds):
    node.wait_until(lambda: all(readiness(node) == (status, list(kinds)) for _ in range(PROBES)))


def run(node, *words):
    return CliRunner().invoke(cli, [*words, "--url", node.tcp])


async def publish(node):
    async with await connect(node.tcp) as client:
        await client.publish("kept.a", 1)


class ReadinessTests(SynchronousTestCase):
    def test_node_moves_is_removed_and_loses_the_majority(self):
        """The steps share one cluster, because starting it takes most of the time."""

        def add_workers(processes):
            processes.nodes[1].config["workers"] = 2

        settings = {"unready_after_s": 2}
        with cluster(before=add_workers, channels=CHANNELS, cluster=settings) as nodes:
            first, second, third = nodes.nodes.values()
            self.check_healthy(first)
            self.move(second)
            self.check_healthy(first)
            asyncio.run(publish(first))
            asyncio.run(self.check_removal(first, third))
            self.check_lost_majority(first, second)
            asyncio.run(self.check_stale_history(first))
            first.stop()  # Otherwise each worker would count the peers that it has just lost.
            asyncio.run(self.check_every_worker_is_unsure(first.start()))

    def check_healthy(self, node):
        result = run(node, "cluster", "status", "--wait", str(WAIT_S), "--json")
        self.assertEqual(result.exit_code, 0, result.output)
        wait_for(node, 200)
        for _ in range(PROBES):
            views = json.loads(run(node, "cluster", "status", "--json").stdout)["views"]
            self.assertEqual(sorted(view["node"] for view in views), ["1", "2", "3"])
            self.assertTrue(all(view["health"]["resident_bytes"] and view["health"]["version"] for view in views))

    def move(self, node):
        """Restart a node at another address, without telling the others."""
        node.stop()
        port = free_port()
        section = node.config["cluster"]
        section["listen"] = f"tcp:{port}:interface=127.0.0.1"
        section["peers"] = [
            peer | {"address": f"tcp:127.0.0.1:{port}"} if peer["node"] == section["node"] else peer
            for peer in section["peers"]
        ]
        node.start()

    async def disconnected(self, client):
        await until(lambda: client.state != "ready")

    async def remove_third_node(self, operator):
        """Remove node 3. That is refused for as long as the leader has no link to the node that has just moved."""
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                return await operator.call("$admin.cluster.remove", {"node": 3})
            except (Conflict, Unavailable) as error:
                if not error.temporary or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(0.1)

    async def check_removal(self, remaining, removed):
        async with await connect(removed.tcp) as client, await connect(remaining.tcp) as operator:
            await self.remove_third_node(operator)
            await self.disconnected(client)
        wait_for(removed, 503, "removed")
        wait_for(remaining, 200)

    def check_lost_majority(self, node, other):
        other.signal(signal.SIGKILL)
        wait_for(node, 503, "majority")
        self.assertEqual(node.metrics()['relay_problems{kind="majority"}'], 1)
        for words in (("status",), ("cluster", "status")):
            result = run(node, *words)
            self.assertEqual(result.exit_code, 1, result.output)
            self.assertIn("there has been no majority", result.stdout)

    async def check_stale_history(self, node):
        async with await connect(node.tcp) as client:
            page = await client.history("kept.a")
            self.assertEqual((page.last, page.stale), (1, True))
            with self.assertRaises(Unavailable):
                await client.history("kept.b")

    async def check_every_worker_is_unsure(self, node):
        async with AsyncExitStack() as stack:
            for client in await connect_to_each_worker(stack, node.tcp):
                await until_response(partial(client.presence, "room"), lambda presence: presence.unsure)


async def change_member(node, change, member):
    """Change the membership, and repeat that until the member has caught up."""
    async with await connect(node.tcp) as client:

        async def has_changed():
            try:
                await client.call(f"$admin.cluster.{change}", {"node": member})
            except Conflict, Unavailable:
                return False
            return True

        await until(has_changed, f"{change} {member}")


def wait_until_not_a_voter(node, member):
    """Wait until ``node`` sees ``member`` among the voters of no Raft group."""

    def has_left_every_group():
        groups = json.loads(run(node, "cluster", "show", "--json").stdout)["groups"]
        return not any(str(member) in group["voters"] for group in groups)

    node.wait_until(has_left_every_group)


class ReplacedFounderTests(SynchronousTestCase):
    def test_restarted_node_accepts_writes_as_soon_as_it_is_ready(self):
        with cluster(3, 2, channels=CHANNELS, cluster={"startup_grace": False}) as nodes:
            first = nodes.nodes[1]
            wait_for(first, 200)
            for founder, successor in ((2, 4), (3, 5)):
                nodes.nodes[successor].start()
                for change, member in (("add", successor), ("promote", successor), ("remove", founder)):
                    asyncio.run(change_member(first, change, member))
                # The histories' Raft groups change their voters later, and need the founder until they have.
                wait_until_not_a_voter(first, founder)
                nodes.nodes[founder].stop()
                status = run(first, "cluster", "status", "--wait", str(WAIT_S))
                self.assertEqual(status.exit_code, 0, status.output)

            first.stop()
            peers = first.config["cluster"]["peers"]
            first.config["cluster"]["peers"] = [peer | {"voter": True} for peer in peers if peer["node"] not in (2, 3)]
            first.start().wait_until(lambda: readiness(first)[0] == 200)
            asyncio.run(publish(first))
