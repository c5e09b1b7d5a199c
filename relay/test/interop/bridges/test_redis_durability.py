"""Tests for what an acknowledgement from Redis means, and for the restrictions of managed services."""

import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from twisted.internet.defer import Deferred

from relay.config.store import Store
from relay.errors import Unavailable
from relay.interfaces.records import QueuePut
from relay.redis.durability import describe_risks
from relay.redis.state.queues import RedisQueues
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.test.support.fixtures.tls import Authority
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
        self.assertRegex(" ".join(describe_risks(server.info())), "appendonly yes.*noeviction")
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
