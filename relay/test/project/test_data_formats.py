"""Opens data directories that earlier revisions wrote, and checks through real nodes that nothing is missing.

``relay/test/tools/make_format.py`` wrote the fixtures in ``relay/test/data``: ``formatN`` with version 0.N up
to 0.8, and then with 1.0.0rc1, 1.0.0, 1.1.0 and 2.0.0. Never regenerate them; add a new fixture when the format
changes.
"""

from __future__ import annotations

import asyncio
import base64
import json
import shutil
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.client import aio
from relay.errors import Unauthenticated
from relay.store.rollback_markers import MARKER_SUFFIX, _inode
from relay.test.support.paths import DATA
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.stored_data import WAIT_S, StoredDataCase, dump
from relay.test.tools.make_format import (
    BEGINNING,
    PASSWORD,
    Written,
    add_secure_listener,
    allow_device_procedure,
    families,
    meet,
    relay,
    start,
    token,
    wait_for_leaders,
)
from relay.util.ports import free_port


def adopt_rollback_markers(directory: Path) -> None:
    """Make an unpacked fixture look as if it had been written in place.

    A rollback marker records its own inode, and a node that finds a different one treats the data as a restored backup
    and starts new epochs. An upgrade leaves the inodes alone, so only that part of each marker is replaced.
    """
    for marker in directory.rglob(f"*{MARKER_SUFFIX}*"):
        words = marker.read_text().split()[:3] + [f"{number:020}" for number in _inode(str(marker))]
        marker.write_text(" ".join(words) + "\n")


def restore_redis(case, keys, unix_s):
    """Start a Redis that holds a fixture's keys. Its clock decides what has expired, so it is set back too."""
    redis = RedisProcess()
    case.addCleanup(redis.close)
    redis.shift_clock(unix_s - time.time())
    redis.start()
    for key, value in keys.items():
        redis.call("RESTORE", key.encode("latin-1"), 0, base64.b64decode(value))
    return redis


class FixtureCase(StoredDataCase):
    """Unpacks ``archive``, and reads from ``record`` what was stored in it."""

    archive: Path
    record: Path

    def setUp(self) -> None:
        self.written: Written = json.loads(self.record.read_text("utf-8"))
        self.folder = Path(tempfile.mkdtemp(prefix="relay-format-"))
        self.addCleanup(shutil.rmtree, self.folder)
        with tarfile.open(self.archive) as archive:
            archive.extractall(self.folder)
        adopt_rollback_markers(self.folder)


class SingleNodeChecks:
    """Tests and checks for the fixtures of a single node."""

    def test_every_row_is_unchanged(self) -> None:
        data = str(self.folder / "data")
        rows = dump(self.folder / "data")
        self.assertEqual(len(rows), len(self.written["rows"]))
        for was, now in zip(self.written["rows"], rows, strict=True):
            self.assertEqual({key: now.get(key) for key in was}, was)
        report = json.loads(relay("store", "check", data, "--json"))
        before = self.written["check"]
        counts = ("sound", "realms", "channels", "publications", "queues", "messages", "dead", "keys", "users")
        self.assertEqual({key: report[key] for key in counts}, {key: before[key] for key in counts})

    def start_node(self, config: Written) -> None:
        """Start a node on the unpacked data."""
        node = NodeProcess({**config, "data": str(self.folder / "data")})
        self.addCleanup(node.close)
        self.secure_port = add_secure_listener(node)
        self.start_nodes(node)

    def check_node_key(self) -> None:
        """The node still has its key, and a client that pinned it still accepts it."""
        key = json.loads(relay("key", "show", "--data", str(self.folder / "data"), "--json"))
        self.assertEqual(key, self.written["identity"])
        known_keys = self.folder / "relay" / "known_keys.json"
        text = known_keys.read_text().replace(
            str(self.written["sealed"]), str(self.secure_port)
        )  # it listens there now
        self.assertIn(key["fingerprint"], text)
        known_keys.write_text(text)
        meet(self.secure_port, self.folder)
        self.assertEqual(known_keys.read_text(), text)
        known_keys.write_text(text.replace("SHA256:", "SHA256:A"))
        self.assertRaises(subprocess.CalledProcessError, meet, self.secure_port, self.folder)


class Format1Tests(SingleNodeChecks, FixtureCase):
    """A cluster of one node, written by version 0.1."""

    archive = DATA / "format1" / "node.tar.xz"
    record = DATA / "format1" / "written.json"
    keys_have_digests = False

    def test_write_ahead_log_is_intact(self) -> None:
        report = json.loads(relay("wal", "check", str(self.folder / "data" / "cluster" / "log"), "--json"))
        self.assertEqual((report["sound"], report["torn_bytes"]), (True, 0))
        self.assertGreater(report["records"], 10)

    def test_node_has_all_data(self) -> None:
        config = self.configuration()
        port = free_port()
        config["cluster"]["listen"] = f"tcp:{port}:interface=127.0.0.1"
        config["cluster"]["peers"][0]["address"] = f"tcp:127.0.0.1:{port}"
        self.start_node(config)
        self.check_messages(voters=[1])
        self.check_webhooks(self.written["rows"])
        self.check_node_key()


class Format2NodeTests(SingleNodeChecks, FixtureCase):
    """A node without a cluster, written by version 0.2."""

    archive = DATA / "format2" / "node.tar.xz"
    record = DATA / "format2" / "written.json"

    def test_node_has_all_data(self) -> None:
        self.start_node(self.configuration())
        self.check_messages()
        self.check_mqtt()
        asyncio.run(asyncio.wait_for(self.check_other_files(), WAIT_S))
        self.check_webhooks(self.written["rows"])
        self.check_node_key()


class Format2ClusterTests(FixtureCase):
    """A cluster of three nodes, written by version 0.2."""

    archive = DATA / "format2" / "cluster.tar.xz"
    record = DATA / "format2" / "cluster.json"

    def test_cluster_has_all_data(self) -> None:
        rows = dump(self.folder / "n1") + dump(self.folder / "n3")  # Each node queues its own webhook events.
        cluster = ClusterProcesses(3, **self.configuration())
        self.addCleanup(cluster.close)
        for number, node in cluster.nodes.items():
            node.config["data"] = str(self.folder / f"n{number}")
        self.start_nodes(*cluster.nodes.values())
        wait_for_leaders(self.nodes)
        self.check_messages(voters=[1, 2, 3])
        self.check_mqtt()
        self.check_will()
        self.check_webhooks(rows)
        asyncio.run(asyncio.wait_for(self.check_other_files(), WAIT_S))


class Format3NodeTests(Format2NodeTests):
    """A node without a cluster, written by version 0.3."""

    archive = DATA / "format3" / "node.tar.xz"
    record = DATA / "format3" / "written.json"


class Format3ClusterTests(Format2ClusterTests):
    """A cluster of three nodes, written by version 0.3. Its slot files are the only copy of their data."""

    archive = DATA / "format3" / "cluster.tar.xz"
    record = DATA / "format3" / "cluster.json"


class Format3RedisTests(SynchronousTestCase):
    """Histories in Redis, written by version 0.3."""

    record = DATA / "format3" / "redis.json"

    def test_histories_are_complete_and_continue(self):
        written = json.loads(self.record.read_text("utf-8"))
        redis = restore_redis(self, written["keys"], BEGINNING + 60)
        node = NodeProcess(written["config"] | {"redis": {"address": redis.address}})
        self.addCleanup(node.close)
        start([node], BEGINNING + 60)
        asyncio.run(asyncio.wait_for(self.check_histories(node), WAIT_S))

    async def check_histories(self, node):
        """Epochs are not compared, because they change whenever the data moves to another Redis process."""
        retained = {"n": 2, "ü": [True, None]}
        async with await aio.connect(node.tcp, user="ann") as ann:
            events = (await ann.history("rooms.blue")).events
            self.assertEqual([event.value for event in events], ["first", retained, b"\x00\xff" * 40, "once"])
            self.assertEqual((events[0].sender_user, events[0].metadata), ("ann", {"trace": "7"}))

            async with ann.subscribe("rooms.blue", retained=True) as subscription:
                self.assertEqual((await anext(subscription)).value, retained)

            await ann.publish("short", "7")
            events = (await ann.history("short")).events
            self.assertEqual([(event.offset, event.value) for event in events], [(6, "5"), (7, "6"), (8, "7")])


class Format4NodeTests(Format2NodeTests):
    """A node without a cluster, written by version 0.4."""

    archive = DATA / "format4" / "node.tar.xz"
    record = DATA / "format4" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_revoked_users()
        await self.check_keys()


class Format4ClusterTests(Format3ClusterTests):
    """A cluster of three nodes, written by version 0.4."""

    archive = DATA / "format4" / "cluster.tar.xz"
    record = DATA / "format4" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_revoked_users()
        await self.check_membership()


class Format4RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.4."""

    record = DATA / "format4" / "redis.json"


class Format4RedisStoreTests(FixtureCase):
    """All state in Redis, written by version 0.4. The node starts with an empty data directory."""

    record = DATA / "format4" / "redis_store.json"

    def setUp(self):
        self.written = json.loads(self.record.read_text("utf-8"))
        redis = restore_redis(self, self.written["keys"], BEGINNING + 180)
        (outbox,) = redis.call("KEYS", "*$webhook.told")
        self.webhook_frames = redis.call("ZRANGE", outbox, 0, -1)
        node = NodeProcess(self.configuration() | {"redis": {"address": redis.address}})
        self.addCleanup(node.close)
        self.start_nodes(node)

    def test_redis_has_all_data(self):
        asyncio.run(asyncio.wait_for(self.check_state(), WAIT_S))
        self.check_mqtt()
        self.check_webhook_frames(self.webhook_frames)
        # The reverse proxy's table was in the data directory, so the proxy is not running.
        metrics = {family for family in self.written["metrics"] if not family.startswith("relay_proxy_")}
        self.assertEqual(metrics - set(families(self.nodes[0])), set())

    def check_next_offset(self, offset):
        """A queue's offsets jump ahead in another Redis process, which may have lost the latest ones."""
        self.assertGreaterEqual(offset, 9)

    async def check_state(self):
        """Epochs are not compared, because they change whenever the data moves to another Redis process."""
        url = self.nodes[0].tcp
        async with (
            await aio.connect(url, user="ann", password=PASSWORD) as ann,
            await aio.connect(url, user="bob", password=PASSWORD) as bob,
        ):
            values = ["first", {"n": 2, "ü": [True, None]}, b"\x00\xff" * 40, "once", "before the crash"]
            self.assertEqual([event.value for event in (await ann.history("rooms.blue")).events], values)
            self.assertEqual((await ann.online("dan")).last_seen, self.written["last_seen"])
            await self.check_queues(bob)
            await self.check_paused_queue(bob)
            await self.check_inbox(ann, bob)

        with self.assertRaises(Unauthenticated):
            await aio.connect(url, token=token("revoked"))
        await self.check_revoked_users()
        await self.check_keys()
        await self.check_membership()


class Format5NodeTests(Format4NodeTests):
    """A node without a cluster, written by version 0.5."""

    archive = DATA / "format5" / "node.tar.xz"
    record = DATA / "format5" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_changed_jobs()


class Format5ClusterTests(Format4ClusterTests):
    """A cluster of three nodes, written by version 0.5."""

    archive = DATA / "format5" / "cluster.tar.xz"
    record = DATA / "format5" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_changed_jobs()


class Format5RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.5."""

    record = DATA / "format5" / "redis.json"


class Format5RedisStoreTests(Format4RedisStoreTests):
    """All state in Redis, written by version 0.5."""

    record = DATA / "format5" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_changed_jobs()


class Format6NodeTests(Format5NodeTests):
    """A node without a cluster, written by version 0.6."""

    archive = DATA / "format6" / "node.tar.xz"
    record = DATA / "format6" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_key_group_document_and_error()


class Format6ClusterTests(Format5ClusterTests):
    """A cluster of three nodes, written by version 0.6."""

    archive = DATA / "format6" / "cluster.tar.xz"
    record = DATA / "format6" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_key_group_document_and_error()


class Format6RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.6."""

    record = DATA / "format6" / "redis.json"


class Format6RedisStoreTests(Format5RedisStoreTests):
    """All state in Redis, written by version 0.6."""

    record = DATA / "format6" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_key_group_document_and_error()


class Format7NodeTests(Format6NodeTests):
    """A node without a cluster, written by version 0.7."""

    archive = DATA / "format7" / "node.tar.xz"
    record = DATA / "format7" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_tracked_jobs()


class Format7ClusterTests(Format6ClusterTests):
    """A cluster of three nodes, written by version 0.7."""

    archive = DATA / "format7" / "cluster.tar.xz"
    record = DATA / "format7" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_tracked_jobs()


class Format7RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.7."""

    record = DATA / "format7" / "redis.json"


class Format7RedisStoreTests(Format6RedisStoreTests):
    """All state in Redis, written by version 0.7."""

    record = DATA / "format7" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_tracked_jobs()


class Format8NodeTests(Format7NodeTests):
    """A node without a cluster, written by version 0.8."""

    archive = DATA / "format8" / "node.tar.xz"
    record = DATA / "format8" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_checkpointed_room()


class Format8ClusterTests(Format7ClusterTests):
    """A cluster of three nodes, written by version 0.8."""

    archive = DATA / "format8" / "cluster.tar.xz"
    record = DATA / "format8" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_checkpointed_room()


class Format8RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.8."""

    record = DATA / "format8" / "redis.json"


class Format8RedisStoreTests(Format7RedisStoreTests):
    """All state in Redis, written by version 0.8."""

    record = DATA / "format8" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_checkpointed_room()


class Format9NodeTests(Format8NodeTests):
    """A node without a cluster, written by version 1.0.0rc1."""

    archive = DATA / "format9" / "node.tar.xz"
    record = DATA / "format9" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_restricted_last_value()


class Format9ClusterTests(Format8ClusterTests):
    """A cluster of three nodes, written by version 1.0.0rc1."""

    archive = DATA / "format9" / "cluster.tar.xz"
    record = DATA / "format9" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_restricted_last_value()


class Format9RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 1.0.0rc1."""

    record = DATA / "format9" / "redis.json"


class Format9RedisStoreTests(Format8RedisStoreTests):
    """All state in Redis, written by version 1.0.0rc1."""

    record = DATA / "format9" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_restricted_last_value()


class Format10NodeTests(Format9NodeTests):
    """A node without a cluster, written by version 1.0.0."""

    archive = DATA / "format10" / "node.tar.xz"
    record = DATA / "format10" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_yaml_1_1_document()


class Format10ClusterTests(Format9ClusterTests):
    """A cluster of three nodes, written by version 1.0.0."""

    archive = DATA / "format10" / "cluster.tar.xz"
    record = DATA / "format10" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_yaml_1_1_document()


class Format10RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 1.0.0."""

    record = DATA / "format10" / "redis.json"


class Format10RedisStoreTests(Format9RedisStoreTests):
    """All state in Redis, written by version 1.0.0."""

    record = DATA / "format10" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_yaml_1_1_document()


class Format11NodeTests(Format10NodeTests):
    """A node without a cluster, written by version 1.1.0."""

    archive = DATA / "format11" / "node.tar.xz"
    record = DATA / "format11" / "written.json"


class Format11ClusterTests(Format10ClusterTests):
    """A cluster of three nodes, written by version 1.1.0."""

    archive = DATA / "format11" / "cluster.tar.xz"
    record = DATA / "format11" / "cluster.json"


class Format11RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 1.1.0."""

    record = DATA / "format11" / "redis.json"


class Format11RedisStoreTests(Format10RedisStoreTests):
    """All state in Redis, written by version 1.1.0."""

    record = DATA / "format11" / "redis_store.json"


class DeviceProcedureListener:
    """Starts the nodes with the listener setting that a stored device's procedure needs."""

    def start_nodes(self, *nodes):
        allow_device_procedure(nodes)
        super().start_nodes(*nodes)


# These classes extend those of format 9, because formats 10 and 11 have a document that was read as YAML 1.1.
class Format12NodeTests(DeviceProcedureListener, Format9NodeTests):
    """A node without a cluster, written by version 2.0.0."""

    archive = DATA / "format12" / "node.tar.xz"
    record = DATA / "format12" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_membership()
        await self.check_data_since_2_0()
        self.check_unfinished_upload()


class Format12ClusterTests(DeviceProcedureListener, Format9ClusterTests):
    """A cluster of three nodes, written by version 2.0.0."""

    archive = DATA / "format12" / "cluster.tar.xz"
    record = DATA / "format12" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_data_since_2_0()
        self.check_unfinished_upload()


class Format12RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 2.0.0."""

    record = DATA / "format12" / "redis.json"


class Format12RedisStoreTests(DeviceProcedureListener, Format9RedisStoreTests):
    """All state in Redis, written by version 2.0.0."""

    record = DATA / "format12" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_data_since_2_0()
