"""Tests in which real nodes found a cluster by discovery: by name, through a registry, and by multicast."""

import asyncio
import json
import shutil
from functools import partial

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.client.aio import connect
from relay.test.support.faults.network import Network, run
from relay.test.support.polling import when_available
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, NodeProcess, inherited, twistd_command
from relay.test.support.servers.registry_servers import EtcdServer
from relay.util.ports import free_port

CHANNELS = [{"pattern": "kept.*", "history": {"kind": "durable"}}]


def cluster_status(url, *options):
    return CliRunner().invoke(cli, ["cluster", "status", "--url", url, *options])


async def publish(node):
    async with await connect(node.tcp) as client:
        await client.publish("kept.news", "founded")


async def read_history(node):
    async with await connect(node.tcp) as client:
        return [event.value for event in (await client.history("kept.news")).events]


async def add_learner(node, number):
    async with await connect(node.tcp) as client:
        await when_available(lambda: client.call("$admin.cluster.add", {"node": number}), may_repeat=True)


class FoundingTests(SynchronousTestCase):
    def create_node(self, number, size, find, port=0, **more):
        cluster = {
            "node": number,
            "size": size,
            "find": find,
            "listen": f"tcp:{port}:interface=127.0.0.1",
            "secret": "the secret of the tests",
            "look_s": 0.3,
        }
        node = NodeProcess({"cluster": cluster, "channels": CHANNELS, **more})
        self.addCleanup(node.close)
        return node

    def wait_until_well(self, url, voters):
        result = cluster_status(url, "--wait", str(WAIT_S), "--json")
        self.assertEqual(result.exit_code, 0, result.output)
        self.assertEqual(len(json.loads(result.stdout)["views"]), voters)

    def test_nodes_found_a_cluster_by_name(self):
        """The steps share the nodes, because starting them takes most of the time."""
        ports = [free_port() for _ in range(4)]
        find = [f"localhost:{port}" for port in ports]
        first, second, third, twin = [
            self.create_node(number, 3, find, port) for number, port in zip((1, 2, 3, 2), ports, strict=True)
        ]
        first.start()
        self.check_reason(first, "waiting for nodes 2, 3 of the 3 founders")

        for node in (twin, second, third):
            node.start()
        self.check_reason(third, "two nodes have the number 2")
        twin.stop()
        self.wait_until_well(first.tcp, 3)
        asyncio.run(publish(first))

        self.check_wiped_node_is_refused(third)
        self.assertEqual(asyncio.run(read_history(second)), ["founded"])

        joiner = self.create_node(4, 3, find, ports[3]).start()
        joiner.wait_until(lambda: "takes part in" in joiner.log)
        asyncio.run(add_learner(first, 4))
        joiner.wait_until(lambda: joiner.metrics()["relay_ready"])
        self.assertEqual(asyncio.run(read_history(joiner)), ["founded"])

    def check_reason(self, node, reason):
        node.wait_until(lambda: reason in node.log)
        node.wait_until(lambda: reason in cluster_status(node.tcp).output)

    def check_wiped_node_is_refused(self, node):
        node.stop()
        shutil.rmtree(node.config["data"])
        node.spawn(twistd_command(node.file), inherited())
        self.assertEqual(node.process.wait(WAIT_S), 1)
        self.assertIn("has met a running cluster that nodes 1, 2, 3 founded", node.log)

    def test_nodes_found_a_cluster_through_a_registry_and_find_each_other_again(self):
        """Each start uses another port."""
        etcd = EtcdServer()
        self.addCleanup(etcd.close)
        etcd.start()
        registry = {"kind": "etcd", "servers": [etcd.address], "look_s": 0.2, "timeout_s": 30}
        first, second = [self.create_node(number, 2, ["registry"], registry=registry).start() for number in (1, 2)]
        self.wait_until_well(first.tcp, 2)
        asyncio.run(publish(first))

        for node in (first, second):
            node.kill()
        for node in (first, second):
            node.start()
        self.wait_until_well(first.tcp, 2)
        self.assertEqual(asyncio.run(read_history(second)), ["founded"])

    def test_nodes_found_a_cluster_by_multicast(self):
        require("namespaces")
        network = Network()
        self.addCleanup(network.close)
        for number in (1, 2):
            network.add(number)
            run("ip", "-n", network.space(number), "route", "add", "default", "dev", "eth0")
            node = self.create_node(number, 2, ["multicast"])
            node.config["cluster"]["listen"] = "tcp:7400"
            node.inside = partial(network.inside, number)
            node.socket = str(node.folder / "relay.sock")
            node.config["listeners"] = [{"name": "local", "address": f"unix:{node.socket}"}]
            node.start()
        self.wait_until_well(f"unix:{node.socket}", 2)
