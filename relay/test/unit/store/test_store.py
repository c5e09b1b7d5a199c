"""Runs the contract tests against each store, and tests the behaviour specific to each."""

from __future__ import annotations

import os
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import TestCase
from zope.interface.verify import verifyObject

from relay.config.store import Store
from relay.errors import Full
from relay.interfaces import IEventHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, Retention
from relay.store.memory.store import MemoryStore
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite import connection
from relay.test.support.fixtures.stores import InFile, InMemory
from relay.test.support.models.store_contract import NOW_MS, HistoryContract, OrderContract
from relay.test.support.models.store_contract_queues import PresenceContract, QueueContract
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message, Sender


class QuotaOrderContract(OrderContract):
    async def store_and_rejected_publication(self):
        return self.store(realm_bytes_max=100_000), self.publication(bytes(100_000))


class MemoryOrderTests(InMemory, QuotaOrderContract, TestCase):
    """The order of dependent publications in memory."""


class SqliteOrderTests(QuotaOrderContract, InFile):
    """The order of dependent publications in SQLite."""


class MemoryHistoryTests(InMemory, HistoryContract, TestCase):
    """Histories in memory."""

    async def test_full_store_evicts_for_publications_and_queues(self) -> None:
        """Queue messages are never evicted, so a store that they fill rejects new data."""
        store = self.store(memory_bytes_max=4 * (OVERHEAD_BYTES + 100))
        await self.append(store, *[self.publication(bytes(100)) for _ in range(6)])
        self.assertEqual(await self.offsets(store), [3, 4, 5, 6])

        puts = [self.message(bytes(100)) for _ in range(5)]
        await self.ask(store, store.queues.put, puts)
        self.assertEqual([put.number for put in puts], [1, 2, 3, 4, 0])
        self.assertIsInstance(puts[-1].error, Full)

        for refused in (self.publication(bytes(100)), self.publication(bytes(100), channel="new")):
            await self.ask(store, store.history.append, [refused])
            self.assertIsInstance(refused.error, Full)


class KeptEventsTests(TestCase):
    """``keep`` must behave like ``append`` with the encoded event."""

    def test_store_provides_its_interface(self) -> None:
        verifyObject(IEventHistory, MemoryStore(Store(), lambda: NOW_MS, os.urandom).history)

    @settings(max_examples=150)
    @given(
        st.lists(
            st.tuples(st.sampled_from("ab"), st.integers(0, 120), st.integers(0, 40), st.booleans(), st.integers(0, 3)),
            max_size=120,
        ),
        st.builds(Retention, st.sampled_from([0, 1, 2, 20]), st.sampled_from([0, 500, 4000]), st.sampled_from([0, 60])),
        st.sampled_from([0, 3000]),
        st.sampled_from([1, 3000, 1 << 20]),
    )
    def test_matches_model(self, steps: Any, retention: Retention, realm_bytes_max: int, memory_bytes_max: int) -> None:
        self.now_ms = NOW_MS
        limits = Store(realm_bytes_max=realm_bytes_max, memory_bytes_max=memory_bytes_max)
        stores = [MemoryStore(limits, lambda: self.now_ms, lambda size: bytes(size)) for _ in range(2)]
        senders = [None, Sender("r", "u", "s", "", b"\x06\x00\x01u", b"")]

        for channel, size, later_ms, has_sender, skip_comparison in steps:
            self.now_ms += later_ms
            event = Message(kinds.EVENT, channel, bytes(size), kinds.JSON, kinds.LATEST, 0, None, senders[has_sender])
            append = HistoryAppend("r", channel, encode_frame(event), self.now_ms, retention)
            stores[0].history.append([append], lambda _: None)
            try:
                stores[1].history.keep("r", event, self.now_ms, retention)
            except Full:
                self.assertIsInstance(append.error, Full)
                self.assertIsNone(event.fields)
            else:
                self.assertEqual(event.fields, {kinds.OFFSET: append.offset, kinds.EPOCH: append.epoch})
            if not skip_comparison:
                self.assert_same_pages(stores)

        self.assert_same_pages(stores)
        self.assertEqual(stores[0].quota.bytes, stores[1].quota.bytes)
        self.assertEqual(stores[0].quota.realms, stores[1].quota.realms)

    def assert_same_pages(self, stores: list[MemoryStore]) -> None:
        for channel in "ab":
            pages: list[Any] = []
            for store in stores:
                store.history.read(HistoryQuery("r", channel, limit=1000), pages.append)
            self.assertEqual(*pages)

    def test_slack_is_bounded(self) -> None:
        """``keep`` trims lazily, but exceeds a limit by no more than an eighth, 64 publications or 64 KiB."""
        for retention, size, count_max in (
            (Retention(messages_max=16), 10, 18),
            (Retention(messages_max=2000), 10, 2064),
            (Retention(bytes_max=2000), 80, 2250 // 93),
            (Retention(bytes_max=1_000_000), 980, 1_065_536 // 993),
        ):
            store = MemoryStore(Store(), lambda: NOW_MS, os.urandom)
            used_bytes = []
            for _ in range(3 * count_max):
                store.history.keep("r", Message(kinds.EVENT, "c", bytes(size)), NOW_MS, retention)
                used_bytes.append(store.quota.bytes)
            self.assertLessEqual(max(used_bytes), (count_max + 1) * (size + 13 + OVERHEAD_BYTES))

            store.history.read(HistoryQuery("r", "c", limit=1), lambda _: None)
            frames = store.quota.bytes // (size + 13 + OVERHEAD_BYTES)
            self.assertLessEqual(frames, retention.messages_max or retention.bytes_max // (size + 13))


class MemoryQueueTests(InMemory, QueueContract, TestCase):
    """Queues in memory."""


class MemoryPresenceTests(InMemory, PresenceContract, TestCase):
    """Last-seen times in memory."""


class SqliteHistoryTests(HistoryContract, InFile):
    async def test_messages_per_commit_are_limited(self) -> None:
        """A batch is never split, even if it exceeds the limit."""
        store = self.store(commit_messages_max=10)
        commits = store.writer.counters.commits
        batches = [[self.publication() for _ in range(count)] for count in (4, 6, 1, 30, 1)]
        for batch in batches:
            store.history.append(batch, lambda _: None)
        store.run_once()
        self.assertEqual(store.writer.counters.commits - commits, 4)
        self.assertEqual([append.offset for batch in batches for append in batch], list(range(1, 43)))


class SqliteQueueTests(QueueContract, InFile):
    """Queues in a file."""

    async def test_key_of_an_earlier_release_becomes_the_last_run(self) -> None:
        await self.check_key_of_an_earlier_release()


class SqlitePresenceTests(PresenceContract, InFile):
    """Last-seen times in a file."""


class OldSqliteHistoryTests(HistoryContract, InFile):
    """Runs the contract with the replacement for ``group_concat`` that SQLite 3.34 needs."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(connection, "_truncates_blobs", lambda: True)
