"""Tests for the encoding of routing records between nodes, and for tracking each node's subscriptions."""

from __future__ import annotations

import contextlib
import sys
import tracemalloc
from unittest import mock

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RemoteProtocolError
from relay.internode import interest as interest_module
from relay.internode import sharded_dict as parted_module
from relay.internode.codec import (
    ASK,
    EVENT,
    TARGETED,
    OriginCache,
    counts_record,
    interest_record,
    iter_records,
    join_records,
    message_record,
    numbered_record,
    read_counts,
    read_interest,
    read_number,
)
from relay.internode.directory import InterestDirectory, PeerInterest
from relay.internode.interest import CHANNEL, HERE, OCCUPIED, USER, WATCHED, InterestCursor, Key, LocalInterest
from relay.internode.sharded_dict import ShardedBitmaskDict
from relay.test.support.samples.routing_readers import READERS
from relay.test.support.strategies import messages, runs
from relay.wire import kinds
from relay.wire.binary import stamp
from relay.wire.message import Message, Sender
from relay.wire.names import matches
from relay.wire.text import stamp_json

SENDER = Sender("r", "ann", "s-1", "phone")
SENDER = Sender("r", "ann", "s-1", "phone", stamp(SENDER), stamp_json(SENDER))
NAMES = st.lists(st.sampled_from("ab"), min_size=1, max_size=3).map(".".join)
PATTERNS = st.builds(
    lambda segments, end: ".".join([*segments, *end]),
    st.lists(st.sampled_from("ab*"), min_size=1, max_size=2),
    st.sampled_from(((), ("**",))),
)


class BatchTests(SynchronousTestCase):
    @runs(60)
    @given(st.lists(messages(), max_size=5), st.booleans(), st.binary(max_size=20), st.integers(0, 2**32 - 1))
    def test_messages_round_trip_in_order(self, sent: list[Message], stamped: bool, target: bytes, number: int) -> None:
        records = []
        for message in sent:
            message.sender = SENDER if stamped else None
            records.append(message_record(b"r", message, target, number))

        origins = OriginCache()
        decoded = []
        frame = join_records(records)
        for op, _, at, end in iter_records(frame):
            self.assertEqual(op, TARGETED if target else EVENT)
            decoded_number, realm, message, to = origins.read(frame, at, end)
            self.assertEqual((decoded_number, realm, to), (number, "r", target))
            decoded.append(message)
        self.assertEqual(decoded, sent)

    def test_sender_is_shared(self):
        record = message_record(b"r", Message(kinds.EVENT, "a", sender=SENDER))
        frame = join_records([record, record])
        origins = OriginCache()
        one, two = (origins.read(frame, at, end)[2].sender for _, _, at, end in iter_records(frame))
        self.assertIs(one, two)
        self.assertEqual(one, SENDER)

    def test_other_records_decode_and_unknown_ops_are_skipped(self):
        changes = [(CHANNEL, "r", "a", HERE), (USER, "r", "ann", 0)]
        unknown = b"\x05\x00\x00\x00\xfa\x00abc"
        frame = join_records(
            [
                counts_record([(1, 2, 3), (4, 5, 6)]),
                unknown,
                interest_record(7, changes, reset=True),
                numbered_record(ASK, 8, 9),
            ]
        )
        (_, _, *counts), (op, *_), (_, flags, *interest), (_, _, *ask) = iter_records(frame)
        self.assertEqual(read_counts(frame, *counts), [(1, 2, 3), (4, 5, 6)])
        self.assertEqual(op, 0xFA)
        self.assertEqual((flags, read_interest(frame, *interest)), (1, (7, changes)))
        number, packed = read_number(frame, *ask)
        self.assertEqual((number, bytes(packed)), (8, b"\x09"))

    @runs(300)
    @given(st.binary(max_size=60))
    def test_garbage_decodes_or_raises_protocol_error(self, data: bytes) -> None:
        with contextlib.suppress(RemoteProtocolError):
            list(iter_records(b"\x10" + data))
        for read in READERS:
            with contextlib.suppress(RemoteProtocolError):
                read(data, 0, len(data))


class InterestTests(SynchronousTestCase):
    keys = st.tuples(st.sampled_from((CHANNEL, USER)), st.sampled_from(("r", "q")), st.sampled_from("abcdefgh"))
    steps = st.lists(
        st.one_of(
            st.tuples(keys, st.sampled_from((HERE, WATCHED, OCCUPIED)), st.booleans()),
            st.sampled_from(("tell", "lose", "restart", "sweep", "give up")),
        ),
        max_size=60,
    )

    @runs(300)
    @given(steps)
    def test_interest_converges_despite_loss(self, steps: list[object]) -> None:
        occupied: set[Key] = set()

        def occupancy_changed(key: Key, is_occupied: bool) -> None:
            if is_occupied:
                occupied.add(key)
            else:
                occupied.remove(key)

        with mock.patch.object(interest_module, "CHANGES_MAX", 4):
            boot = 1
            local = LocalInterest(boot)
            replica = PeerInterest(1)
            directory = InterestDirectory(occupancy_changed)
            replica.boot = boot
            cursor = InterestCursor(local, replica.boot, replica.version)

            for step in steps:
                if isinstance(step, tuple):
                    local.set(*step)
                elif step == "tell":
                    directory.apply_changes(replica, *cursor.next_changes(2))
                elif step == "lose":
                    cursor.next_changes(2)  # on its way when the link broke
                    cursor = InterestCursor(local, replica.boot, replica.version)
                elif step == "restart":
                    boot += 1
                    local = LocalInterest(boot)
                    replica.boot, replica.version = boot, 0
                    cursor = InterestCursor(local, boot, 0)
                elif step == "give up":
                    directory.mark_stale(replica)
                    while directory.sweep(replica, 3):
                        pass
                    replica.boot = boot
                    cursor = InterestCursor(local, boot, 0)
                elif replica.version:
                    directory.sweep(replica, 1)

            while not cursor.is_caught_up:
                directory.apply_changes(replica, *cursor.next_changes(2))
            while directory.sweep(replica, 3):
                pass

        self.assertEqual(replica.flags_by_key, local.flags_by_key)
        self.assertEqual(
            occupied, {key for key, bits in local.flags_by_key.items() if bits & OCCUPIED and key[0] == CHANNEL}
        )

    def test_journal_is_bounded_by_number_of_names(self) -> None:
        local, names = LocalInterest(1), 2 * interest_module.CHANGES_MIN
        for number in range(10 * names):
            local.put((CHANNEL, "r", str(number)), HERE)
            local.put((CHANNEL, "r", str(number - names)), 0)
        self.assertIn(local.version - local.oldest_version, range(names, 2 * names + 2))
        self.assertEqual(
            local.changes_since(local.version - 1, 1), (local.version, [(CHANNEL, "r", str(9 * names - 1), 0)])
        )

    @given(st.lists(st.tuples(PATTERNS, st.integers(0, 2)), max_size=12), NAMES)
    def test_lookup_finds_nodes_by_name_and_pattern(self, subscriptions: list[tuple[str, int]], name: str) -> None:
        directory = InterestDirectory(lambda key, now: None)
        nodes = [PeerInterest(1 << number) for number in range(3)]
        for pattern, node in subscriptions:
            directory.apply_changes(nodes[node], 1, [(CHANNEL, "r", pattern, HERE)], False)
        expected = 0
        for pattern, node in subscriptions:
            expected |= (1 << node) if matches(pattern, name) else 0
        self.assertEqual(directory.nodes_with_subscribers("r", name), expected)


class PartedTests(SynchronousTestCase):
    @given(st.lists(st.tuples(st.integers(0, 70), st.integers(0, 3), st.integers(0, 3)), max_size=60))
    def test_table_behaves_like_dict(self, changes: list[tuple[int, int, int]]) -> None:
        table: ShardedBitmaskDict[int] = ShardedBitmaskDict()
        plain: dict[int, int] = {}
        with mock.patch.object(parted_module, "UNSHARDED_MAX", 4):
            for key, bits, mask in changes:
                before = plain.pop(key, 0)
                self.assertEqual(table.put(key, bits & mask, mask), before)
                after = (before & ~mask) | (bits & mask)
                if after:
                    plain[key] = after
                self.assertEqual((table.get(key), key in table, len(table)), (after, key in plain, len(plain)))

        copy = table.copy()
        self.assertEqual(sorted(copy.pop() for _ in plain), sorted(plain))
        self.assertEqual((len(copy), table), (0, plain))

    def test_table_grows_in_small_steps(self) -> None:
        """A plain dict allocates memory in proportion to its whole size when it grows."""
        table: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        plain: dict[str, int] = {}
        largest_step = 0
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for name in map(str, range(25_000)):
            before = tracemalloc.get_traced_memory()[0]
            table.put(name, 1)
            largest_step = max(largest_step, tracemalloc.get_traced_memory()[0] - before)
            plain[name] = 1
        self.assertLess(largest_step, sys.getsizeof(plain) / 8)
