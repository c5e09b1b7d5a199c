"""Tests what happens to the data of key groups on real nodes: backups, moves, and nodes that lack a group."""

import asyncio
import shutil
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import NoProvider
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.polling import wait_until, when_available
from relay.test.support.servers import forking
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, running
from relay.test.support.servers.redis_process import RedisProcess
from relay.util.ports import free_port

GROUPS = [{"name": "orders"}, {"name": "jobs"}]


def call(node, procedure, **arguments):
    async def run():
        async with await connect(node.tcp) as client:
            return (await when_available(lambda: client.call(procedure, arguments), may_repeat=True)).value

    return asyncio.run(run())


def values(node, prefix):
    return {pair["key"]: pair["value"] for pair in call(node, f"{prefix}.range")["pairs"]}


def relay(*arguments, stdin=""):
    command = [sys.executable, "-m", "relay", *map(str, arguments)]
    result = forking.run(command, input=stdin, timeout=120)
    assert result.returncode == 0, result.stderr
    return result.stdout


class ClusterTests(SynchronousTestCase):
    def start_cluster(self, voters, **settings):
        cluster = ClusterProcesses(voters, **settings)
        self.addCleanup(cluster.close)
        for node in cluster.nodes.values():
            node.start()
        return cluster.nodes

    def test_backup_restores_a_group_even_if_it_is_not_configured(self):
        source = self.start_cluster(1, key_groups=GROUPS)[1]
        call(source, "$keys.orders.put", key="key", value="order")
        call(source, "$keys.jobs.put", key="key", value="job")
        backup = source.folder / "cluster.backup"
        relay("cluster", "backup", "--url", source.tcp, backup)
        self.assertGreater(backup.read_bytes()[8], 1, "a reader that knows no key groups must refuse the file")
        source.stop()

        shutil.rmtree(source.folder / "data")
        relay("cluster", "restore", backup, source.folder / "data")
        source.config["key_groups"] = GROUPS[:1]
        source.start()
        source.wait_until(lambda: "imported this node's data" in source.log)
        source.stop()
        source.config["key_groups"] = GROUPS
        source.start()
        restored = [values(source, prefix) for prefix in ("$keys.orders", "$keys.jobs", "$raft")]
        self.assertEqual(restored, [{"key": "order"}, {"key": "job"}, {}])

    def test_survivor_recovers_the_groups(self):
        nodes = self.start_cluster(2, key_groups=GROUPS, cluster={"profile": "lan"})
        survivor = nodes[1]
        call(survivor, "$keys.orders.put", key="key", value="order")
        survivor.wait_for_metrics(lambda: survivor.metrics()["relay_ready"])
        for node in nodes.values():
            node.kill()

        relay("cluster", "recover", survivor.folder / "data")
        del survivor.config["cluster"]["peers"][1:]
        survivor.start()
        survivor.wait_until(lambda: "imported this node's data" in survivor.log)
        self.assertEqual(values(survivor, "$keys.orders"), {"key": "order"})

    def test_group_follows_a_single_node_into_its_cluster_and_can_be_exported(self):
        with running({"key_groups": GROUPS}) as node:
            relay("raft", "put", "--url", node.tcp, "--group", "orders", "key", "order")
            exported = relay("raft", "get", "--url", node.tcp, "--group", "orders", "--prefix", "--json", "")
            node.stop()
            port = free_port()
            peers = [{"node": 1, "address": f"tcp:127.0.0.1:{port}"}]
            node.config["cluster"] = {"node": 1, "listen": f"tcp:{port}:interface=127.0.0.1", "peers": peers}
            node.start()

            self.assertEqual(values(node, "$keys.orders"), {"key": "order"})
            relay("raft", "delete", "--url", node.tcp, "--group", "orders", "key")
            self.assertEqual(values(node, "$keys.orders"), {})
            relay("raft", "load", "--url", node.tcp, "--group", "orders", stdin=exported)
            self.assertEqual([values(node, "$keys.orders"), values(node, "$raft")], [{"key": "order"}, {}])


class RedisTests(SynchronousTestCase):
    def setUp(self):
        redis = RedisProcess("--user", *ACL.split())
        self.addCleanup(redis.close)
        redis.start()
        self.settings = {"redis": {"address": redis.address, **LOGIN}, "store": {"kind": "redis"}}

    def start_node(self, groups):
        node = NodeProcess({**self.settings, "key_groups": groups})
        self.addCleanup(node.close)
        return node.start()

    def test_leases_expire_although_other_nodes_lack_the_group(self):
        """Among so many groups, the other node would lead some if it were a candidate."""
        names = [f"group{number}" for number in range(12)]
        other = self.start_node([])
        node = self.start_node([{"name": name} for name in names])
        self.assertRaises(NoProvider, call, other, "$keys.group0.range")
        for name in names:
            lease = call(node, f"$keys.{name}.lease_grant", ttl_s=3)["lease"]
            call(node, f"$keys.{name}.put", key="lock", value="held", lease=lease)
        for name in names:
            wait_until(lambda name=name: not values(node, f"$keys.{name}"), "the lease to expire", interval_s=0.2)

    def test_groups_move_to_redis_even_if_they_are_not_configured(self):
        with running({"key_groups": GROUPS}) as node:
            call(node, "$keys.orders.put", key="key", value="order")
            call(node, "$keys.jobs.put", key="key", value="job")
            node.stop()
            node.config |= self.settings | {"key_groups": GROUPS[:1]}
            node.write_config()
            output = relay("store", "move-to-redis", "--config", node.file)
            self.assertIn("key-group.orders.db.moved now: remove it", output)

        node = self.start_node(GROUPS)
        moved = [values(node, prefix) for prefix in ("$keys.orders", "$keys.jobs", "$raft")]
        self.assertEqual(moved, [{"key": "order"}, {"key": "job"}, {}])
