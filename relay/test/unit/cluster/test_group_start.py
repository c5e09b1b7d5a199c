"""Tests for Raft group start-up: restarts, audits, node identity and definite request outcomes."""

from __future__ import annotations

import json
import os
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.identity import FILE, KNOWN_NODES_MAX, load_identity
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.requests import (
    ForwardedProposalFilter,
    Outcome,
    PendingConfChanges,
    PendingReads,
    Proposals,
)
from relay.cluster.multiraft.startup import (
    FOUNDING_INDEX,
    MARKER_GROUP,
    check_configured_voters,
    mark_log,
    prepare_log,
    restore_group,
)
from relay.cluster.raft.codec import encode_conf_change
from relay.cluster.raft.types import ADD_LEARNER_NODE, ADD_NODE, REMOVE_NODE, ConfChange, ConfState, Entry, HardState
from relay.errors import ConfigError
from relay.store.snapshots import SnapshotStore
from relay.store.wal.log import WriteAheadLog
from relay.store.wal.writer import GroupWrite
from relay.test.support.clusters.group_cluster import LOG_OPTIONS, ListMachine
from relay.test.support.faults.simulated_files import SimulatedCrash, SimulatedFiles

VOTERS = (1, 2, 3)


class Disk:
    """The log and snapshots of one node, opened again by ``reopen``."""

    def __init__(self) -> None:
        self.files = SimulatedFiles(1 << 28)
        self.rng = Random(1)
        self.reopen()

    def reopen(self, *, keep_power: bool = False) -> None:
        """Reopen after a power cut, or with ``keep_power`` after only the process was killed."""
        if keep_power:
            self.files.kill()
        else:
            self.files.crash(self.rng)
        self.log = WriteAheadLog(self.files, "wal", LOG_OPTIONS, random_bytes=self.rng.randbytes)
        self.log.open()
        snapshots = SnapshotStore(self.files, "snapshots")
        snapshots.open()
        self.stores = RaftStores(self.log, snapshots, GroupWrite, lambda work, done: None)

    def write(self, *writes: Any) -> None:
        for write in writes:
            self.log.submit([write])
            while self.log.run_once():
                pass

    def entries(self, first: int, count: int, term: int = 1) -> None:
        entries = tuple(Entry(0, term, index, b"%d" % index) for index in range(first, first + count))
        self.write(GroupWrite(1, entries, HardState(term, 0, first + count - 1)))

    def change(self, index: int, kind: int, node: int) -> None:
        type_, data = encode_conf_change(ConfChange(kind, node))
        self.write(GroupWrite(1, (Entry(type_, 1, index, data),)))

    def snapshot(self, index: int, term: int = 1, voters: tuple[int, ...] = VOTERS) -> None:
        writer = self.stores.snapshots.create(1, index, term, ConfState(voters))
        writer.write(len(b"s").to_bytes(4, "big") + b"s")
        writer.commit()


class PrepareTests(SynchronousTestCase):
    """Reconciling the log with the snapshots at start-up."""

    def setUp(self) -> None:
        self.disk = Disk()

    def prepare(self, founders: tuple[int, ...] = VOTERS) -> int:
        """Prepare the group, persist the resulting writes, and return their number."""
        writes = prepare_log(self.disk.stores, 1, founders)
        self.disk.write(*writes)
        return len(writes)

    def assert_refused(self, *words: str) -> None:
        error = str(self.assertRaises(ConfigError, prepare_log, self.disk.stores, 1, VOTERS))
        self.assertNotIn("\n", error)
        for word in words:
            self.assertIn(word, error)

    def test_empty_log_gets_founding_voters(self):
        self.assertEqual(self.prepare(), 1)
        self.disk.reopen()
        self.assertEqual(self.prepare(), 0)
        start = restore_group(self.disk.stores, 1, ListMachine())
        self.assertEqual((start.applied, start.conf_state.voters), (FOUNDING_INDEX, VOTERS))
        self.assertEqual(self.disk.log.group(1).term(FOUNDING_INDEX), 1)

    def test_non_founder_starts_empty(self):
        self.assertEqual(self.prepare(()), 0)
        start = restore_group(self.disk.stores, 1, ListMachine())
        self.assertEqual((start.applied, start.conf_state), (0, ConfState()))

    def test_state_is_restored_from_newest_snapshot(self):
        self.prepare()
        self.disk.entries(2, 10)
        self.disk.snapshot(5, voters=(1, 2))
        self.disk.snapshot(8)

        self.assertEqual(self.prepare(), 0)
        machine = ListMachine()
        start = restore_group(self.disk.stores, 1, machine)
        self.assertEqual((start.applied, machine.commands, start.conf_state.voters), (8, [b"s"], VOTERS))

    def test_damaged_snapshot_falls_back_to_previous(self):
        self.prepare()
        self.disk.entries(2, 10)
        self.disk.snapshot(5, voters=(1, 2))
        self.disk.snapshot(8)

        name = f"snapshots/{self.disk.stores.snapshots.kept(1)[0].file_name}"
        content = bytearray(self.disk.files.content(name))
        content[-1] ^= 1
        self.disk.files.damage(name, bytes(content))

        self.assertEqual(self.prepare(), 0)
        start = restore_group(self.disk.stores, 1, ListMachine())
        self.assertEqual((start.applied, start.conf_state.voters), (5, (1, 2)))

    def test_received_snapshot_replaces_log_after_crash(self):
        self.prepare()
        self.disk.entries(2, 3)
        self.disk.snapshot(50, term=7)
        self.assertEqual(self.prepare(), 1)

        self.disk.reopen()
        log = self.disk.log.group(1)
        self.assertEqual((log.first_index(), log.last_index(), log.initial_state()[0]), (51, 50, HardState(7, 0, 50)))
        self.assertEqual(restore_group(self.disk.stores, 1, ListMachine()).applied, 50)

    def test_received_inside_of_a_tail(self):
        """A received snapshot also replaces an uncommitted tail from a former leader."""
        self.prepare()
        self.disk.entries(2, 3)
        tail = tuple(Entry(0, 1, index, b"") for index in range(5, 12))
        self.disk.write(GroupWrite(1, tail))
        self.disk.snapshot(8, term=3)
        self.assertEqual(self.prepare(), 1)

        self.disk.reopen()
        log = self.disk.log.group(1)
        self.assertEqual((log.first_index(), log.last_index(), log.initial_state()[0]), (9, 8, HardState(3, 0, 8)))
        self.assertEqual(restore_group(self.disk.stores, 1, ListMachine()).applied, 8)

    def test_received_snapshot_survives_later_power_cut(self):
        """The process is killed before the snapshot's directory entry is durable, and the power fails later."""
        for seed in range(8):
            self.disk = Disk()
            self.disk.rng = Random(seed)
            self.prepare()
            self.disk.entries(2, 3)

            def stop(name: str, path: str) -> None:
                if name == "sync_directory":
                    raise SimulatedCrash(name)

            self.disk.files.on_call = stop
            self.assertRaises(SimulatedCrash, self.disk.snapshot, 50, 7)
            self.disk.files.on_call = lambda name, path: None

            self.disk.reopen(keep_power=True)
            self.assertEqual(self.prepare(), 1)
            self.disk.reopen()
            self.assertEqual(self.prepare(), 0)
            self.assertEqual(restore_group(self.disk.stores, 1, ListMachine()).applied, 50)

    def test_received_keeps_the_vote(self):
        """Adopting a received snapshot preserves a vote of the same or a later term."""
        self.prepare()
        self.disk.write(GroupWrite(1, hard_state=HardState(9, 2, 1)))
        self.disk.snapshot(50, term=7)
        self.prepare()
        self.assertEqual(self.disk.log.group(1).initial_state()[0], HardState(9, 2, 50))

    def test_log_with_missing_entries_is_refused(self):
        self.prepare()
        self.disk.entries(2, 10)
        self.disk.write(GroupWrite(1, compact=8))
        self.assert_refused("begins at 9", "no snapshot")
        self.disk.snapshot(5)
        self.assert_refused("begins at 9", "ends at 5")

    def test_snapshot_of_other_log_is_refused(self):
        self.prepare()
        self.disk.entries(2, 10)
        self.disk.snapshot(5, term=3)
        self.assert_refused("entry 5", "term 1")


class MarkTests(SynchronousTestCase):
    """A marker in the log ties it to one data directory."""

    def setUp(self) -> None:
        self.disk = Disk()

    def test_new_log_is_marked_durably(self):
        self.disk.write(*mark_log(self.disk.stores, 1, 1 << 100, used=False))
        self.disk.reopen()
        self.assertEqual(mark_log(self.disk.stores, 1, 1 << 100, used=True), [])
        self.assertEqual(self.disk.log.group(MARKER_GROUP).last_index(), 0)

    def test_foreign_log_is_refused(self):
        self.disk.write(*mark_log(self.disk.stores, 1, 5, used=False))
        for node, incarnation in ((2, 5), (1, 6)):
            self.assertRaises(ConfigError, mark_log, self.disk.stores, node, incarnation, used=True)

    def test_missing_log_is_refused(self):
        """The log held votes and acknowledgements, which the node must not forget."""
        error = self.assertRaises(ConfigError, mark_log, self.disk.stores, 1, 5, used=True)
        self.assertIn("cannot return", str(error))


class AuditTests(SynchronousTestCase):
    """The log's membership wins over the configuration file."""

    def setUp(self) -> None:
        self.disk = Disk()
        self.disk.write(*prepare_log(self.disk.stores, 1, VOTERS))

    def audit(self, *file: int) -> None:
        start = restore_group(self.disk.stores, 1, ListMachine())
        check_configured_voters(1, self.disk.log.group(1), start.conf_state, start.applied, file=file)

    def test_matching_voter_list_is_accepted(self):
        self.audit(1, 2, 3)
        self.audit(3, 2, 1)
        self.disk.change(2, ADD_LEARNER_NODE, 4)
        self.audit(1, 2, 3)
        self.disk.change(3, ADD_NODE, 4)
        self.audit(1, 2, 3, 4)
        self.audit(1, 2, 3)
        self.disk.change(4, REMOVE_NODE, 1)
        self.audit(2, 3, 4)

    def test_different_voter_list_is_refused(self):
        for file in ((1, 2), (1, 2, 4), (1, 2, 3, 4)):
            error = str(self.assertRaises(ConfigError, self.audit, *file))
            self.assertIn("1, 2, 3", error)
            self.assertIn("the log decides", error)
            self.assertNotIn("\n", error)


class IdentityTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.rng = Random(2)

    def load(self, cluster: str = "c", node: int = 1) -> Any:
        return load_identity(self.directory, cluster, node, self.rng.randbytes)

    def test_identity_persists(self):
        first = self.load()
        first.record_peer(2, b"2" * 16)
        first.record_founders((2, 1))
        first.mark_used()
        second = self.load()
        self.assertEqual(second, first)
        self.assertEqual((second.founders, second.peer_incarnations, second.used), ((1, 2), {2: b"2" * 16}, True))

    def test_names_are_durable(self):
        """Parent directories are synced once, before the identity file is created."""
        synced: list[int] = []
        real_fsync = os.fsync

        def fsync(fd: int) -> None:
            synced.append(os.fstat(fd).st_ino)
            real_fsync(fd)

        self.patch(os, "fsync", fsync)
        self.directory = Path(self.mktemp()) / "data" / "cluster"
        self.load()
        parent_inodes = [path.stat().st_ino for path in self.directory.resolve().parents[:3]]
        self.assertEqual(synced[:3], parent_inodes)
        self.assertEqual(synced[-2:], [(self.directory / FILE).stat().st_ino, self.directory.stat().st_ino])

        synced.clear()
        self.load()
        self.assertEqual(synced, [])

    def test_emptied_directory_gets_new_identity(self):
        first = self.load()
        (self.directory / FILE).unlink()
        self.assertNotEqual(self.load().incarnation, first.incarnation)

    def test_foreign_directory_is_refused(self):
        self.load()
        self.assertIn("'c'", str(self.assertRaises(ConfigError, self.load, "d")))
        self.assertIn("node 1", str(self.assertRaises(ConfigError, self.load, "c", 2)))
        path = self.directory / FILE
        for content in ("{", "[]", "{}", json.dumps({**json.loads(path.read_text()), "version": 3})):
            path.write_text(content)
            self.assertIn(FILE, str(self.assertRaises(ConfigError, self.load)))

    def test_wiped_node_is_refused(self):
        identity = self.load()
        identity.record_peer(3, b"3" * 16)
        self.assertIn("new id", identity.refusal(3, b"4" * 16))
        self.assertEqual(identity.refusal(3, b"3" * 16), "")
        self.assertEqual(identity.refusal(4, b"4" * 16), "")

    def test_known_nodes_are_limited(self):
        identity = self.load()
        identity.peer_incarnations = dict.fromkeys(range(2, KNOWN_NODES_MAX + 2), b"x" * 16)
        self.assertIn("known", identity.refusal(1000, b"x" * 16))


class ProposalTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.outcomes: list[Outcome] = []
        self.proposals = Proposals(self.outcomes)
        self.results: list[tuple[int, Any, str]] = []

    def add(self, *numbers: int) -> list[Any]:
        for number in numbers:
            self.proposals.add(b"x", partial(self.record_result, number), 0)
        return self.proposals.pop_batch(1 << 20)[1]

    def record_result(self, number: int, result: Any, error: Any) -> None:
        self.results.append((number, result, error.outcome if error is not None else ""))

    def apply(self, first: int, *terms: int) -> None:
        entries = [Entry(0, term, index, b"x") for index, term in enumerate(terms, first)]
        self.proposals.applied(entries, [f"r{entry.index}" for entry in entries])
        self.run_callbacks()

    def run_callbacks(self) -> None:
        for done, result, error in self.outcomes:
            done(result, error)
        self.outcomes.clear()

    def test_block_is_applied_in_any_pieces(self):
        self.proposals.appended(5, 2, self.add(1, 2, 3), 0)
        self.apply(3, 1, 2, 2)
        self.assertEqual(self.results, [(1, "r5", "")])
        self.apply(6, 2)
        self.apply(7, 2, 2, 2)
        self.assertEqual(self.results[1:], [(2, "r6", ""), (3, "r7", "")])
        self.assertEqual(self.proposals.count, 0)

    def test_replaced_entry_is_not_done(self):
        self.proposals.appended(5, 2, self.add(1, 2, 3), 0)
        self.apply(5, 2, 3, 3)
        self.assertEqual(self.results, [(1, "r5", ""), (2, None, "not_done"), (3, None, "not_done")])

    def test_blocks_of_two_leaders_may_overlap(self):
        self.proposals.appended(5, 2, self.add(1, 2), 0)
        number = self.proposals.forwarded(9, self.add(3), 0)
        self.proposals.leader_responded(number, 5, 3, 4, 0)
        self.apply(5, 3, 3)
        self.assertEqual(sorted(self.results), [(1, None, "not_done"), (2, None, "not_done"), (3, "r5", "")])

    def test_late_response_gives_unknown_outcome(self):
        """The leader reports the entry's index only after it was applied, when its result is gone."""
        number = self.proposals.forwarded(9, self.add(1), 0)
        self.proposals.leader_responded(number, 5, 3, 5, 0)
        self.proposals.leader_responded(number, 6, 3, 5, 0)
        self.run_callbacks()
        self.assertEqual(self.results, [(1, None, "unknown")])

    def test_entries_skipped_by_snapshot_are_unknown(self):
        self.proposals.appended(5, 2, self.add(1, 2, 3), 0)
        self.proposals.snapshot_restored(6)
        self.run_callbacks()
        self.apply(7, 2)
        self.assertEqual(self.results, [(1, None, "unknown"), (2, None, "unknown"), (3, "r7", "")])

    def test_proposals_are_batched_by_size(self):
        for size in (5, 6, 100, 1):
            self.proposals.add(b"x" * size, lambda result, error: None, 0)
        batch_sizes = [[len(data) for data in self.proposals.pop_batch(11)[0]] for _ in range(3)]
        self.assertEqual(batch_sizes, [[5, 6], [100], [1]])


class ReadTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.outcomes: list[Outcome] = []
        self.reads = PendingReads(self.outcomes, boot=7)

    def test_later_reads_wait_for_next_request(self):
        first, second = object(), object()
        self.reads.add(first, 0)
        context = self.reads.start_request(0, 6)
        assert context is not None
        self.reads.add(second, 0)
        self.assertIsNone(self.reads.start_request(1, 6))

        self.reads.index_received(context, 5, 1)
        self.reads.applied(4)
        self.assertEqual(self.outcomes, [])
        self.reads.applied(5)
        self.assertEqual(self.outcomes, [(first, None, None)])
        self.assertNotEqual(self.reads.start_request(2, 6), context)

    def test_stale_responses_serve_no_reads(self):
        self.reads.add(object(), 0)
        context = self.reads.start_request(0, 6)
        assert context is not None
        self.assertNotEqual(self.reads.start_request(6, 6), context)
        self.reads.index_received(context, 5, 6)

        other = PendingReads([], boot=8)
        other.add(object(), 0)
        foreign = other.start_request(0, 6)
        assert foreign is not None
        self.reads.index_received(foreign, 5, 6)
        self.reads.applied(5)
        self.assertEqual(self.outcomes, [])

    def test_retry_does_not_extend_deadline(self):
        self.reads.add(object(), 0)
        for tick in (0, 6, 12):
            self.reads.start_request(tick, 6)
        self.reads.expire(1)
        self.assertEqual((len(self.outcomes), self.reads.count), (1, 0))


class ForwarderTests(SynchronousTestCase):
    def test_forwarded_proposals_are_deduplicated(self):
        duplicates = ForwardedProposalFilter()
        self.assertTrue(duplicates.is_new(2, 100, 1, 5))
        self.assertFalse(duplicates.is_new(2, 100, 1, 5))
        self.assertFalse(duplicates.is_new(2, 100, 5, 1))
        self.assertTrue(duplicates.is_new(2, 100, 6, 1))
        self.assertTrue(duplicates.is_new(2, 101, 1, 1))
        self.assertFalse(duplicates.is_new(2, 100, 6, 1))
        self.assertTrue(duplicates.is_new(3, 100, 6, 1))

    def test_replaced_membership_change_is_not_done(self):
        outcomes: list[Outcome] = []
        changes = PendingConfChanges(outcomes)
        changes.track_change(5, 2, lambda result, error: None)
        changes.applied(Entry(0, 2, 4), None)
        self.assertEqual(outcomes, [])
        changes.applied(Entry(0, 3, 5), None)
        error = outcomes[0][2]
        assert error is not None
        self.assertEqual((error.outcome, len(changes)), ("not_done", 0))
