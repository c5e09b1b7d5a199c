"""Tests that damaged and diverged replicas are found and rebuilt, with real files and Raft groups in memory."""

import os
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links import frames
from relay.cluster.raft.types import MSG_APP, Message
from relay.cluster.slots import supervision
from relay.errors import Conflict, Unavailable
from relay.interfaces.records import QueuePut
from relay.interfaces.slot_commands import Command, _ResetEpochs, appends_of, encode
from relay.store.sqlite import file
from relay.store.sqlite.replica.snapshots import HEADER
from relay.test.sim.clock import QuickClock
from relay.test.support.clusters.slot_cluster import NOW_MS, SlotCluster

PAYMENTS = [b"pay-100-%03d" % number + bytes(500) for number in range(40)]


class RepairTests(SynchronousTestCase):
    def setUp(self):
        self.patch(file, "CHECK_BYTES_MAX", 0)  # as for a large file, which is not checked when it is opened
        cluster = self.cluster = SlotCluster(self.mktemp(), clock=QuickClock())
        self.addCleanup(cluster.close)
        cluster.publish(1, "c", *PAYMENTS)
        cluster.groups.run(0.1)
        self.leader = cluster.leader("c")
        self.victim = self.leader % 3 + 1
        self.path = Path(cluster.slot(self.victim, "c").store.path)

    def tearDown(self):
        self.assertEqual([member.fatal for member in self.cluster.groups.members.values()], [[], [], []])

    def problems(self, node):
        return [*self.cluster.slot(node, "c").supervisor.problems()]

    def frames(self, node):
        page = self.cluster.read(node, "c")
        return page.error or [publication.frame for publication in page.publications]

    def snapshot(self, node):
        for _ in range(2):
            self.cluster.publish(self.leader, "c", b"filler")
            self.cluster.groups.run(0.05)
            self.cluster.groups.call(self.cluster.slot(node, "c").group.take_snapshot)

    def sql(self, node, statement):
        with closing(sqlite3.connect(self.cluster.slot(node, "c").store.path, isolation_level=None)) as connection:
            connection.execute(statement)

    def assert_rebuilt(self, node, kind):
        (problem,) = self.cluster.until(lambda: [problem for problem in self.problems(node) if problem.unready])
        self.assertEqual(problem.kind, kind)
        self.assertIn(self.cluster.slot(node, "c").store.path, problem.message)

        self.cluster.until(lambda: not self.problems(node))
        self.assertIsNone(self.cluster.publish(node, "c", b"after")[0].error)
        histories = [self.frames(member) for member in self.cluster.nodes]
        self.assertEqual(histories, [histories[0]] * len(histories))
        self.assertEqual(histories[0][: len(PAYMENTS)], PAYMENTS)

    def test_a_flipped_bit_is_not_served(self):
        self.cluster.kill(self.victim)
        self.path.write_bytes(self.path.read_bytes().replace(b"pay-100-007", b"pay-900-007"))
        self.cluster.restart(self.victim)
        self.assertIsInstance(self.frames(self.victim), Unavailable)
        self.assert_rebuilt(self.victim, "damage")

    def test_a_flipped_bit_in_a_queue_is_not_delivered(self):
        cluster = self.cluster
        results = []
        cluster.nodes[1].queues.put([QueuePut("r", "c", b"job-100", NOW_MS)], list)
        cluster.groups.run(0.1)

        cluster.kill(self.victim)
        self.path.write_bytes(self.path.read_bytes().replace(b"job-100", b"job-900"))
        cluster.restart(self.victim)

        cluster.nodes[self.victim].queues.load("r", "c", 0, 10, False, results.append)
        self.assert_rebuilt(self.victim, "damage")
        cluster.nodes[self.victim].queues.load("r", "c", 0, 10, False, results.append)
        cluster.groups.run(0.1)
        self.assertIsInstance(results[0], Unavailable)
        self.assertEqual([message.frame for message in results[1]], [b"job-100"])

    def test_a_zeroed_page_is_found_without_a_read(self):
        self.cluster.kill(self.victim)
        content = self.path.read_bytes()
        start = content.index(b"pay-100-020") // file.PAGE_BYTES * file.PAGE_BYTES
        self.path.write_bytes(content[:start] + bytes(file.PAGE_BYTES) + content[start + file.PAGE_BYTES :])
        self.cluster.start(self.victim)
        self.cluster.until(lambda: self.cluster.ready(self.victim))
        self.assert_rebuilt(self.victim, "damage")

    def test_a_write_that_meets_damage_does_not_end_the_node(self):
        self.cluster.kill(self.victim)
        with closing(sqlite3.connect(self.path, isolation_level=None)) as connection:
            connection.execute("DELETE FROM channels")
        self.cluster.publish(self.leader, "c", b"meanwhile")
        self.cluster.restart(self.victim)
        self.assert_rebuilt(self.victim, "damage")

    def test_a_lost_file_is_rebuilt_after_the_log_was_compacted(self):
        self.snapshot(self.victim)
        self.cluster.kill(self.victim)
        self.path.unlink()
        self.cluster.restart(self.victim)
        self.assert_rebuilt(self.victim, "damage")

    def test_a_slow_copy_is_made_once(self):
        cluster = self.cluster
        export_times_s = []

        def slow_export(export, *arguments, **options):
            export_times_s.append(cluster.groups.clock.seconds())
            return export(*arguments, **options)

        def delayed(background, work, done):
            delay_s = max(0, export_times_s[0] + 12 - cluster.groups.clock.seconds()) if export_times_s else 0
            cluster.groups.clock.callLater(delay_s, background, work, done)

        for node in set(cluster.nodes) - {self.victim}:
            view = cluster.slot(node, "c").store
            stores = cluster.groups[node].stores
            self.patch(view, "export", partial(slow_export, view.export))
            object.__setattr__(stores, "background", partial(delayed, stores.background))
        cluster.slot(self.victim, "c").store.mark_damaged("is damaged")
        self.assert_rebuilt(self.victim, "damage")
        self.assertEqual(len(export_times_s), 1)

    def test_a_damaged_leader_sends_no_copy(self):
        cluster = self.cluster
        cluster.groups.run(3)  # the verification at start-up is over
        cluster.kill(self.victim)
        self.snapshot(self.leader)
        self.sql(self.leader, "UPDATE publications SET frame = CAST('pay-900' || substr(hex(frame), 1, 504) AS BLOB)")

        del cluster.groups.frames[:]
        cluster.start(self.victim)
        self.assert_rebuilt(self.leader, "damage")
        self.assertFalse(any(b"pay-900" in frame for *_, frame in cluster.groups.frames))

    def test_a_replica_with_other_state_is_outvoted(self):
        self.patch(supervision, "AUDIT_S", 1.0)
        self.sql(self.leader, "UPDATE channel_names SET name = 'b'")
        self.assert_rebuilt(self.leader, "divergence")

    def test_a_replica_that_applied_other_entries_is_outvoted(self):
        self.patch(supervision, "AUDIT_S", 1.0)
        self.cluster.groups.run(3)
        view = self.cluster.slot(self.victim, "c").store
        apply = view.apply
        self.patch(view, "apply", lambda index, data, done: apply(index, data.replace(b"ours", b"else"), done))
        self.cluster.publish(self.leader, "c", b"ours")
        self.assert_rebuilt(self.victim, "divergence")

    def test_a_replica_that_skips_the_others_commands_is_outvoted_and_ends_the_epoch(self):
        cluster = self.cluster
        cluster.groups.run(3)
        epoch = cluster.read(self.leader, "c").epoch
        cluster.kill(self.victim)
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute("UPDATE log_place SET lives = NULL")  # as if it had missed their first commands
        cluster.publish(self.leader, "c", b"skipped")

        cluster.restart(self.victim)
        self.assert_rebuilt(self.victim, "divergence")
        self.assertNotEqual(cluster.read(self.leader, "c").epoch, epoch)

    def fork(self):
        cluster = self.cluster
        other = self.victim % 3 + 1
        cluster.groups.run(3)
        slot = cluster.slot(self.victim, "c")
        replica = cluster.groups[self.victim].groups.replicas[slot.number]
        for node in (self.leader, other):
            cluster.groups.cut(self.victim, node)

        # The victim commits entries that the others have forgotten, as if one of them had been restored from a copy.
        log = replica.raw.raft.log
        term = slot.group.term
        last = log.slice(log.last_index, log.last_index + 1, 1 << 20)[0]
        lost = appends_of(
            structs.replace(append, frame=b"lost") for append in cluster.publish(self.leader, "c", b"kept")
        )
        entries = tuple(
            structs.replace(last, index=last.index + at, data=encode(Command(7, at, lost))) for at in range(1, 21)
        )
        replica.receive(Message(MSG_APP, self.victim, self.leader, term, term, last.index, entries, last.index + 20))
        cluster.groups.run(0.1)

        for node in (self.leader, other):
            cluster.groups.restore_link(self.victim, node)

    def fork_and_rebuild(self):
        self.fork()
        self.assert_rebuilt(self.victim, "divergence")

    def test_a_fork_starts_a_new_epoch_on_every_node(self):
        before = self.cluster.read(self.leader, "c")
        self.fork_and_rebuild()
        pages = [self.cluster.read(node, "c") for node in self.cluster.nodes]
        ((epoch, purge_count),) = {(page.epoch, page.forgotten) for page in pages}
        self.assertNotEqual(epoch, before.epoch)
        self.assertNotEqual(purge_count, before.forgotten)

    def test_a_forked_node_is_not_repaired_before_the_new_epoch_has_begun(self):
        """Its request is the only trace of the loss, so it must keep asking while the proposals are lost."""

        def lose_resets(send, operation, done):
            if isinstance(operation, _ResetEpochs):
                done(None, Unavailable("the leader has changed"))
            else:
                send(operation, done)

        epoch = self.cluster.read(self.leader, "c").epoch
        proposers = [self.cluster.slot(node, "c").proposer for node in self.cluster.nodes]
        patches = [self.patch(proposer, "send", partial(lose_resets, proposer.send)) for proposer in proposers]
        self.fork()
        self.cluster.groups.run(10)
        for patch in patches:
            patch.restore()
        self.assert_rebuilt(self.victim, "divergence")
        self.assertNotEqual(self.cluster.read(self.victim, "c").epoch, epoch)

    def test_a_forked_file_is_kept(self):
        self.fork_and_rebuild()
        self.assertIn(b"lost", Path(f"{self.path}.diverged").read_bytes())

    def test_the_two_previous_forked_files_are_kept_with_their_logs(self):
        earlier = {"": b"third", "-wal": b"log", ".1": b"second", ".2": b"first", ".2-wal": b"first log"}
        for suffix, content in earlier.items():
            Path(f"{self.path}.diverged{suffix}").write_bytes(content)
        self.fork_and_rebuild()
        kept = {path.suffix: path.read_bytes() for path in self.path.parent.glob(f"{self.path.name}.diverged.*")}
        self.assertEqual(kept, {".1": b"third", ".1-wal": b"log", ".2": b"second"})

    def test_a_log_that_forked_below_the_commit_index_is_replaced(self):
        cluster = self.cluster
        self.fork_and_rebuild()
        self.assertEqual(self.frames(self.victim)[len(PAYMENTS) :], [b"kept", b"after"])

        cluster.kill(self.victim)
        cluster.restart(self.victim)
        self.assertEqual(self.frames(self.victim), self.frames(self.leader))

    def test_sound_replicas_agree(self):
        self.patch(supervision, "AUDIT_S", 1.0)
        cluster = self.cluster
        cluster.nodes[1].queues.put([QueuePut("r", "c", b"job", NOW_MS, expires_ms=NOW_MS + 1000)], list)
        cluster.groups.run(2)
        self.patch(cluster.slot(self.victim, "c").store.writer.trimmer, "tick", list)  # this one lags in trimming
        cluster.ahead_s = 60
        cluster.groups.run(2)
        cluster.publish(1, "c", b"more")
        cluster.groups.run(5)

        digests = {cluster.slot(node, "c").store.digest for node in cluster.nodes}
        self.assertEqual((len(digests), None in digests), (1, False))
        self.assertFalse(any(frame[0] == frames.REBUILD for *_, frame in cluster.groups.frames))

    def test_a_node_keeps_its_data_once(self):
        self.cluster.kill(self.victim)
        self.snapshot(self.leader)
        self.cluster.restart(self.victim)
        self.assertEqual(self.frames(self.victim), self.frames(self.leader))
        for node in (self.leader, self.victim):
            slot = self.cluster.slot(node, "c")
            self.assertEqual(self.cluster.groups[node].stores.snapshots.newest(slot.number)[0].length, HEADER.size)
            names = os.listdir(os.path.dirname(slot.store.path))
            self.assertEqual([name for name in names if ".copy" in name or ".received" in name], [])

    def test_promotion_names_the_reason_for_waiting(self):
        cluster = self.cluster
        group = cluster.slot(self.leader, "c").group
        cluster.groups.call(group.add_learner, 9)
        error = self.assertRaises(Conflict, cluster.groups.call, group.promote, 9)
        self.assertIn("has not responded to the leader", str(error))
