"""Tests in which a real node of relay 1.1.0 meets today's, with which it shares no link version."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.client.aio import connect
from relay.client.options import ClientOptions
from relay.cluster.membership.join_tokens import ID_BYTES, make_token
from relay.node.process.restart import CHECK_MODULE
from relay.test.support.faults.network import Network, run
from relay.test.support.paths import ROOT
from relay.test.support.polling import when_available
from relay.test.support.releases import previous_python
from relay.test.support.requirements import require
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess, linked
from relay.test.support.servers.registry_servers import EtcdServer
from relay.util.ports import free_port

INCOMPATIBLE_RELEASE = "b4b15d04a"
SECRET = "the secret of the tests"
OTHER_SECRET = "the secret of somebody else"
REMEDY = "stop every node of the older release"
UPGRADE_STEPS = "stop all nodes, install the new release on each"
VERSION_PROBLEMS = 'relay_problems{kind="version"}'
"""A metric that the old release does not have."""
ANY_RELEASE = ClientOptions(operates=True)
SETTINGS = {"channels": [{"pattern": "kept", "history": {"kind": "durable"}}], "api": {"this_machine": "admin"}}


def publish(node, value):
    async def attempt():
        async with await connect(node.tcp, options=ANY_RELEASE) as client:
            await client.publish("kept", value)

    asyncio.run(when_available(attempt))


def read_history(node):
    async def attempt():
        async with await connect(node.tcp, options=ANY_RELEASE) as client:
            return [event.value for event in (await client.history("kept")).events]

    return asyncio.run(when_available(attempt, may_repeat=True))


def stored_data(node):
    """Return the name, mode and content of everything in the node's data directory."""
    paths = Path(node.config["data"]).rglob("*")
    return {path: (path.stat().st_mode, path.is_file() and path.read_bytes()) for path in paths}


def reports_version_problem(node):
    return bool(node.metrics()[VERSION_PROBLEMS])


def restart(node):
    return CliRunner().invoke(cli, ["node", "restart", "--url", node.tcp, "--wait", "120"])


def listen_on(port):
    return f"tcp:{port}:interface=127.0.0.1"


def mesh_settings(port, *find, **more):
    find = [f"127.0.0.1:{other}" for other in find]
    return {"mesh": {"secret": SECRET, "listen": listen_on(port), "find": find, "look_s": 0.2, **more}}


class IncompatibleCase(SynchronousTestCase):
    def setUp(self):
        require("history")

    def create_node(self, settings):
        node = NodeProcess(SETTINGS | settings)
        self.addCleanup(node.close)
        return node

    def create_cluster(self, voters, **settings):
        cluster = ClusterProcesses(voters, **SETTINGS, **settings)
        self.addCleanup(cluster.close)
        return list(cluster.nodes.values())

    def start_old(self, *nodes):
        for node in nodes:
            node.python = previous_python(INCOMPATIBLE_RELEASE)
            node.start()

    def start_new(self, *nodes):
        for node in nodes:
            node.python = sys.executable
            node.start()

    def assert_start_refused(self, node, other_address):
        data = stored_data(node)
        self.assertRaises(RuntimeError, self.start_new, node)
        self.assertEqual(node.process.poll(), 1)
        self.assertRegex(node.log, rf"has changed no data: .* is running on tcp:{other_address}; {REMEDY}")
        self.assertEqual(stored_data(node), data)


class ClusterTests(IncompatibleCase):
    def test_node_does_not_start_beside_an_old_one(self):
        first, second = self.create_cluster(2)
        self.start_old(first, second)
        publish(first, "before")
        second.stop()

        self.assert_start_refused(second, r"127\.0\.0\.1:\d+")

        self.start_old(second)
        self.assertEqual(read_history(second), ["before"])

    def test_node_that_was_left_behind_cannot_join_until_it_is_upgraded(self):
        first, second, third = nodes = self.create_cluster(3)
        self.start_old(*nodes)
        publish(first, "before")
        for node in nodes:
            node.kill()
        self.start_new(first, second)

        self.start_old(third)
        first.wait_for_metrics(partial(reports_version_problem, first))
        third.wait_until(lambda: REMEDY in third.log)
        publish(first, "meanwhile")
        self.assertEqual(linked(third), 0)

        third.stop()
        self.start_new(third)
        third.wait_for_metrics(lambda: linked(third) == 2)
        first.stop()  # The write below then needs the third node's copy.
        publish(third, "after")
        self.assertEqual(read_history(third), ["before", "meanwhile", "after"])

    def test_node_keeps_running_instead_of_restarting_beside_an_old_one(self):
        new, old = self.create_cluster(2)
        self.start_new(new)
        self.start_old(old)

        result = restart(new)

        self.assertIn(REMEDY, result.stderr)
        self.assertNotIn("restarting", new.log)
        old.stop()
        self.assertEqual(restart(new).exit_code, 0)

    def test_old_node_with_another_secret_does_not_block_a_start(self):
        stranger, node = self.create_cluster(2)
        stranger.config["cluster"]["secret"] = OTHER_SECRET
        self.start_old(stranger)
        self.start_new(node)
        self.assertIn("different secrets", stranger.log)

    def test_old_node_is_recognized_without_a_secret(self):
        old, new = self.create_cluster(2, cluster={"secret": ""})
        self.start_old(old)
        self.assert_start_refused(new, r"127\.0\.0\.1:\d+")

    def test_member_recognizes_an_old_node_with_any_credential(self):
        old, _ = self.create_cluster(2)
        self.start_old(old)
        address = old.config["cluster"]["peers"][0]["address"].removeprefix("tcp:")
        token = make_token(SECRET.encode(), "test", int(time.time()) + 3600, os.urandom(ID_BYTES))
        for credential in ({"secret": OTHER_SECRET, "previous_secret": SECRET}, {"token": token}):
            section = {"name": "test", "listen": listen_on(0), "find": [address], **credential}
            self.assert_start_refused(self.create_node({"cluster": section}), address)

    def test_founder_finds_an_old_node_in_the_registry(self):
        etcd = EtcdServer()
        self.addCleanup(etcd.close)
        etcd.start()
        registry = {"kind": "etcd", "servers": [etcd.address], "host": "127.0.0.1"}
        section = {"secret": SECRET, "size": 2, "find": ["registry"]}
        old, new = (
            self.create_node({"registry": registry, "cluster": section | {"node": node, "listen": listen_on(0)}})
            for node in (1, 2)
        )
        self.start_old(old)
        old.wait_until(lambda: "kvs" in etcd.ask("POST", "/v3/kv/range", {"key": "AA==", "range_end": "AA=="}))
        self.assert_start_refused(new, r"127\.0\.0\.1:\d+")


class MeshTests(IncompatibleCase):
    def setUp(self):
        super().setUp()
        self.old_port = free_port()
        self.new_port = free_port()

    def test_node_does_not_start_beside_an_old_one(self):
        old = self.create_node(mesh_settings(self.old_port, self.new_port))
        new = self.create_node(mesh_settings(self.new_port, self.old_port))
        self.start_old(old, new)
        publish(new, "before")
        new.stop()

        self.assert_start_refused(new, f"127.0.0.1:{self.old_port}")

        old.kill()
        self.start_new(new)
        self.assertEqual(read_history(new), ["before"])

    def test_old_node_is_found_by_multicast(self):
        require("namespaces")
        network = Network()
        self.addCleanup(network.close)
        old, new = nodes = [self.create_node({"mesh": {"secret": SECRET, "look_s": 1}}) for _ in range(2)]
        for number, node in enumerate(nodes, 1):
            network.add(number)
            run("ip", "-n", network.space(number), "route", "add", "default", "dev", "eth0")
            node.inside = partial(network.inside, number)
            node.socket = str(node.folder / "relay.sock")
            node.config["listeners"] = [{"name": "local", "address": f"unix:{node.socket}"}]
        self.start_old(old)
        old.wait_until(lambda: "is running" in old.log)
        self.assert_start_refused(new, r"[\d.]+:7400")

    def test_old_node_that_dials_is_ignored_and_reported(self):
        new = self.create_node(mesh_settings(self.new_port, self.new_port))
        old = self.create_node(mesh_settings(self.old_port, self.new_port))
        self.start_new(new)
        self.start_old(old)

        new.wait_for_metrics(partial(reports_version_problem, new))
        old.wait_until(lambda: REMEDY in old.log)
        self.assertEqual((linked(new), linked(old)), (0, 0))

        old.stop()
        self.start_new(old)
        new.wait_for_metrics(lambda: linked(new) == 1)

    def test_old_node_that_is_discovered_later_is_ignored_and_reported(self):
        new = self.create_node(mesh_settings(self.new_port, self.old_port))
        old = self.create_node(mesh_settings(self.old_port, self.old_port))
        self.start_new(new)
        self.start_old(old)

        new.wait_for_metrics(partial(reports_version_problem, new))
        self.assertEqual((linked(new), linked(old)), (0, 0))

    def test_old_node_with_another_secret_raises_no_problem(self):
        new = self.create_node(mesh_settings(self.new_port, self.new_port))
        stranger = self.create_node(mesh_settings(self.old_port, self.new_port, secret=OTHER_SECRET))
        self.start_new(new)
        self.start_old(stranger)

        new.wait_until(lambda: "different secrets" in new.log)
        self.assertFalse(reports_version_problem(new))


class ReplacedInstallationTests(IncompatibleCase):
    """Today's release is installed over the old one while that is running."""

    def start_and_replace(self, node):
        python = Path(previous_python(INCOMPATIBLE_RELEASE))
        [old_installation] = python.parents[1].glob("lib/*/site-packages")
        installed = node.folder / "installed"
        installed.symlink_to(old_installation)
        node.environment["PYTHONPATH"] = str(installed)
        self.start_old(node)
        publish(node, "before")
        installed.unlink()
        installed.symlink_to(ROOT)
        return node

    def assert_restart_upgrades(self, node):
        result = restart(node)

        self.assertEqual(result.exit_code, 0, result.output + node.log)
        self.assert_upgraded(node)

    def assert_upgraded(self, node):
        self.assertIn(VERSION_PROBLEMS, node.metrics())
        self.assertEqual(read_history(node), ["before"])

    def assert_restart_refused(self, node):
        result = restart(node)

        self.assertEqual(result.exit_code, 1)
        self.assertIn(UPGRADE_STEPS, result.stderr)
        self.assertNotIn("restarting", node.log)
        self.assertNotIn(VERSION_PROBLEMS, node.metrics())
        self.assertEqual(read_history(node), ["before"])

    def test_single_node_restarts(self):
        self.assert_restart_upgrades(self.start_and_replace(self.create_node({})))

    def test_cluster_of_one_node_restarts(self):
        [node] = self.create_cluster(1)
        self.assert_restart_upgrades(self.start_and_replace(node))

    def test_node_of_a_cluster_does_not_restart(self):
        voter, _ = self.create_cluster(1, learners=1)
        self.assert_restart_refused(self.start_and_replace(voter))

        # A running node writes all the time, so the check is repeated while it is suspended.
        voter.signal(signal.SIGSTOP)
        self.addCleanup(voter.signal, signal.SIGCONT)
        voter.wait_until(voter.is_suspended)
        data = stored_data(voter)
        state = json.dumps({"path": str(voter.file), "ports": [], "listeners": []})
        check = subprocess.run([sys.executable, "-m", CHECK_MODULE], input=state, capture_output=True, text=True)
        self.assertIn(UPGRADE_STEPS, check.stderr)
        self.assertEqual(stored_data(voter), data)

    def test_node_of_a_mesh_does_not_restart(self):
        port = free_port()
        self.assert_restart_refused(self.start_and_replace(self.create_node(mesh_settings(port, port))))

    def test_node_on_redis_does_not_restart(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        self.assert_restart_refused(
            self.start_and_replace(self.create_node({"redis": {"address": redis.start().address}}))
        )

    def test_node_on_a_bus_does_not_restart(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        bus = {"kind": "redis", "servers": [f"127.0.0.1:{redis.start().port}"]}
        self.assert_restart_refused(self.start_and_replace(self.create_node({"bus": bus})))

    def test_worker_refuses_an_old_supervisor_until_the_node_restarts(self):
        node = self.start_and_replace(self.create_node({"workers": 2}))
        [worker] = node.child_pids()

        os.kill(worker, signal.SIGKILL)

        node.wait_until(lambda: "worker 1 cannot start: the installed release of relay cannot run beside" in node.log)
        # The command's connection could go to the failing worker's socket, and be reset.
        node.signal(signal.SIGUSR2)
        node.wait_until(lambda: node.log.count("2 workers serve the clients") == 2)
        self.assert_upgraded(node)
