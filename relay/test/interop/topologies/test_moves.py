"""Moves a site with every kind of stored data to a cluster and to Redis, and restores it from backups."""

import asyncio
import shutil
import socket
import sqlite3
import sys
from contextlib import closing
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.node.data_layout import slots_directory
from relay.store.sqlite.tools.export import RESTORE
from relay.test.campaigns.cluster_backup import start, wait_until_ready
from relay.test.interop.topologies import stored_kinds
from relay.test.interop.topologies.stored_kinds import (
    CLUSTER_BACKUP,
    CLUSTER_KINDS,
    KINDS,
    NODE_BACKUP,
    TO_CLUSTER,
    TO_REDIS,
    AcknowledgedMessages,
    Documents,
    FencingTokens,
    KeyGroups,
    Keys,
    LastValues,
    Revisions,
    Traffic,
)
from relay.test.support.polling import until
from relay.test.support.servers import forking
from relay.test.support.servers.broker_process import MosquittoProcess
from relay.test.support.servers.cluster_processes import ClusterProcesses, wait_for_balanced_leaders
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.servers.redis_process import RedisProcess

STEP_S = 180


def try_command(*arguments):
    command = [sys.executable, "-m", "relay", *map(str, arguments)]
    return forking.run(command, env=inherited(), timeout=STEP_S)


def run_command(*arguments):
    result = try_command(*arguments)
    assert result.returncode == 0, result.stderr


class Site:
    """The kinds of data that an application has stored, and the ``node`` to which it connects now."""

    def __init__(self, case, node):
        self.node = self.publishing_node = node
        self.broker = case.broker
        self.client = None
        self.checks = 0
        self._case = case
        self._kinds = []

    async def connect(self, **options):
        return await connect(self.node.tcp, **options)

    def write(self, classes):
        kinds = [kind(self, self._case) for kind in classes]
        self._for_each(kinds, "write", "writing")
        self._kinds += kinds

    def back_up(self, *arguments):
        traffic = [kind for kind in self._kinds if isinstance(kind, Traffic)]
        self._for_each(traffic, "during_backup", "during the backup", partial(run_command, *arguments))

    def use_after_backup(self):
        self._for_each(self._kinds, "before_loss", "after the backup")

    def check(self, step, node, cluster=None):
        wait_until_ready(node)
        if cluster is not None:
            wait_for_balanced_leaders(*cluster.nodes.values())
        self.node = node
        self._for_each(self._kinds, "check", f"after {step}")
        self._case.assertNotIn("Traceback", node.log)
        self.checks += 1

    def _for_each(self, kinds, method, when, *arguments):
        failures = []

        async def run():
            async with await self.connect() as self.client:
                for kind in kinds:
                    try:
                        await asyncio.wait_for(getattr(kind, method)(*arguments), STEP_S)
                    except Exception as error:  # noqa: BLE001 - reported below, together with the other kinds
                        failures.append(f"{type(kind).__name__}, {when}: {error!r}")

        asyncio.run(run())
        self._case.assertFalse(failures, "\n".join([*failures, self.node.log[-3000:]]))


class MoveTests(SynchronousTestCase):
    def setUp(self):
        unanswered = self.closing(socket.socket())
        unanswered.bind(("127.0.0.1", 0))
        self.broker = self.closing(MosquittoProcess()).start()
        self.settings = stored_kinds.site_settings(unanswered.getsockname()[1], self.broker)

    def closing(self, resource):
        self.addCleanup(resource.close)
        return resource

    def fill_single_node(self):
        site = Site(self, self.closing(NodeProcess(self.settings)).start())
        site.write(KINDS)
        return site

    def assert_every_place_is_known(self, data):
        places, empty_tables = stored_kinds.places_in(data)
        unknown = stored_kinds.unknown_places(places | stored_kinds.declared_places())
        self.assertEqual(unknown, [], "add a Kind for these to stored_kinds.py")
        self.assertEqual(empty_tables - stored_kinds.NOT_CARRIED.keys(), set(), "their Kind has written nothing there")

    def restore_and_move_to_redis(self):
        site = self.fill_single_node()
        node = site.node
        data = node.config["data"]
        backup = node.folder / "backup.db"
        node.stop()
        self.assert_every_place_is_known(data)
        node.start()
        site.back_up("store", "backup", data, backup)
        site.use_after_backup()
        node.stop()

        restored = self.closing(NodeProcess(self.settings))
        restored.write_config()
        run_command("store", "restore", "--config", restored.file, backup)
        site.check(NODE_BACKUP, restored.start())
        restored.stop()

        redis = self.closing(RedisProcess()).start()
        restored.config |= {"store": {"kind": "redis"}, "redis": {"address": redis.address}}
        restored.write_config()
        run_command("store", "move-to-redis", "--config", restored.file)
        site.check(TO_REDIS, restored.start())
        restored.stop()

    def move_to_cluster_and_restore(self):
        site = self.fill_single_node()
        site.node.stop()
        # The first founder imports first. It has used the queue of the tracked jobs too, so those get new numbers.
        other = self.closing(NodeProcess(self.settings)).start()
        asyncio.run(use_up_job_numbers(other))
        other.stop()

        backup = other.folder / "cluster.backup"
        with closing(ClusterProcesses(**self.settings)) as cluster:
            cluster.nodes[1].config["data"] = other.config["data"]
            cluster.nodes[2].config["data"] = site.node.config["data"]
            start(*cluster.nodes.values())
            wait_until_ready(*cluster.nodes.values())
            site.check(TO_CLUSTER, cluster.nodes[2], cluster)
            site.publishing_node = cluster.nodes[1]
            site.write(CLUSTER_KINDS)
            site.back_up("cluster", "backup", backup, "--url", cluster.url(3))
            site.use_after_backup()

        backup_of_one_group = other.folder / "one-group.backup"
        with closing(ClusterProcesses(**self.settings, cluster={"data_groups": 1})) as cluster:
            self.restore(backup, cluster, group_count=1)
            site.check(CLUSTER_BACKUP, cluster.nodes[3], cluster)
            site.back_up("cluster", "backup", backup_of_one_group, "--url", cluster.url(2))
            site.use_after_backup()

        with closing(ClusterProcesses(**self.settings)) as cluster:
            self.restore(backup_of_one_group, cluster, group_count=3)
            site.check(CLUSTER_BACKUP, cluster.nodes[3], cluster)

    def restore(self, backup, cluster, group_count):
        run_command("cluster", "restore", backup, cluster.nodes[3].config["data"])
        start(*cluster.nodes.values())
        wait_until_ready(*cluster.nodes.values())
        replicas = slots_directory(cluster.nodes[3].config["data"]).glob("*.db")
        self.assertEqual(len(list(replicas)), group_count)

    def test_every_kind_of_data_survives_moves_and_backups(self):
        self.restore_and_move_to_redis()
        self.move_to_cluster_and_restore()

    def test_node_can_be_lost_as_soon_as_it_is_ready_in_a_cluster(self):
        site = Site(self, self.closing(NodeProcess(self.settings)).start())
        site.write([AcknowledgedMessages, LastValues])
        site.node.stop()
        cluster = self.closing(ClusterProcesses(**self.settings))
        cluster.nodes[2].config["data"] = site.node.config["data"]
        start(*cluster.nodes.values())
        wait_until_ready(*cluster.nodes.values())
        cluster.nodes[2].kill()

        async def wait_for_data():
            async with await connect(cluster.nodes[3].tcp) as site.client:
                await until(lambda: site.client.last_values("window"), "the last value")
                await until(lambda: AcknowledgedMessages(site, self).has_session("reader1"), "the session")

        asyncio.run(wait_for_data())

    def test_cluster_of_one_node_has_the_keys_and_documents(self):
        site = Site(self, self.closing(NodeProcess(self.settings)).start())
        site.write([Keys, KeyGroups, Documents, Revisions, FencingTokens])
        site.node.stop()
        node = self.closing(ClusterProcesses(1, **self.settings)).nodes[1]
        node.config["data"] = site.node.config["data"]
        site.check(TO_CLUSTER, node.start())

    def test_empty_stores_repeat_no_revisions_or_fencing_tokens(self):
        site = Site(self, self.closing(NodeProcess(self.settings)).start())
        site.write([FencingTokens])
        first_revisions = []
        for is_cluster in (False, False, True, True):
            site.node.stop()
            if is_cluster:
                node = self.closing(ClusterProcesses(1, **self.settings)).nodes[1]
            else:
                node = self.closing(NodeProcess(self.settings))
            site.check("a start with an empty store", node.start())
            first_revisions.append(asyncio.run(write_key(node)))
        self.assertEqual(first_revisions, sorted(set(first_revisions)))

    def test_fencing_tokens_keep_increasing_after_a_repair(self):
        site = Site(self, self.closing(NodeProcess(self.settings)).start())
        site.write([FencingTokens])
        site.node.stop()
        data = site.node.config["data"]
        with closing(sqlite3.connect(f"{data}/keys.db")) as keys, keys:
            keys.execute("UPDATE commands SET checksum = 1 WHERE position = 5")
        run_command("store", "repair", data)
        site.check("a repair", site.node.start())

    def test_unknown_kind_of_data_is_noticed(self):
        places = ["file votes.db", "keys relay.internal.votes.1", "queue $votes.", "record vote", "table votes"]
        self.assertEqual(stored_kinds.unknown_places({*places, "table queues"}), places)


async def use_up_job_numbers(node):
    async with await connect(node.tcp) as client:
        for _ in range(3):
            job = await client.enqueue("tracked", "cancelled", track=True)
            await client.cancel_job(job.handle)
        await client.enqueue("tracked", "someday", delay_s=3000)


async def write_key(node):
    async with await connect(node.tcp) as client:
        return await client.keys.put("stock", "17")


class UnfinishedImportTests(SynchronousTestCase):
    """Node 2 has data that the running cluster lacks. It is a backup, whose import can never finish there."""

    def setUp(self):
        self.cluster = ClusterProcesses(2)
        self.addCleanup(self.cluster.close)
        first, second = self.cluster.nodes.values()
        start(first, second)
        wait_until_ready(first, second)
        earlier = first.folder / "earlier.backup"
        run_command("cluster", "backup", earlier, "--url", first.tcp)

        second.stop()
        shutil.copy(earlier, slots_directory(second.config["data"]) / RESTORE)
        second.start()
        wait_until_ready(first, second)

    def back_up(self, *options):
        first = self.cluster.nodes[1]
        return try_command("cluster", "backup", first.folder / "later.backup", "--url", first.tcp, *options)

    def test_backup_is_refused(self):
        result = self.back_up()
        self.assertNotEqual(result.returncode, 0)
        self.assertRegex(result.stderr, "node 2 has yet to import .*wait until its problem `import` has ended")

    def test_stale_backup_says_what_it_lacks(self):
        result = self.back_up("--stale")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("lacks the data that node 2 has yet to import", result.stderr)
