"""Tests the behaviours that concern a single topology when a node starts or restarts."""

import asyncio
import sys
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import Denied, Unsupported
from relay.keys.kv.machine import KeyValueMachine
from relay.node.local_keys.command_log import SNAPSHOT_LOG_BYTES, restore_machine
from relay.store.key_log import KeyLogFile
from relay.test.support.polling import wait_until
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess, running
from relay.test.support.servers.redis_process import RedisProcess, sharing


def request(node, method, *arguments, **options):
    """Call one method of a new client."""

    async def run():
        async with await connect(node.tcp) as client:
            return await getattr(client, method)(*arguments, **options)

    return asyncio.run(run())


def call_keys(node, procedure, **body):
    return request(node, "call", f"$raft.{procedure}", body).value


def run_store_command(*arguments):
    result = forking.run([sys.executable, "-m", "relay", "store", *arguments], timeout=60)
    assert result.returncode == 0, result.stderr


class SingleNodeKeyTests(SynchronousTestCase):
    def test_keys_and_leases_survive_a_crash_after_a_snapshot(self):
        with running() as node:
            call = partial(call_keys, node)
            call("put", key="early", value="1")
            for _ in range(11):
                call("put", key="large", value="x" * (SNAPSHOT_LOG_BYTES // 10))
            call("put", key="late", value="2")
            lease = call("lease_grant", ttl_s=3)["lease"]
            call("put", key="leased", value="3", lease=lease)
            node.kill()

            file = KeyLogFile(str(node.folder / "data/keys.db"))
            snapshot, _ = file.read()
            file.close()
            self.assertIsNotNone(snapshot)

            node.start()
            self.assertEqual([call("get", key=key)["value"] for key in ("leased", "late", "early")], ["3", "2", "1"])
            wait_until(lambda: call("status")["keys"] == 3, "the lease to expire", interval_s=0.2)
            self.assertGreater(call("lease_grant", ttl_s=3)["lease"], lease)

    def test_lease_runs_out_after_a_restart_although_nobody_calls(self):
        with running() as node:
            lease = call_keys(node, "lease_grant", ttl_s=3)["lease"]
            call_keys(node, "put", key="lock", value="held", lease=lease)
            node.kill()
            node.start()
            file = KeyLogFile(str(node.folder / "data/keys.db"))
            self.addCleanup(file.close)

            def is_released():
                machine = KeyValueMachine()
                restore_machine(machine, *file.read())
                return machine.state.keys.get("lock") is None

            wait_until(is_released, "the lease to expire", interval_s=0.2)

    def test_backup_has_the_keys(self):
        with running() as node:
            data = str(node.folder / "data")
            backup = str(node.folder / "backup.db")
            call_keys(node, "put", key="colour", value="blue")
            run_store_command("backup", data, backup)
            call_keys(node, "put", key="colour", value="red")
            node.kill()

            run_store_command("restore", backup, data)
            node.start()
            self.assertEqual(call_keys(node, "get", key="colour")["value"], "blue")

    def test_keys_move_to_redis(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        with running() as node:
            call_keys(node, "put", key="colour", value="blue")
            node.stop()
            node.config |= {"redis": {"address": redis.address}, "store": {"kind": "redis"}}
            node.write_config()

            run_store_command("move-to-redis", "--config", str(node.file))
            node.start()
            self.assertEqual(call_keys(node, "get", key="colour")["value"], "blue")

    def test_denied_call_does_not_open_the_store(self):
        with running({"store": {"keys_api": "permitted"}}) as node:
            self.assertRaises(Denied, call_keys, node, "get", key="a")
            self.assertFalse((node.folder / "data/keys.db").exists())


class SeparateStoreTests(SynchronousTestCase):
    def test_restarted_node_does_not_claim_to_recover_what_it_missed(self):
        with sharing(2, {"channels": [{"pattern": "*", "history": {"kind": "durable"}}]}) as (_, (first, second)):
            empty = request(second, "history", "news")
            before = request(second, "publish", "news", 1)
            second.stop()
            request(first, "publish", "news", 2)
            second.start()
            after = request(second, "publish", "news", 3)

            subscribe = partial(request, second, "subscribe", "news", lambda event: None)
            self.assertIs(subscribe(since=(0, empty.epoch)).recovered, False)
            self.assertIs(subscribe(since=(before.offset, before.epoch)).recovered, False)
            self.assertIs(subscribe(since_time=1).recovered, False)
            self.assertIs(subscribe(since=(after.offset, after.epoch)).recovered, True)

    def test_surplus_node_is_unready(self):
        with sharing(2, {"redis": {"nodes_max": 1}}) as (_, nodes):
            surplus = NodeProcess({"redis": nodes[0].config["redis"]})
            self.addCleanup(surplus.close)
            surplus.start()
            surplus.wait_until(lambda: "raise redis.nodes_max" in surplus.log)
            self.assertEqual([node.metrics()["relay_ready"] for node in (*nodes, surplus)], [1, 1, 0])

    def test_key_value_calls_name_the_remedy(self):
        with sharing(1) as (_, (node,)):
            error = self.assertRaises(Unsupported, call_keys, node, "get", key="a")
            self.assertIn("store.kind: redis", str(error))
