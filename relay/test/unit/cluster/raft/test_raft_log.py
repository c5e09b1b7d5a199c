"""Compares the Raft log and its storage with a model made of plain lists."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.raft.errors import Compacted, RaftInvariantError, Unavailable
from relay.cluster.raft.log import RaftLog, any_entry_matches, find_conflict_by_term
from relay.cluster.raft.logger import SilentLogger
from relay.cluster.raft.types import ENTRY_OVERHEAD_BYTES, NO_LIMIT, ConfState, Entry, Snapshot, limit_size
from relay.test.support.clusters.raft_cluster import entries, stored
from relay.test.support.clusters.raft_storage import MemoryStorage, SnapshotOutOfDate

logs = st.lists(st.integers(1, 4), max_size=8).map(sorted)


def log_over(storage: MemoryStorage, unstable: tuple[Entry, ...] = (), size_max: int = NO_LIMIT) -> RaftLog:
    """Return a log on ``storage`` that ends with the ``unstable`` entries."""
    log = RaftLog(storage, SilentLogger(), size_max)
    if unstable:
        log.append(unstable)
    return log


def terms(log: RaftLog) -> list[int]:
    """Return the term of each entry."""
    return [entry.term for entry in log.slice(log.first_index(), log.last_index + 1, NO_LIMIT)]


class LogTests(SynchronousTestCase):
    @settings(max_examples=120)
    @given(logs, st.integers(0, 8), st.integers(0, 8))
    def test_it_does_not_matter_what_is_durable(self, content: list[int], durable: int, cut: int) -> None:
        """Entries, terms and slices are the same whether they come from the storage, the tail or both."""
        durable = min(durable, len(content))
        all_entries = entries(*content)
        log = log_over(stored(all_entries[:durable]), all_entries[durable:])
        self.assertEqual((log.last_index, log.last_term), (len(content), content[-1] if content else 0))
        self.assertEqual([log.term(index) for index in range(len(content) + 1)], [0, *content])
        self.assertRaises(Unavailable, log.term, len(content) + 1)
        low = min(cut, len(content))
        for high in range(low, len(content) + 1):
            self.assertEqual(log.slice(low + 1, high + 1, NO_LIMIT), all_entries[low:high])

    @settings(max_examples=120)
    @given(logs, st.integers(0, 8), logs, st.integers(0, 8), st.booleans())
    def test_append_against_a_list(self, ours: list[int], durable: int, theirs: list[int], at: int, fits: bool) -> None:
        """A matching append follows the paper's rules. Any other append leaves the log unchanged."""
        durable = min(durable, len(ours))
        at = min(at, len(theirs))
        if fits:
            theirs = [*ours[:at], *theirs[at:]]
            at = min(at, len(ours), len(theirs))
        log = log_over(stored(entries(*ours[:durable])), entries(*ours)[durable:])
        previous = theirs[at - 1] if at else 0
        last = log.maybe_append(previous, at, entries(*theirs[at:], first=at + 1), 0)

        if at > len(ours) or (at and ours[at - 1] != previous):
            self.assertIsNone(last)
            self.assertEqual(terms(log), ours)
            return

        expected = list(ours)
        for position, term in enumerate(theirs[at:], at):
            if position >= len(expected) or expected[position] != term:
                expected = [*expected[:position], term]
        self.assertEqual((last, terms(log)), (len(theirs), expected))

    @settings(max_examples=100)
    @given(logs, st.integers(0, 9), st.integers(0, 5))
    def test_highest_possible_match_is_found(self, content: list[int], index: int, term: int) -> None:
        log = log_over(stored(entries(*content)))
        conflict = find_conflict_by_term(log, index, term)
        if index > len(content):
            self.assertEqual(conflict, (index, 0))
            return
        expected_index = max((at for at in range(1, index + 1) if content[at - 1] <= term), default=0)
        self.assertEqual(conflict, (expected_index, content[expected_index - 1] if expected_index else 0))

    def test_last_compacted_term_stays_known(self) -> None:
        storage = stored(entries(1, 1, 2, 2))
        storage.compact(2)
        log = log_over(storage)
        self.assertEqual((log.first_index(), log.term(2), log.committed, log.applied), (3, 1, 2, 2))
        self.assertRaises(Compacted, log.term, 1)
        self.assertRaises(Compacted, log.slice, 2, 4, NO_LIMIT)
        self.assertEqual((log.term_or_zero(1), log.matches(1, 1)), (0, False))
        self.assertEqual(find_conflict_by_term(log, 3, 0), (1, 0))

    def test_commit_and_apply_only_move_on(self) -> None:
        log = log_over(stored(entries(1, 1, 1)))
        log.commit_to(2)
        log.commit_to(1)
        self.assertEqual(log.committed, 2)
        self.assertRaises(RaftInvariantError, log.commit_to, 4)
        self.assertRaises(RaftInvariantError, log.applied_to, 3, 0)
        log.applied_to(2, 0)
        self.assertRaises(RaftInvariantError, log.applied_to, 1, 0)
        self.assertRaises(RaftInvariantError, log.accept_applying, 3, 0, True)

    def test_committed_entries_stay(self) -> None:
        log = log_over(stored(entries(1, 1, 1)))
        log.commit_to(2)
        self.assertRaises(RaftInvariantError, log.append, entries(2, first=2))
        self.assertRaises(RaftInvariantError, log.maybe_append, 1, 1, entries(2, first=2), 0)

    def test_only_durable_entries_are_applied_asynchronously(self) -> None:
        log = log_over(stored(entries(1)), entries(1, first=2))
        log.commit_to(2)
        self.assertEqual(len(log.next_committed_entries(True)), 2)
        self.assertEqual(len(log.next_committed_entries(False)), 1)

        log.accept_applying(1, 0, False)
        self.assertFalse(log.has_next_committed_entries(False))
        self.assertTrue(log.has_next_committed_entries(True))

        log.restore(Snapshot(b"", 9, 3))
        self.assertFalse(log.has_next_committed_entries(True))
        self.assertEqual((log.last_index, log.last_term, log.first_index(), log.committed), (9, 3, 10, 9))
        self.assertEqual((log.term(9), log.snapshot().index), (3, 9))

    def test_scan_visits_entries_page_by_page(self) -> None:
        log = log_over(stored(entries(1, 1, 1)), entries(2, 2, first=4))
        visited: list[int] = []

        def visit(entry: Entry) -> bool:
            visited.append(entry.index)
            return entry.index == 4

        self.assertTrue(any_entry_matches(log, 1, 6, 1, visit))
        self.assertEqual(visited, [1, 2, 3, 4])
        self.assertFalse(any_entry_matches(log, 1, 4, NO_LIMIT, visit))

    @settings(max_examples=100)
    @given(st.lists(st.binary(max_size=5), max_size=6), st.integers(0, 200))
    def test_size_limit_keeps_at_least_one_entry(self, payloads: list[bytes], size_max: int) -> None:
        all_entries = tuple(Entry(data=payload) for payload in payloads)
        cut = limit_size(all_entries, size_max)
        self.assertEqual(cut, all_entries[: len(cut)])
        sizes = [ENTRY_OVERHEAD_BYTES + len(payload) for payload in payloads]
        fitting = max((count for count in range(len(sizes) + 1) if sum(sizes[:count]) <= size_max), default=0)
        self.assertEqual(len(cut), max(fitting, min(1, len(sizes))))


class UnstableTests(SynchronousTestCase):
    def test_entries_are_handed_out_once(self) -> None:
        log = log_over(stored(), entries(1, 1))
        tail = log.unstable
        self.assertEqual(len(tail.next_entries()), 2)
        tail.accept_in_progress()
        self.assertEqual(tail.next_entries(), ())
        log.append(entries(1, first=3))
        self.assertEqual([entry.index for entry in tail.next_entries()], [3])

    def test_replaced_entries_are_handed_out_again(self) -> None:
        log = log_over(stored(), entries(1, 1, 1))
        log.unstable.accept_in_progress()
        log.append(entries(2, first=2))
        self.assertEqual([(entry.term, entry.index) for entry in log.unstable.next_entries()], [(2, 2)])
        self.assertEqual(terms(log), [1, 2])
        log.append(entries(3, first=1))
        self.assertEqual([(entry.term, entry.index) for entry in log.unstable.next_entries()], [(3, 1)])

    def test_stable_to_drops_only_stored_prefix(self) -> None:
        storage = stored()
        log = log_over(storage, entries(1, 1, 2))
        tail = log.unstable
        tail.accept_in_progress()
        tail.stable_to(1, 3)
        tail.stable_to(2, 9)
        self.assertEqual((tail.offset, len(tail.entries)), (1, 3))

        storage.append(entries(1, 1, 2))
        tail.stable_to(1, 2)
        self.assertEqual((tail.offset, len(tail.entries), tail.offset_in_progress), (3, 1, 4))

        tail.stable_to(1, 1)
        tail.stable_to(2, 3)
        self.assertEqual((tail.offset, tail.entries, terms(log)), (4, [], [1, 1, 2]))

    def test_snapshot_is_handed_out_once(self) -> None:
        log = log_over(stored(entries(1)))
        tail = log.unstable
        log.restore(Snapshot(b"", 5, 2))
        self.assertIsNotNone(tail.next_snapshot())
        tail.accept_in_progress()
        self.assertIsNone(tail.next_snapshot())

        tail.stable_to(2, 5)
        log.restore(Snapshot(b"", 7, 2))
        tail.stable_snapshot_to(5)
        self.assertIsNotNone(tail.next_snapshot())
        tail.stable_snapshot_to(7)
        self.assertIsNone(tail.snapshot)

    def test_out_of_bounds_access_fails(self) -> None:
        tail = log_over(stored(), entries(1, 1)).unstable
        for low, high in ((0, 1), (1, 4), (3, 2)):
            self.assertRaises(RaftInvariantError, tail.slice, low, high)


class MemoryStorageTests(SynchronousTestCase):
    @settings(max_examples=100)
    @given(
        st.lists(st.tuples(st.sampled_from(["append", "compact"]), st.integers(1, 9), st.integers(1, 4)), max_size=12)
    )
    def test_storage_matches_list_model(self, operations: list[tuple[str, int, int]]) -> None:
        storage = MemoryStorage()
        model = [0]
        compacted_index = 0
        term = 1
        for kind, index, count in operations:
            if kind == "compact":
                if compacted_index < index < len(model):
                    storage.compact(index)
                    compacted_index = index
                elif index <= compacted_index:
                    self.assertRaises(Compacted, storage.compact, index)
                else:
                    self.assertRaises(RaftInvariantError, storage.compact, index)
            elif index > len(model):
                self.assertRaises(RaftInvariantError, storage.append, entries(term, first=index))
            else:
                term += 1
                storage.append(entries(*[term] * count, first=index))
                kept = model[: max(index, compacted_index + 1)]
                if index + count > len(kept):
                    model = kept + [term] * (index + count - len(kept))

            self.assertEqual((storage.first_index(), storage.last_index()), (compacted_index + 1, len(model) - 1))
            self.assertEqual([storage.term(at) for at in range(compacted_index, len(model))], model[compacted_index:])

    def test_entries_checks_range_and_size(self) -> None:
        storage = stored(entries(1, 1, 1))
        self.assertEqual(storage.entries(1, 4, NO_LIMIT), entries(1, 1, 1))
        self.assertEqual(storage.entries(1, 4, 0), entries(1))
        self.assertRaises(RaftInvariantError, storage.entries, 1, 5, NO_LIMIT)

        storage.compact(3)
        self.assertRaises(Compacted, storage.entries, 3, 4, NO_LIMIT)
        self.assertRaises(Compacted, storage.term, 2)
        self.assertRaises(Unavailable, storage.term, 4)
        self.assertRaises(Unavailable, storage.entries, 4, 4, NO_LIMIT)

    def test_only_newer_snapshot_replaces_log(self) -> None:
        storage = stored(entries(1, 2))
        snapshot = storage.create_snapshot(2, None, b"s")
        self.assertEqual((snapshot.index, snapshot.term, snapshot.conf_state.voters), (2, 2, (1, 2, 3)))
        self.assertRaises(SnapshotOutOfDate, storage.create_snapshot, 2, None, b"s")
        self.assertRaises(RaftInvariantError, storage.create_snapshot, 3, None, b"s")
        self.assertRaises(SnapshotOutOfDate, storage.apply_snapshot, Snapshot(b"", 2, 2))

        storage.apply_snapshot(Snapshot(b"t", 7, 3, ConfState((1,))))
        self.assertEqual((storage.first_index(), storage.last_index(), storage.term(7)), (8, 7, 3))
        self.assertEqual(storage.initial_state()[1].voters, (1,))

    def test_empty_snapshot_sets_first_configuration(self) -> None:
        storage = MemoryStorage()
        storage.apply_snapshot(Snapshot(b"", 0, 0, ConfState((1, 2))))
        self.assertEqual((storage.initial_state()[1].voters, storage.first_index()), ((1, 2), 1))
