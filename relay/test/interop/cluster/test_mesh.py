"""Tests for mesh discovery with real nodes: by name on loopback, and by multicast in network namespaces."""

from __future__ import annotations

import asyncio
import itertools
import signal
from functools import partial
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.api import Client
from relay.test.support.faults.network import Network, run
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.support.servers.redis_process import linked
from relay.util.ports import free_port

SECRET = "a secret of the test's nodes"


async def wait_for_interest(ann: Client, bob: Client) -> None:
    """Wait until Bob's node knows Ann's subscriptions. Her own requests wait only for linked nodes."""
    probe_received = asyncio.Event()
    await ann.subscribe("probe", lambda event: probe_received.set())
    async with asyncio.timeout(WAIT_S):
        while not probe_received.is_set():
            await bob.publish("probe", "anybody?")
            await asyncio.sleep(0.02)


class MeshTests(SynchronousTestCase):
    def create_node(self, mesh: dict[str, Any], **more: Any) -> NodeProcess:
        own = {"secret": SECRET, "look_s": 0.2, "forget_s": 1.0, "messages": {"answer_timeout_s": 4.0}}
        node = NodeProcess({"mesh": own | mesh, **more})
        self.addCleanup(node.close)
        return node

    def wait_for_links(self, node: NodeProcess, others: int) -> None:
        node.wait_until(lambda: linked(node) == others)

    def test_nodes_find_each_other_by_name(self) -> None:
        """Each node's list includes itself. A dead node is forgotten, and one with another secret is rejected."""
        nodes = [self.create_node({}) for _ in range(3)]
        taken = {port for node in nodes for port in (node.web, node.stream)}
        ports = list(itertools.islice((port for port in iter(free_port, 0) if port not in taken), 3))
        find = [f"localhost:{port}" for port in ports]
        for node, port in zip(nodes, ports, strict=True):
            node.config["mesh"] |= {"find": find, "listen": f"tcp:{port}:interface=127.0.0.1"}
            node.start()
        for node in nodes:
            self.wait_for_links(node, 2)
        asyncio.run(self.check_messaging(nodes[0], nodes[2]))

        nodes[1].signal(signal.SIGKILL)
        self.wait_for_links(nodes[0], 1)
        nodes[1].start()
        for node in nodes:
            self.wait_for_links(node, 2)
        asyncio.run(self.check_messaging(nodes[1], nodes[0]))

        nodes[1].stop()
        stranger = self.create_node(
            {"find": find, "listen": "tcp:0:interface=127.0.0.1", "secret": "some other secret"}
        )
        stranger.start()
        stranger.wait_until(lambda: "different secrets" in stranger.log)
        self.assertEqual(linked(stranger), 0)

    async def check_messaging(self, first: NodeProcess, second: NodeProcess) -> None:
        async with await connect(first.tcp, user="ann") as ann, await connect(second.tcp, user="bob") as bob:
            events: asyncio.Queue[Any] = asyncio.Queue()
            pushes: asyncio.Queue[Any] = asyncio.Queue()
            await ann.subscribe("room", lambda event: events.put_nowait(event.value))
            ann.on_push("note", lambda push: pushes.put_nowait(push.value))
            await ann.register("add", lambda pull: sum(pull.value))
            await wait_for_interest(ann, bob)
            published = await bob.publish("room", "hello")
            assert published is not None
            self.assertEqual(published.reached, 1)
            await bob.push("note", "see you", user="ann")
            self.assertEqual((await bob.pull("add", [1, 2])).value, 3)
            self.assertEqual([await events.get(), await pushes.get()], ["hello", "see you"])

    def test_nodes_find_each_other_by_multicast(self) -> None:
        require("namespaces")
        network = Network()
        self.addCleanup(network.close)
        nodes = []
        for number in (1, 2):
            network.add(number)
            run("ip", "-n", network.space(number), "route", "add", "default", "dev", "eth0")
            node = self.create_node({}, log={"level": "debug"})
            node.inside = partial(network.inside, number)
            node.socket = str(node.folder / "relay.sock")
            node.config["listeners"] = [{"name": "local", "address": f"unix:{node.socket}"}]
            nodes.append(node.start())
        for node in nodes:
            node.wait_until(partial(self.is_linked, node))
        asyncio.run(self.check_publication(nodes))

    def is_linked(self, node: NodeProcess) -> bool:
        """Read the log, because the node's metrics are unreachable from outside its namespace."""
        return "linked to node" in node.log

    async def check_publication(self, nodes: list[NodeProcess]) -> None:
        first, second = (f"unix:{node.socket}" for node in nodes)
        async with await connect(first, user="ann") as ann, await connect(second, user="bob") as bob:
            events: asyncio.Queue[Any] = asyncio.Queue()
            await ann.subscribe("room", lambda event: events.put_nowait(event.value))
            await wait_for_interest(ann, bob)
            await bob.publish("room", "hello")
            self.assertEqual(await events.get(), "hello")
