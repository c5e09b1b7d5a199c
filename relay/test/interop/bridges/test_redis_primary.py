"""Tests for a single Redis or Valkey primary: running out of memory, changing roles, and secured Sentinels."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from twisted.internet.defer import Deferred

from relay.errors import Full, Unavailable
from relay.redis.connection import REPLICA
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.test.support.fixtures.tls import Authority
from relay.util.ports import free_port


class VanishedHostTests(RedisTestCase):
    async def test_dedicated_connection_gives_up_an_unanswered_attempt(self):
        client = await self.connected(self.server().address, silent_s=1)
        dropped_packets = self.patch(client._entries[0], "connect", lambda factory: Deferred())
        subscriber = client.connect("", lambda _: None, lambda: None, lambda *_: None)
        subscriber.start()
        self.addCleanup(subscriber.stop)
        await self.until(lambda: subscriber.error == "no connection after 1 s")
        dropped_packets.restore()
        await self.until(lambda: subscriber.protocol)


class PrimaryTests(RedisTestCase):
    valkey = False

    async def setUp(self):
        self.redis = self.server(valkey=self.valkey)
        self.client = await self.connected(self.redis.address, silent_s=60, wait_replicas=0)
        self.log = self.history(self.client)

    async def test_new_channels_respect_maxmemory(self):
        limit = int(self.redis.info()["used_memory"]) + 2_000_000
        self.redis.call("CONFIG", "SET", "maxmemory", limit)
        records = [await self.publish(self.log, f"new.{number}", bytes(50_000)) for number in range(150)]
        self.assertIsNone(records[0].error)
        self.assertIsInstance(records[-1].error, Full)
        self.assertEqual(records[-1].error.outcome, "not_done")
        self.assertLess(int(self.redis.info()["used_memory"]), limit + 500_000)
        self.assertIn("OOM", self.log.rejection)
        self.redis.call("CONFIG", "SET", "maxmemory", 1)
        self.assertEqual((await self.read(self.log, "new.0")).last, 1)

    async def test_demotion_closes_every_connection(self):
        """The client notices even though it sends no commands, and returns when the server is promoted."""
        subscriber = self.client.connect("", lambda _: None, lambda: None, lambda *_: None)
        subscriber.start()
        self.addCleanup(subscriber.stop)
        await self.until(lambda: subscriber.protocol)
        self.redis.call("REPLICAOF", "127.0.0.1", free_port())
        await self.until(lambda: not self.client.up and subscriber.protocol is None)
        self.assertEqual(self.client.error, REPLICA)
        error = (await self.publish(self.log, "a")).error
        self.assertEqual((type(error), error.outcome), (Unavailable, "not_done"))
        self.redis.call("REPLICAOF", "NO", "ONE")
        await self.until(lambda: self.client.up and subscriber.protocol)
        self.assertEqual(self.client.error, "")

    async def test_replica_does_not_serve_history(self):
        await self.stored(self.log, "a")
        self.redis.call("REPLICAOF", "127.0.0.1", free_port())
        self.assertIsInstance((await self.read(self.log, "a")).error, Unavailable)
        self.assertEqual(self.client.error, REPLICA)

    async def test_epoch_changes_when_a_server_is_promoted_again(self):
        """The server takes over twice, and in between its offset 2 is replaced."""
        other = self.server(valkey=self.valkey)
        other.follow(self.redis)
        await self.stored(self.log, "a", b"one")
        await self.until(lambda: other.call("DBSIZE") == self.redis.call("DBSIZE"))
        other.call("REPLICAOF", "NO", "ONE")
        lost = await self.stored(self.log, "a", b"lost")
        await self.stored(self.history(await self.connected(other.address, wait_replicas=0)), "a", b"two")
        self.redis.follow(other)
        self.redis.call("REPLICAOF", "NO", "ONE")
        await self.stored(self.log, "b")
        page = await self.read(self.log, "a")
        self.assertEqual((lost.offset, [publication.frame for publication in page.publications]), (2, [b"one", b"two"]))
        self.assertNotEqual(page.epoch, lost.epoch)

    async def test_keys_and_epochs_of_earlier_versions_are_kept(self):
        """Stored by relay 0.2: these keys, with the start of the run ID appended to the epoch."""
        key = "relay:0:h:r\0old"
        self.redis.call("HSET", key, "e", "0123456789ab", "l", 1, "b", 3, "u", now_ms(), "cm", 0, "bm", 0, "am", 0)
        self.redis.call("XADD", f"{key}\0s", "1-0", "f", "one", "t", now_ms(), "x", 0)
        record = await self.stored(self.log, "old", b"two")
        self.assertEqual((record.offset, record.epoch), (2, f"0123456789ab.{self.redis.info()['run_id'][:8]}"))
        self.assertEqual(
            [publication.frame for publication in (await self.read(self.log, "old")).publications], [b"one", b"two"]
        )
        self.assertEqual(self.redis.call("XLEN", f"{key}\0s"), 2)


class ValkeyPrimaryTests(PrimaryTests):
    valkey = True


class SecuredSentinelTests(RedisTestCase):
    async def test_sentinel_with_password_and_tls(self):
        directory = Path(tempfile.mkdtemp(prefix="relay-tls-"))
        authority = Authority("authority")
        self.addCleanup(shutil.rmtree, directory)
        (directory / "ca").mkdir()
        (directory / "ca/ca.pem").write_bytes(authority.certificate)
        both = directory / "server.pem"
        both.write_bytes(b"".join(authority.issue("redis", address="127.0.0.1")))
        tls = ("--tls-cert-file", str(both), "--tls-key-file", str(both), "--tls-auth-clients", "no")
        tls += ("--tls-ca-cert-file", str(directory / "ca/ca.pem"), "--tls-replication", "yes")
        primary_port = free_port()
        sentinel_port = free_port()
        self.server(*tls, "--tls-port", str(primary_port))
        sentinel = self.server(*tls, "--tls-port", str(sentinel_port), sentinel=True)
        sentinel.call("SENTINEL", "MONITOR", "mymaster", "127.0.0.1", primary_port, 1)
        sentinel.call("ACL", "SETUSER", "watcher", "on", ">secret", "+sentinel|master")
        sentinel.call("ACL", "SETUSER", "default", ">admin")
        address = f"tls:unused:0:trustRoots={directory / 'ca'}"
        settings = {"sentinels": (f"127.0.0.1:{free_port()}", f"127.0.0.1:{sentinel_port}"), "sentinel_tls": True}
        untrusting = self.connecting("tcp:unused:0", **settings), self.connecting(f"tls:127.0.0.1:{primary_port}")
        await self.until(lambda: all(client.error for client in untrusting))
        for attempt in untrusting:
            self.assertIn("certificate verify failed", attempt.error)
        anonymous = self.connecting(address, **settings)
        await self.until(lambda: anonymous.error)
        self.assertRegex(anonymous.error, "NOAUTH.*redis.sentinel_password")
        client = await self.connected(address, sentinel_username="watcher", sentinel_password="secret", **settings)
        self.assertEqual((await self.stored(self.history(client), "a")).offset, 1)

    async def test_primary_needs_a_certificate_for_its_own_address(self):
        """With Sentinels, the host in ``redis.address`` is unused, so a certificate for it proves nothing."""
        directory = Path(tempfile.mkdtemp(prefix="relay-tls-"))
        self.addCleanup(shutil.rmtree, directory)
        authority = Authority("authority")
        ca = directory / "ca.pem"
        ca.write_bytes(authority.certificate)
        identity = directory / "server.pem"
        identity.write_bytes(b"".join(authority.issue("redis", address="localhost")))
        primary_port = free_port()
        self.server(
            *("--tls-port", str(primary_port), "--tls-auth-clients", "no", "--tls-ca-cert-file", str(ca)),
            *("--tls-cert-file", str(identity), "--tls-key-file", str(identity)),
        )
        sentinel = self.server(sentinel=True)
        sentinel.call("SENTINEL", "MONITOR", "mymaster", "127.0.0.1", primary_port, 1)

        client = self.connecting("tls:localhost:0", ca=str(ca), sentinels=(f"127.0.0.1:{sentinel.port}",))

        await self.until(lambda: client.error)
        self.assertIn("127.0.0.1", client.error)
        self.assertIn("certificate", client.error)
