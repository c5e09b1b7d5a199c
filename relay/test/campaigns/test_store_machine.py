"""Stateful property test that the SQLite store and the in-memory store give the same results.

Hypothesis may close and reopen the file between any two operations.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test
from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.interfaces.records import (
    ACKED,
    DEAD,
    REMOVED,
    RETRY,
    REVIVED,
    HistoryAppend,
    HistoryQuery,
    QueuePut,
    QueueSettlement,
    Retention,
)
from relay.store.memory.store import MemoryStore
from relay.store.sqlite.store import SqliteStore
from relay.test.support.strategies import runs

NOW_MS = 1_800_000_000_000
RETENTIONS = {
    "all": Retention(),
    "few": Retention(messages_max=3),
    "small": Retention(bytes_max=40),
    "short": Retention(age_ms_max=1500),
}
REALMS = st.sampled_from(["r", "s"])
CHANNELS = st.sampled_from(list(RETENTIONS))
QUEUES = st.sampled_from(["p", "q"])
KEYS = st.sampled_from(["", "", "", "a", "b"])
LIVES_MS = st.sampled_from([0, 0, 0, 500, 2000, 30_000])
NUMBERS = st.integers(0, 12)
STEPS = 40
EXAMPLES = 25


class Stores(RuleBasedStateMachine):
    """Applies each operation to both stores, which share a fake clock."""

    def __init__(self) -> None:
        super().__init__()
        self.now_ms = NOW_MS
        self.random = Random(1)
        self.directory = tempfile.mkdtemp()
        self.options = Store(trim_rows=5, keys_max=1000)
        self.memory = MemoryStore(self.options, lambda: self.now_ms, self.random.randbytes)
        self.sqlite = self.open_sqlite()
        self.used: set[tuple[str, str]] = set()

    def open_sqlite(self) -> SqliteStore:
        path = os.path.join(self.directory, "relay.db")
        store = SqliteStore(path, self.options, lambda: self.now_ms, self.random.randbytes, on_fatal=_raise)
        store.open()
        store.writer._connection.execute("PRAGMA synchronous = OFF")  # the process is not killed here
        return store

    def teardown(self) -> None:
        self.sqlite.stop()
        shutil.rmtree(self.directory)

    def on_both(self, operation: Any) -> tuple[Any, Any]:
        """Apply ``operation`` to the in-memory store and the SQLite store, and return both results."""
        answers: list[Any] = []
        for store in (self.memory, self.sqlite):
            operation(store, answers.append)
            if store is self.sqlite:
                self.sqlite.run_once()
        assert len(answers) == 2, answers
        return answers[0], answers[1]

    # --- operations -----------------------------------------------------------------------------------------------

    @rule(
        realm=REALMS,
        batch=st.lists(st.tuples(CHANNELS, st.binary(max_size=30), KEYS, LIVES_MS, st.booleans()), max_size=6),
    )
    def append(self, realm: str, batch: list[tuple[str, bytes, str, int, bool]]) -> None:
        def make_batch() -> list[HistoryAppend]:
            return [
                HistoryAppend(
                    realm,
                    channel,
                    frame,
                    self.now_ms,
                    RETENTIONS[channel],
                    expires_ms=life and self.now_ms + life,
                    key=key,
                    key_until_ms=self.now_ms + 2000,
                    retained=retained,
                )
                for channel, frame, key, life, retained in batch
            ]

        self.used |= {(realm, entry[0]) for entry in batch}
        from_memory, from_sqlite = self.on_both(lambda store, done: store.history.append(make_batch(), done))
        assert [_appended(record) for record in from_memory] == [_appended(record) for record in from_sqlite]

    @rule(realm=REALMS, batch=st.lists(st.tuples(QUEUES, st.binary(max_size=30), KEYS, LIVES_MS), max_size=6))
    def put(self, realm: str, batch: list[tuple[str, bytes, str, int]]) -> None:
        def make_batch() -> list[QueuePut]:
            return [
                QueuePut(
                    realm,
                    queue,
                    frame,
                    self.now_ms,
                    self.now_ms + 5,
                    life and self.now_ms + life,
                    len(frame) % 3,
                    "o",
                    key,
                    self.now_ms + 2000,
                    queue_bytes_max=1500,
                )
                for queue, frame, key, life in batch
            ]

        from_memory, from_sqlite = self.on_both(lambda store, done: store.queues.put(make_batch(), done))
        assert [(record.number, record.repeated, type(record.error)) for record in from_memory] == [
            (record.number, record.repeated, type(record.error)) for record in from_sqlite
        ]

    @rule(
        realm=REALMS,
        batch=st.lists(
            st.tuples(QUEUES, NUMBERS, st.sampled_from([ACKED, ACKED, RETRY, DEAD, DEAD, REVIVED, REMOVED])), max_size=8
        ),
    )
    def settle(self, realm: str, batch: list[tuple[str, int, int]]) -> None:
        """Settle a batch of arbitrary message numbers, which may repeat."""

        def make_batch() -> list[QueueSettlement]:
            return [
                QueueSettlement(realm, queue, number, action, number, number, "why") for queue, number, action in batch
            ]

        from_memory, from_sqlite = self.on_both(lambda store, done: store.queues.settle(make_batch(), done))
        assert [type(record.error) for record in from_memory] == [type(record.error) for record in from_sqlite]

    @rule(realm=REALMS, channel=CHANNELS)
    def purge_channel(self, realm: str, channel: str) -> None:
        assert self.on_both(lambda store, done: store.history.purge(realm, channel, done)) == (None, None)

    @rule(realm=REALMS, queue=QUEUES, dead=st.booleans())
    def purge_queue(self, realm: str, queue: str, dead: bool) -> None:
        from_memory, from_sqlite = self.on_both(lambda store, done: store.queues.purge(realm, queue, dead, done))
        assert from_memory == from_sqlite

    @rule(realm=REALMS, queue=QUEUES, paused=st.booleans())
    def pause(self, realm: str, queue: str, paused: bool) -> None:
        assert self.on_both(lambda store, done: store.queues.pause(realm, queue, paused, done)) == (None, None)

    @rule(passed_ms=st.sampled_from([1, 400, 1500, 12_000]))
    def advance_clock(self, passed_ms: int) -> None:
        """Advance the clock, and let both stores trim."""
        self.now_ms += passed_ms
        for _ in range(3):
            self.memory.sweep()
        self.sqlite.tick()
        self.sqlite.run_once()

    @rule()
    def restart(self) -> None:
        self.sqlite.stop()
        self.sqlite = self.open_sqlite()

    # --- comparisons -----------------------------------------------------------------------------------------------

    @rule(
        realm=REALMS,
        channel=CHANNELS,
        after=NUMBERS,
        before=NUMBERS,
        limit=st.integers(0, 5),
        bytes_max=st.sampled_from([0, 1, 50]),
        since_ms=st.sampled_from([0, NOW_MS + 1000]),
        backwards=st.booleans(),
    )
    def read(self, realm: str, channel: str, **query: Any) -> None:
        """Check that both stores return the same page after trimming."""
        self.advance_clock(0)
        from_memory, from_sqlite = self.on_both(
            lambda store, done: store.history.read(HistoryQuery(realm, channel, **query), done)
        )
        assert _page(from_memory) == _page(from_sqlite)

    @invariant()
    def budgets(self) -> None:
        """Check that both stores count the same bytes after trimming, also if the file has been reopened."""
        self.advance_clock(0)
        assert self.memory.quota.realms == self.sqlite.writer.quota.realms
        assert self.memory.quota.bytes == self.sqlite.writer.quota.bytes

    @invariant()
    def queues(self) -> None:
        """Check that both stores have the same queues and messages."""
        from_memory, from_sqlite = self.on_both(lambda store, done: store.queues.states(done))
        assert sorted(from_memory, key=repr) == sorted(from_sqlite, key=repr)
        for state in from_memory:
            for dead in (False, True):
                loaded = self.on_both(
                    lambda store, done, state=state, dead=dead: store.queues.load(
                        state.realm, state.queue, 0, 100, dead, done
                    )
                )
                assert list(loaded[0]) == list(loaded[1])


def _raise(error: BaseException) -> None:
    raise error


def _appended(append: HistoryAppend) -> tuple[Any, ...]:
    return append.offset, append.repeated, type(append.error), bool(append.epoch)


def _page(page: Any) -> tuple[Any, ...]:
    return bool(page.epoch), page.first, page.last, page.publications, page.retained, page.error


class MachineTests(SynchronousTestCase):
    def test_stores_are_indistinguishable(self) -> None:
        settings = runs(EXAMPLES)
        run_state_machine_as_test(Stores, settings=type(settings)(settings, stateful_step_count=STEPS))
