"""Tests of importing a standalone node's data into a cluster, and of backing a cluster up and restoring it."""

from __future__ import annotations

import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import msgspec
from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.slots.import_plan import FEATURE, find_importers
from relay.cluster.slots.manager import SLOT_COUNT, SLOT_MAP_KEY, SlotMap, _decode_slot_map
from relay.cluster.slots.orphaned_sessions import group_for_device
from relay.config import Config
from relay.config.cluster import Cluster
from relay.config.file_store import FileStore
from relay.config.store import Store
from relay.core.queues.tracking.ends import JobEnd, end_log_of
from relay.errors import ConfigError, Conflict, Full, Gone, LimitExceeded, NotFound, Unavailable
from relay.interfaces.backup_records import FileRecord, KeyRecord
from relay.interfaces.last_runs import LAST_RUN_KEY
from relay.interfaces.records import ACKED, DEAD, RETRY, HistoryAppend, QueuePut, QueueSettlement, Retention
from relay.interfaces.slot_commands import SessionRow, SetLastValues, UpdateSessions, ValueRow
from relay.keys.kv.commands import Command, Grant, Pair, Put, Txn, encode
from relay.keys.procedures import KeyValueProcedures
from relay.node.cluster import backup, data_import, late_jobs
from relay.node.cluster.backup import BackupProcedures
from relay.node.cluster.data_import import DataImport
from relay.node.cluster.node_data import NodeSnapshots
from relay.node.cluster.recovery import stage_backup
from relay.node.data_layout import slots_directory
from relay.node.local_keys.moving import key_files, stage_keys
from relay.store import backup_file
from relay.store.key_log import KeyLogFile
from relay.store.sqlite.replica.imports import HOLDER
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.check import check_file
from relay.store.sqlite.tools.export import StagedData, count_histories_and_queues, stage_for_import
from relay.store.sqlite.tools.records import StoreRecords
from relay.store.stored_files import write_files
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX, NOW_MS, SlotCluster
from relay.test.support.requirements import require
from relay.util.coroutines import defer_outcome
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.job_tracking import TRACKING_LABEL
from relay.wire.message import Message

CHANNELS = [f"c{number}" for number in range(4)]
COUNT = 120


def frames(channel, tag=b"old"):
    return [b"%b %b %d".ljust(200) % (tag, channel.encode(), number) for number in range(COUNT)]


class ImportCase(SynchronousTestCase):
    """Runs ``DataImport`` on an in-memory cluster."""

    def setUp(self):
        self.patch(data_import, "BATCH_BYTES", 10_000)
        self.patch(data_import, "PROGRESS_S", 0)

    def new_cluster(self, nodes=3, **options):
        self.cluster = SlotCluster(self.mktemp(), nodes, **options)
        self.addCleanup(self.cluster.close)
        return self.cluster

    def in_thread(self, node):
        clock = self.cluster.nodes[node].keys.clock
        return lambda function, *arguments: deferLater(clock, 0.001, function, *arguments)

    def start_import(self, node, data, own_keys=()):
        member = self.cluster.nodes[node]
        staged = StagedData.find(str(slots_directory(data)))
        staged_keys = stage_keys(Config(data=data))
        importer = DataImport(
            staged, member.slots, member.keys.clock, self.in_thread(node), COMMAND_BYTES_MAX, staged_keys
        )
        importer.start(member.keys, own_keys)
        self.addCleanup(importer.stop)
        return importer

    def finish(self, *imports):
        self.cluster.until(lambda: not any(importer.staged or importer.staged_keys for importer in imports), 60)
        self.cluster.until(lambda: all(node.slots.is_serving for node in self.cluster.nodes.values()))

    def outcome(self, start):
        """Call ``start`` with a callback, and return the first argument that the callback receives."""
        results = []
        start(lambda result, *_: results.append(result))
        return self.cluster.until(lambda: results)[0]

    def run_coroutine(self, coroutine):
        results = []
        Deferred.fromCoroutine(coroutine).addBoth(results.append)
        (result,) = self.cluster.until(lambda: results)
        if hasattr(result, "raiseException"):
            result.raiseException()
        return result

    def history(self, node, channel):
        return [
            (publication.offset, publication.frame) for publication in self.cluster.read(node, channel).publications
        ]

    def enqueue(self, node, queue, frame, **fields):
        put = QueuePut("r", queue, frame, NOW_MS, **fields)
        self.outcome(lambda done: self.cluster.nodes[node].queues.put([put], done))
        return put

    def messages(self, node, queue, dead=False):
        self.assertIsNone(self.outcome(self.cluster.slot(node, queue).catch_up))
        return self.outcome(lambda done: self.cluster.nodes[node].queues.load("r", queue, 0, 1000, dead, done))


class GrowthTests(ImportCase):
    """A node that ran by itself becomes part of a cluster."""

    def standalone(self, tag=b"old"):
        """Return a data directory with staged histories and queues, and set ``self.epochs``."""
        data = self.mktemp()
        path = os.path.join(data, "relay.db")
        store = SqliteStore(path, Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
        store.open()
        batch = [
            HistoryAppend("r", channel, frame, NOW_MS, Retention(1000), retained=number == 3)
            for channel in CHANNELS
            for number, frame in enumerate(frames(channel, tag))
        ]
        store.history.append(batch, lambda stored: None)

        puts = [QueuePut("r", "jobs", b"%d" % number, NOW_MS, ordering_key="k") for number in range(4)]
        keyed = QueuePut("r", "cron", b"ran", NOW_MS, key="nightly", key_until_ms=NOW_MS + 60_000)
        store.queues.put([*puts, keyed, QueuePut("r", "$webhook.out", b"x", NOW_MS)], lambda stored: None)
        store.queues.settle(
            [
                QueueSettlement("r", "jobs", 1, 0),
                QueueSettlement("r", "cron", 1, 0),
                QueueSettlement("r", "jobs", 2, DEAD, 7, reason="broken"),
                QueueSettlement("r", "jobs", 3, RETRY, 2, 5, "timed out"),
            ],
            None,
        )
        store.queues.pause("r", "idle", True, lambda error: None)

        store.run_once()
        store.stop()
        self.epochs = {publication.channel: publication.epoch for publication in batch}
        self.assertEqual(stage_for_import(path, str(slots_directory(data))), (len(CHANNELS), 3))
        return data

    def assert_imported(self, node):
        for channel in CHANNELS:
            page = self.cluster.read(node, channel)
            self.assertEqual((page.epoch, page.retained.offset), (self.epochs[channel], 4))
            self.assertEqual(self.history(node, channel), list(enumerate(frames(channel), 1)))
        waiting = [
            (message.number, message.frame, message.deliveries, message.due_ms)
            for message in self.messages(node, "jobs")
        ]
        self.assertEqual(waiting, [(3, b"2", 2, 5), (4, b"3", 0, 0)])
        self.assertEqual([message.last_error for message in self.messages(node, "jobs")], ["timed out", ""])
        dead = [
            (message.number, message.deliveries, message.reason) for message in self.messages(node, "jobs", dead=True)
        ]
        self.assertEqual(dead, [(2, 7, "broken")])

    def test_only_local_data_stays_in_the_nodes_own_store(self):
        path = os.path.join(self.standalone(), "relay.db")
        report = check_file(path)
        self.assertEqual((count_histories_and_queues(path), report.problems, report.messages), ((0, 0), [], 1))

    def test_outbox_of_a_sink_stays_in_the_nodes_own_store(self):
        data = self.mktemp()
        path = os.path.join(data, "relay.db")
        store = SqliteStore(path, Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
        store.open()
        store.queues.put([QueuePut("r", queue, b"x", NOW_MS) for queue in ("$bridge.out", "jobs")], lambda stored: None)
        store.run_once()
        store.stop()

        self.assertEqual(stage_for_import(path, str(slots_directory(data))), (0, 1))
        self.assertEqual(check_file(path).messages, 1)

    def test_staging_is_completed_after_a_crash(self):
        """The crash came after the data was deleted from the store, but before the copy was renamed."""
        data = self.standalone()
        directory = slots_directory(data)
        (directory / "import.db").rename(directory / "import.db.part")
        stage_for_import(os.path.join(data, "relay.db"), str(directory))
        self.assertEqual(count_histories_and_queues(StagedData.find(str(directory)).path), (len(CHANNELS), 3))

    def test_requests_are_rejected_until_the_import_has_finished(self):
        data = self.standalone()
        cluster = self.new_cluster(importers=[1])
        observer = self.start_import(2, self.mktemp())
        (early,) = cluster.publish(2, "c0", b"early")
        self.assertIsInstance(early.error, Unavailable)
        self.assertIsInstance(self.enqueue(3, "jobs", b"early").error, Unavailable)
        self.assertIsInstance(cluster.read(3, "c0").error, Unavailable)
        self.assertEqual([(problem.kind, problem.unready) for problem in observer.problems()], [("import", True)])

        running = self.start_import(1, data)
        cluster.until(lambda: " 0%" not in next(observer.problems()).message)
        self.finish(running)
        self.assertEqual([*observer.problems(), *running.problems()], [])
        self.assert_imported(3)

        self.assertEqual(cluster.publish(2, "c0", b"new")[0].offset, COUNT + 1)
        self.assertEqual(self.enqueue(2, "jobs", b"new").number, 5)
        self.assertTrue(self.enqueue(2, "cron", b"ran", key="nightly").repeated)
        states = self.outcome(cluster.slot(2, "idle").store.queues.states)
        self.assertEqual([state.queue for state in states if state.paused], ["idle"])
        self.assertFalse(os.listdir(slots_directory(data)))

    def test_crashes_during_the_import_lose_and_duplicate_nothing(self):
        data = self.standalone()
        cluster = self.new_cluster(importers=[1])
        for percent in (10, 45, 80):
            running = self.start_import(1, data)
            cluster.until(lambda running=running, percent=percent: running._percent >= percent, 60)
            cluster.groups.run(0.004)  # the next commands are now in flight
            self.assertIsNotNone(running.staged)
            running.stop()
            cluster.kill(1)
            cluster.restart(1)

        self.finish(self.start_import(1, data))
        for node in cluster.nodes:
            self.assert_imported(node)

    def test_finished_import_is_not_repeated(self):
        """The node crashed before it could delete the file."""
        data = self.standalone()
        cluster = self.new_cluster(importers=[1])
        path = slots_directory(data) / "import.db"
        content = path.read_bytes()
        self.finish(self.start_import(1, data))
        self.outcome(lambda done: cluster.nodes[2].history.purge("r", "c0", done))

        path.write_bytes(content)
        self.finish(self.start_import(1, data))
        self.assertEqual(self.history(1, "c0"), [])

    def test_several_founders_import_in_turn(self):
        second = self.standalone(b"other")
        first = self.standalone()
        self.new_cluster(importers=[1, 2])
        self.finish(self.start_import(2, second), self.start_import(1, first))
        self.assertEqual(self.history(3, "c1"), list(enumerate(frames("c1") + frames("c1", b"other"), 1)))
        self.assertEqual([message.frame for message in self.messages(3, "jobs")], [b"2", b"3"] * 2)

    def test_latest_run_of_a_schedule_survives_the_imports(self):
        last_run = {"key": f"{LAST_RUN_KEY}nightly", "digest": NOW_MS // 1000}
        cluster = self.new_cluster(1)
        for age_s in (9, 0, 5):
            data = self.mktemp()
            path = os.path.join(data, "relay.db")
            store = SqliteStore(path, Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
            store.open()
            run = QueuePut("r", "cron", b"ran", NOW_MS, key=last_run["key"], digest=last_run["digest"] - age_s)
            store.queues.put([run], lambda stored: None)
            store.run_once()
            store.stop()
            stage_for_import(path, str(slots_directory(data)))
            self.finish(self.start_import(1, data))

        self.assertEqual(cluster.slot(1, "cron").store.key_count, 0)
        self.assertTrue(self.enqueue(1, "cron", b"ran", **last_run).repeated)

    def test_late_import_is_appended_while_clients_publish(self):
        data = self.standalone()
        cluster = self.new_cluster()
        running = self.start_import(3, data)
        new = []
        while running.staged is not None:
            self.assertEqual([problem.unready for problem in running.problems()], [False])
            new += cluster.publish(1, "c2", b"new %d" % len(new))

        history = self.history(2, "c2")
        self.assertEqual([frame for _, frame in history if frame.startswith(b"old")], frames("c2"))
        self.assertEqual(
            [row for row in history if row[1].startswith(b"new")], [(append.offset, append.frame) for append in new]
        )
        self.assertNotEqual(cluster.read(2, "c3").epoch, self.epochs["c3"])

    def test_late_import_keeps_a_retained_message_that_outlived_its_history(self):
        data = self.standalone()
        cluster = self.new_cluster()
        with closing(sqlite3.connect(slots_directory(data) / "import.db")) as file, file:
            file.execute("DELETE FROM publications")
        self.finish(self.start_import(3, data))
        self.assertEqual(cluster.read(1, "c1").retained.frame, frames("c1")[3])

    def test_damaged_data_is_neither_staged_nor_imported(self):
        data = self.standalone()
        cluster = self.new_cluster(importers=[1])
        staged = slots_directory(data) / "import.db"
        staged.write_bytes(staged.read_bytes().replace(b"old c0 7 ", b"odd c0 7 "))
        path = os.path.join(data, "damaged.db")
        Path(path).write_bytes(staged.read_bytes())
        self.assertIn("fails its checksum", str(self.assertRaises(ConfigError, stage_for_import, path, self.mktemp())))
        self.assertEqual(count_histories_and_queues(path), (len(CHANNELS), 3))

        running = self.start_import(1, data)
        cluster.until(lambda: "fails its checksum" in next(running.problems()).message)
        self.assertFalse(cluster.nodes[1].slots.is_serving)

    def test_deleting_the_staged_file_abandons_the_import(self):
        self.new_cluster(importers=[1])
        self.finish(self.start_import(1, self.mktemp()))
        self.assertEqual(self.cluster.publish(2, "c0", b"new")[0].offset, 1)

    def test_own_keys_do_not_overwrite_the_clusters(self):
        keys = self.new_cluster().nodes[2].keys
        self.run_coroutine(keys.execute(Txn((Put("relay.shared.revoked.0", b"newer"),))))
        own = [KeyRecord(f"relay.shared.revoked.{number}", b"own") for number in range(200)]
        self.start_import(1, self.mktemp(), own_keys=own)
        self.cluster.until(lambda: all(keys.state.keys.get(record.key) for record in own))
        self.assertEqual(keys.state.keys.get("relay.shared.revoked.0").value, b"newer")

    def test_plan_needs_every_voters_announcement(self):
        self.assertEqual(find_importers({1: [], 2: [FEATURE], 3: [], 4: [FEATURE]}, (1, 2, 3)), [2])
        self.assertRaises(Unavailable, find_importers, {1: [], 3: []}, (1, 2, 3))


class KeyImportTests(ImportCase):
    """A node that ran by itself brings its keys."""

    def setUp(self):
        super().setUp()
        self.data = self.mktemp()
        os.makedirs(self.data)
        with closing(KeyLogFile(os.path.join(self.data, "keys.db"))) as file:
            file.append([(1, encode(Command(Txn((Put("own", b"old"), Put("both", b"old"))))))])

    def stage(self):
        return stage_keys(Config(data=self.data))

    def touch(self, name):
        path = Path(self.data, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

    def value_of(self, key):
        keys = self.cluster.nodes[2].keys
        self.run_coroutine(self.after_barrier(keys))
        return keys.state.keys.get(key).value

    async def after_barrier(self, keys):
        await keys.read_barrier()

    def test_founder_brings_its_keys(self):
        self.new_cluster(importers=[1])
        self.finish(self.start_import(1, self.data))
        self.assertEqual(self.value_of("own"), b"old")

    def test_late_import_overwrites_no_key(self):
        self.run_coroutine(self.new_cluster().nodes[1].keys.execute(Txn((Put("both", b"new"),))))
        self.finish(self.start_import(3, self.data))
        self.assertEqual((self.value_of("own"), self.value_of("both")), (b"old", b"new"))

    def import_and_read_revision(self):
        self.finish(self.start_import(1, self.data))
        return self.cluster.nodes[1].keys.state.keys.get("own").mod_revision

    def test_new_cluster_reuses_no_revision(self):
        keys = self.new_cluster(importers=[1]).nodes[1].keys
        earlier = time.time_ns() // 1000  # A restored node has such revisions.
        self.assertGreater(self.import_and_read_revision(), earlier)
        self.assertRaises(Gone, self.run_coroutine, keys.watch("", earlier).read(10))

    def test_late_import_raises_the_revision_without_ending_a_watch(self):
        watch = self.new_cluster().nodes[2].keys.watch("own", 0)
        earlier = time.time_ns() // 1000
        self.import_and_read_revision()
        (change,) = self.run_coroutine(watch.read(10))
        self.assertGreater(change.revision, earlier)

    def test_imported_keys_are_not_imported_again(self):
        self.new_cluster()
        self.finish(self.start_import(3, self.data))
        self.assertEqual(key_files(os.path.join(self.data, "relay.db")), {})
        self.assertIsNone(self.stage())

    def test_interrupted_import_continues_at_the_next_start(self):
        self.stage()
        self.touch("cluster/identity.json")
        self.assertEqual(len(self.stage().by_group["default"]), 2)

    def test_keys_left_by_an_earlier_move_stay_out(self):
        self.touch("cluster/identity.json")
        self.assertIsNone(self.stage())

    def test_keys_left_by_a_member_stay_out(self):
        self.touch("member/cluster/identity.json")
        self.assertIsNone(self.stage())

    def test_keys_left_by_a_move_to_redis_stay_out(self):
        self.touch("relay.db.moved")
        self.assertIsNone(self.stage())

    def test_keys_stay_out_of_a_restored_cluster(self):
        self.touch("cluster/slots/import.backup")
        self.assertIsNone(self.stage())

    def test_damaged_keys_stop_the_start(self):
        with closing(sqlite3.connect(os.path.join(self.data, "keys.db"))) as file, file:
            file.execute("UPDATE commands SET checksum = 1")
        self.assertIn("relay store repair", str(self.assertRaises(ConfigError, self.stage)))

    def test_clients_are_refused_while_keys_are_missing(self):
        keys = self.new_cluster().nodes[1].keys
        keys.is_importing = lambda: True
        self.assertRaises(Unavailable, self.run_coroutine, KeyValueProcedures(keys).get("own"))

    def test_election_is_not_reported_while_keys_are_missing(self):
        keys = self.new_cluster().nodes[1].keys
        keys.is_importing = lambda: True
        self.assertRaises(Unavailable, self.run_coroutine, KeyValueProcedures(keys).election("job"))

    def test_watch_is_refused_while_keys_are_missing(self):
        keys = self.new_cluster().nodes[1].keys
        keys.is_importing = lambda: True

        async def start_watch():
            await anext(KeyValueProcedures(keys).watch())

        self.assertRaises(Unavailable, self.run_coroutine, start_watch())


class RenumberedJobTests(ImportCase):
    def setUp(self):
        super().setUp()
        self.data = self.mktemp()
        path = os.path.join(self.data, "relay.db")
        store = SqliteStore(path, Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
        store.open()
        jobs = [Message(kinds.PUSH, "jobs", fields={kinds.METADATA: {TRACKING_LABEL: digest}}) for digest in "ab"]
        store.queues.put([QueuePut("r", "jobs", encode_frame(job), NOW_MS) for job in jobs], lambda stored: None)
        store.queues.settle([QueueSettlement("r", "jobs", 2, DEAD, 1, reason="broken")], None)
        store.run_once()
        store.stop()
        stage_for_import(path, str(slots_directory(self.data)))

    def forwardings(self):
        ends = [JobEnd.decode(record.frame) for record in self.messages(1, end_log_of("r", "jobs"))]
        return sorted((end.digest, end.number, end.moved_to) for end in ends)

    def test_late_import_records_the_new_numbers(self):
        self.new_cluster()
        self.enqueue(1, "jobs", b"the cluster's own")
        self.finish(self.start_import(3, self.data))
        self.assertEqual(self.forwardings(), [("a", 1, 2), ("b", 2, 3)])

    def test_jobs_that_keep_their_numbers_need_no_record(self):
        self.new_cluster(importers=[1])
        self.finish(self.start_import(1, self.data))
        self.assertEqual(self.forwardings(), [])


class LoopbackRequests:
    """The requests of a node that has no link to any other."""

    peers = list

    def __init__(self, node):
        self.node = node
        self._handlers = {}

    def register(self, method, content_type, handler):
        self._handlers[method] = handler

    async def call(self, node, method, content, result_type, timeout_s):
        return await self._handlers[method](content)

    async def call_each(self, nodes, *request):
        return [await self.call(node, *request) if node == self.node else Unavailable("no link") for node in nodes]


class BackupTests(ImportCase):
    """The ``$backup`` procedures, and restoring what they produce."""

    members = ()
    node_config = Config(store=Store(kind="memory"))

    def procedures(self, node):
        member = self.cluster.nodes[node]

        async def paths(stale):
            for slot in member.slots:
                if not slot.store.damage:  # The backup itself must find damage that the replica has not noticed.
                    await defer_outcome(slot.catch_up)
            return [view.path for view in member.views]

        self.cluster.groups.run(0.5)
        self.patch(backup, "READ_BYTES", 5000)
        config = Config(cluster=Cluster(name="c"))
        in_thread = self.in_thread(node)
        requests = LoopbackRequests(node)
        nodes = NodeSnapshots(
            self.node_config, requests, lambda: self.members, bool, list, in_thread, member.keys.clock
        )
        procedures = BackupProcedures(
            config, member.keys, list, paths, in_thread, lambda: NOW_MS / 1000, dict, nodes, member.slots
        )
        self.addCleanup(procedures.stop)
        return procedures

    def download(self, node, meanwhile=lambda: None):
        procedures = self.procedures(node)
        content = b""
        name = self.run_coroutine(procedures.start())["backup"]
        meanwhile()
        while part := self.run_coroutine(procedures.read(name, len(content))):
            content += part
        path = Path(self.mktemp())
        path.write_bytes(content)
        return str(path)

    def restore(self, path, nodes):
        data = self.mktemp()
        _, contents = stage_backup(path, data, lambda *progress: None)
        self.new_cluster(nodes, importers=[1], seed=2)
        self.finish(self.start_import(1, data))
        return contents

    def test_backup_of_three_nodes_restores_into_five(self):
        old = self.new_cluster()
        epochs = {channel: old.publish(1, channel, *frames(channel))[0].epoch for channel in CHANNELS}
        self.enqueue(1, "jobs", b"job", key="once", digest=9)
        self.outcome(
            lambda done: old.slot(1, "v").proposer.send(SetLastValues([ValueRow("r", "v", b"on", NOW_MS)]), done)
        )

        device = ("r", "ann", "phone")
        waiting = frames("session")
        row = SessionRow(77, ("mqtt", *device), True, {"will": b"bye"}, [(at + 1, at) for at in range(COUNT)])
        line = group_for_device(old.nodes[1].slots, device).proposer
        self.outcome(lambda done: line.send(UpdateSessions("n", waiting, [row]), done))

        lease = self.run_coroutine(old.nodes[1].keys.execute(Grant(60_000))).ids[0]
        puts = (Put("colour", b"blue"), Put("relay.shared.revoked.1", b"{}"), Put("lock", b"", lease))
        self.run_coroutine(old.nodes[1].keys.execute(Txn(puts)))

        path = self.download(2, meanwhile=lambda: old.publish(1, "c0", b"after the start"))
        contents = self.restore(path, 5)
        self.assertEqual(
            str(contents),
            "480 publications in 4 channels; 1 messages and 0 dead letters in 1 queues; 1 last values; 1 sessions; "
            "2 keys; 0 pending events; 0 files",
        )

        new = self.cluster
        member = self.cluster.nodes[5]
        for channel in CHANNELS:
            self.assertEqual(self.history(5, channel), list(enumerate(frames(channel), 1)))
            self.assertNotIn(new.read(5, channel).epoch, ("", epochs[channel]))
        self.assertNotEqual(new.read(5, "unused").forgotten, old.read(1, "unused").forgotten)

        self.assertEqual([(stored.number, stored.frame) for stored in self.messages(5, "jobs")], [(1, b"job")])
        self.assertTrue(self.enqueue(5, "jobs", b"job", key="once", digest=9).repeated)
        self.assertEqual(self.enqueue(5, "jobs", b"next").number, NUMBERS_SKIPPED + 2)
        self.assertEqual(self.enqueue(5, "unused", b"next").number, NUMBERS_SKIPPED + 1)
        self.assertEqual([stored.frame for stored in self.outcome(new.slot(5, "v").store.last_values.read)], [b"on"])

        sessions = group_for_device(member.slots, device).store.held_sessions
        (session,) = self.outcome(lambda done: sessions.read([77], HOLDER, done))
        self.assertEqual((session.parts, session.messages), ({"will": b"bye"}, list(enumerate(waiting, 1))))
        keys = member.keys.state.keys
        self.assertEqual([keys.get(put.key) and keys.get(put.key).value for put in puts], [b"blue", b"{}", None])
        self.assertEqual(len(set(msgspec.json.decode(keys.get(SLOT_MAP_KEY).value, type=SlotMap).groups)), 5)

    def test_restored_cluster_has_a_term_above_all_of_the_lost_one(self):
        old = self.new_cluster()
        path = self.download(1)
        old.nodes[1].keys.group.skip_to_term(1000)
        self.restore(path, 3)
        self.assertGreater(min(node.keys.group.term for node in self.cluster.nodes.values()), 1000)

    def test_job_that_moves_between_the_snapshots_is_kept(self):
        cluster = self.new_cluster()
        queues = {cluster.slot(1, f"q{number}").store.path: f"q{number}" for number in range(20)}
        first, second, third = (queues[view.path] for view in cluster.nodes[1].views)
        job = self.enqueue(1, third, b"job")

        def move(job, queue):
            moved = self.enqueue(1, queue, b"job", key="once", digest=9)
            settlement = QueueSettlement("r", job.queue, job.number, ACKED)
            self.outcome(lambda done: cluster.nodes[1].queues.settle([settlement], done))
            self.assertEqual(self.messages(1, job.queue), [])
            return moved

        def take_snapshot(path):
            if queues[path] == third:
                move(move(job, second), first)
            return StoreRecords(path)

        self.patch(backup, "StoreRecords", take_snapshot)
        self.restore(self.download(1), 3)
        self.assertEqual([stored.frame for stored in self.messages(1, first)], [b"job"])
        self.assertTrue(self.enqueue(1, first, b"job", key="once", digest=9).repeated)

    def test_backup_fails_if_too_many_jobs_arrive_during_the_snapshots(self):
        self.new_cluster()

        def take_snapshot(path):
            self.enqueue(1, "jobs", b"job")
            return StoreRecords(path)

        self.patch(backup, "StoreRecords", take_snapshot)
        self.patch(late_jobs, "BYTES_MAX", 1)
        self.assertIn("try again", str(self.assertRaises(Unavailable, self.download, 1)))

    def test_backup_fails_without_the_data_of_a_node(self):
        self.new_cluster()
        self.members = [1, 2]
        self.assertRegex(str(self.assertRaises(Unavailable, self.download, 1)), "files of node 2 .*--stale")

    def test_stale_backup_names_the_missing_node(self):
        self.new_cluster()
        self.members = [1, 2]
        (omission,) = self.run_coroutine(self.procedures(1).start(stale=True))["missing"]
        self.assertIn("node 2 (no link)", omission)

    def test_shared_directory_of_files_is_read_by_one_node(self):
        cluster = self.new_cluster()
        directory = Path(self.mktemp())
        write_files(directory, [FileRecord("a" * 16, b"content", b'{"whole": true}')])
        config = structs.replace(self.node_config, files=FileStore(directory=str(directory)))
        contents = []
        for node in (1, 2):
            clock = cluster.nodes[node].keys.clock
            snapshots = NodeSnapshots(config, LoopbackRequests(node), list, bool, list, self.in_thread(node), clock)
            self.addCleanup(snapshots.stop)
            self.run_coroutine(snapshots.open_all("nightly", 1 << 30))
            contents.append(self.run_coroutine(snapshots.read_from(node, "nightly", 1000)))
        self.assertEqual([b"content" in content for content in contents], [True, False])

    def test_backups_of_earlier_versions_are_restored(self):
        for version in (1, 2):
            self.new_cluster().publish(1, "c0", b"kept")
            patch = self.patch(backup_file, "VERSION", version)
            path = self.download(1)
            patch.restore()
            self.restore(path, 3)
            self.assertEqual(self.history(2, "c0"), [(1, b"kept")])

    def test_backup_reads_only_what_it_contains(self):
        """A scan of the whole file in one step would outlast the caller's timeout, and block ``cancel``."""
        cluster = self.new_cluster()
        cluster.publish(1, "c0", b"kept")
        with closing(sqlite3.connect(cluster.slot(1, "c0").store.path)) as file, file:
            file.execute("INSERT INTO session_frames VALUES (1, 1, x'00', 0)")  # no session refers to it
        self.assertIn("1 publications", str(self.restore(self.download(1), 3)))

    def test_root_restores_for_the_owner_of_the_data_directory(self):
        require("root")
        self.new_cluster()
        data = Path(self.mktemp())
        data.mkdir()
        os.chown(data, 65534, 65534)
        stage_backup(self.download(1), str(data), lambda *progress: None)
        self.assertEqual({path.stat().st_uid for path in data.rglob("*")}, {65534})

    def test_backup_is_not_merged_into_a_running_cluster(self):
        cluster = self.new_cluster()
        data = self.mktemp()
        cluster.publish(1, "c0", b"once")
        stage_backup(self.download(1), data, lambda *progress: None)
        running = self.start_import(3, data)
        cluster.groups.run(2)
        self.assertIn("only be restored into a new cluster", next(running.problems()).message)
        self.assertEqual(self.history(3, "c0"), [(1, b"once")])

    def test_damaged_replica_is_not_backed_up(self):
        cluster = self.new_cluster()
        cluster.publish(1, "c0", b"pay 100")
        with closing(sqlite3.connect(cluster.slot(1, "c0").store.path)) as file, file:
            file.execute("UPDATE publications SET frame = ?", (b"pay 900",))
        self.assertIn("fails its checksum", str(self.assertRaises(Unavailable, self.download, 1)))

    def test_backups_are_bounded(self):
        self.new_cluster().publish(1, "c0", *frames("c0"))
        procedures = self.procedures(1)
        names = [self.run_coroutine(procedures.start(log_bytes_max=limit))["backup"] for limit in (1, 1 << 30)]
        self.assertRaises(Full, self.run_coroutine, procedures.start())
        self.assertRaises(LimitExceeded, self.run_coroutine, procedures.read(names[0], 0))
        self.assertRaises(Conflict, self.run_coroutine, procedures.read(names[1], 7))

        self.patch(backup, "IDLE_S", 0.5)
        idle = self.run_coroutine(procedures.start())["backup"]
        self.cluster.groups.run(1)
        self.assertRaises(NotFound, self.run_coroutine, procedures.read(idle, 0))


class SlotMapTests(SynchronousTestCase):
    """Earlier releases let clients overwrite the slot map."""

    def pair(self, groups, version):
        table = SlotMap((1, 2, 3), tuple(2 + slot % groups for slot in range(SLOT_COUNT)))
        return Pair(SLOT_MAP_KEY, msgspec.json.encode(table), 1, version, version)

    def test_map_of_another_cluster_is_refused(self):
        self.assertRaises(ConfigError, _decode_slot_map, self.pair(3, 2), [2, 3, 4, 5, 6])
        self.assertRaises(ConfigError, _decode_slot_map, self.pair(5, 2), [2, 3, 4])
        self.assertRaises(ConfigError, _decode_slot_map, Pair(SLOT_MAP_KEY, b"junk", 1, 2, 2), [])

    def test_equal_map_and_joining_node_are_accepted(self):
        self.assertEqual(set(_decode_slot_map(self.pair(3, 2), [2, 3, 4]).groups), {2, 3, 4})
        self.assertEqual(set(_decode_slot_map(self.pair(3, 1), [2]).groups), {2, 3, 4})
