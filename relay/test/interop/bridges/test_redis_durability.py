"""Tests for what an acknowledgement from Redis means, and for the restrictions of managed services."""

import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from twisted.internet.defer import Deferred, DeferredList

from relay.config.store import Store
from relay.errors import Unavailable
from relay.interfaces.records import QueuePut
from relay.redis.durability import describe_risks
from relay.redis.replicas import count_replicas
from relay.redis.state.queues import RedisQueues
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.test.support.fixtures.tls import Authority
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.util.ports import free_port


def back_up(server):
    command = ["redis-cli", "-p", str(server.port), "--rdb", str(server.folder / "copy")]
    subprocess.run(command, check=True, capture_output=True, timeout=60)


class DurabilityTests(RedisTestCase):
    async def test_write_is_not_acknowledged_without_its_replica(self):
        primary = self.server()
        replica = self.server()
        replica.follow(primary)
        history = self.history(await self.connected(primary.address, wait_replicas=1, silent_s=2))
        record = await self.stored(history, "a")
        self.assertEqual(replica.call("XLEN", "relay:0:h:r\0a\0s"), record.offset)

        replica.end(signal.SIGKILL)
        error = (await self.publish(history, "a")).error
        self.assertEqual((type(error), error.outcome, error.temporary), (Unavailable, "unknown", True))
        self.assertIn("redis.wait_replicas", str(error))

    async def test_job_is_not_acknowledged_without_a_replica(self):
        client = await self.connected(self.server().address, wait_replicas=1, silent_s=2)
        queues = RedisQueues(client, "relay:0", Store(), now_ms, partitions=1)
        await queues.partitions[0].acquire()

        stored = Deferred()
        queues.put([QueuePut("r", "jobs", b"x", now_ms())], stored.callback)
        (put,) = await stored
        self.assertIsInstance(put.error, Unavailable)
        self.assertIn("redis.wait_replicas", str(put.error))

    async def test_write_waits_for_the_append_only_file(self):
        server = self.server("--appendonly", "yes", "--appendfsync", "no", valkey=True)
        history = self.history(await self.connected(server.address, wait_aof=True, silent_s=2))
        self.assertIn("redis.wait_aof", str((await self.publish(history, "a")).error))
        server.call("CONFIG", "SET", "appendfsync", "always")
        await self.stored(history, "a")

    async def test_server_without_append_only_file_is_refused(self):
        client = self.connecting(self.server(valkey=True).address, wait_aof=True)
        await self.until(lambda: client.error)
        self.assertIn("appendonly yes", client.error)

    def test_unsafe_server_settings_are_described(self):
        server = self.server("--maxmemory", "1gb", "--maxmemory-policy", "volatile-lru")
        self.assertRegex(" ".join(describe_risks(server.info())), "noeviction")
        self.assertEqual(list(describe_risks(self.server("--appendonly", "yes").info())), [])

    async def test_planned_sentinel_failover_is_followed_before_the_demotion(self):
        old = self.server()
        new = self.server()
        new.follow(old)
        old.call("ACL", "SETUSER", "default", "-slaveof", "-replicaof")  # It thus never stops accepting writes.
        sentinel = self.server(sentinel=True)
        sentinel.call("SENTINEL", "MONITOR", "mymaster", "127.0.0.1", old.port, 1)
        client = await self.connected("tcp:127.0.0.1:0", sentinels=(f"127.0.0.1:{sentinel.port}",))

        await self.until(lambda: sentinel.ask("SENTINEL", "FAILOVER", "mymaster").startswith(b"+OK"))
        await self.until(lambda: client.up and client.entry.info["tcp_port"] == str(new.port))
        self.assertEqual(old.info()["role"], "master")

    async def test_backup_keeps_the_epoch(self):
        server = self.server("--repl-diskless-sync-delay", "0")
        history = self.history(await self.connected(server.address))
        before = await self.stored(history, "a")
        replication_id = server.info()["master_replid"]

        back_up(server)
        self.assertNotEqual(server.info()["master_replid"], replication_id)
        self.assertEqual((await self.stored(history, "a")).epoch, before.epoch)


class ConnectedReplicaTests(RedisTestCase):
    """Tests the default, ``wait_replicas: connected``."""

    def setUp(self):
        self.primary = self.server()

    def start_replica(self):
        replica = self.server()
        replica.follow(self.primary)
        return replica

    async def connect(self, server, replica_count):
        self.client = await self.connected(server.address, silent_s=2)
        await self.until(lambda: count_replicas(self.client.entry.info) == replica_count)
        return self.history(self.client)

    async def lose(self, replica, remaining=0):
        replica.end(signal.SIGKILL)
        await self.until(lambda: self.client.up and count_replicas(self.client.entry.info) == remaining)

    async def assert_refused(self, history):
        self.assertIn("redis.wait_replicas", str((await self.publish(history, "a")).error))

    async def test_primary_that_has_never_had_a_replica_needs_no_confirmation(self):
        await self.stored(await self.connect(self.primary, 0), "a")
        self.assertFalse(self.client.confirms_writes)

    async def test_write_waits_for_every_connected_replica(self):
        _, stalled = self.start_replica(), self.start_replica()
        history = await self.connect(self.primary, 2)
        await self.stored(history, "a")
        stalled.process.send_signal(signal.SIGSTOP)
        await self.assert_refused(history)
        await self.lose(stalled, remaining=1)
        await self.stored(history, "a")

    async def test_replica_that_appears_later_is_waited_for(self):
        history = await self.connect(self.primary, 0)
        await self.stored(history, "a")
        replica = self.start_replica()
        await self.until(lambda: self.primary.call("EXISTS", "relay:0:replicas"))
        await self.lose(replica)
        await self.assert_refused(history)

    async def test_new_node_knows_after_a_failover_that_there_was_a_replica(self):
        replica = self.start_replica()
        await self.stored(await self.connect(self.primary, 1), "a")
        self.primary.end(signal.SIGKILL)
        replica.call("REPLICAOF", "NO", "ONE")
        await self.assert_refused(await self.connect(replica, 0))

    async def test_deleting_the_key_says_that_the_replica_is_gone_for_good(self):
        replica = self.start_replica()
        history = await self.connect(self.primary, 1)
        await self.stored(history, "a")
        await self.lose(replica)
        await self.assert_refused(history)
        self.assertEqual(self.primary.call("DEL", "relay:0:replicas"), 1)
        await self.stored(history, "a")

    async def test_server_that_refuses_wait_still_stores(self):
        self.start_replica()
        self.primary.call("ACL", "SETUSER", "default", "-wait")
        await self.stored(await self.connect(self.primary, 1), "a")
        self.assertTrue(self.client.entry.confirmer.lacks_wait)

    async def test_each_shard_of_a_cluster_has_its_own_record(self):
        cluster = RedisClusterProcesses(shards=2, node_timeout_ms=60_000)
        self.addCleanup(cluster.close)
        cluster.start()
        client = await self.connected(cluster.primaries[0].address, silent_s=2)

        def counts():
            return sorted(count_replicas(primary.info) for primary in client.primaries)

        def write_to_each_shard():
            writes = [client.execute(key, "SET", key, 1, durable=True) for key in ("{a}", "{b}")]
            return DeferredList(writes, consumeErrors=True).addCallback(lambda results: sorted(ok for ok, _ in results))

        await self.until(lambda: counts() == [1, 1])
        self.assertEqual(await write_to_each_shard(), [True, True])
        cluster.replicas[0].end(signal.SIGKILL)
        await self.until(lambda: counts() == [0, 1])
        self.assertEqual(await write_to_each_shard(), [False, True])

        [key] = [primary.replicas.key for primary in client.primaries if primary.replicas.is_replica_missing]
        self.assertEqual(cluster.primaries[0].call("DEL", key), 1)
        self.assertEqual(await write_to_each_shard(), [True, True])

    def test_only_replicas_that_can_confirm_are_counted(self):
        info = {
            "connected_slaves": "4",
            "slave0": "ip=10.0.0.1,port=6379,state=online,offset=14,lag=1",
            "slave1": "ip=10.0.0.2,port=6379,state=wait_bgsave,offset=0,lag=0",
            "slave2": "ip=10.0.0.3,port=6379,state=online,offset=14,lag=11",
            "slave3": "ip=10.0.0.4,port=0,state=online,offset=0,lag=0",
            "slave4": "ip=10.0.0.5,port=6379,state=online,offset=14,lag=1",  # It is left from an earlier reply.
        }
        self.assertEqual(count_replicas(info), 1)


class ManagedServiceTests(RedisTestCase):
    async def test_scripts_do_without_info(self):
        server = self.server()
        client = await self.connected(server.address)
        history = self.history(client)
        server.call("ACL", "SETUSER", "default", "-info")
        before = await self.publish(history, "a")
        server.call("SAVE")

        await self.crash(server, client)
        server.call("ACL", "SETUSER", "default", "-info")
        after = await self.publish(history, "a")
        self.assertEqual((before.offset, after.offset), (1, 2))
        self.assertNotEqual(after.epoch, before.epoch)

    async def test_cluster_that_announces_addresses_is_verified_by_the_configured_name(self):
        directory = Path(tempfile.mkdtemp(prefix="relay-tls-"))
        self.addCleanup(shutil.rmtree, directory)
        (directory / "ca").mkdir(parents=True)
        authority = Authority("authority")
        (directory / "ca/ca.pem").write_bytes(authority.certificate)
        identity = directory / "server.pem"
        identity.write_bytes(b"".join(authority.issue("redis", address="localhost")))
        port = free_port()
        server = self.server(
            *("--tls-port", str(port), "--tls-cluster", "yes", "--tls-auth-clients", "no"),
            *("--tls-cert-file", str(identity), "--tls-key-file", str(identity)),
            *("--tls-ca-cert-file", str(directory / "ca/ca.pem")),
            *("--cluster-enabled", "yes", "--cluster-port", str(free_port()), "--cluster-announce-ip", "127.0.0.1"),
        )
        server.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)

        client = await self.connected(f"tls:localhost:{port}:trustRoots={directory / 'ca'}")
        self.assertEqual(client.cluster.owner(0), ("127.0.0.1", port))
        self.assertEqual(await client.execute("k", "PING"), b"PONG")
