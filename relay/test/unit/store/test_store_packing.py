"""Tests that runs, which SQLite stores in packed rows, behave like the same publications appended one at a time."""

import os
import random
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import Full
from relay.interfaces.records import HistoryAppend, HistoryQuery, Retention
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.history_writer import ChannelWriter
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools import dump
from relay.store.sqlite.tools.check import check_file, open_store
from relay.store.sqlite.tools.records import StoreRecords
from relay.store.sqlite.tools.repair import repair
from relay.test.support.fixtures.earlier_schemas import TO_VERSION

RETENTIONS = {"all": Retention(), "few": Retention(7), "small": Retention(0, 900), "young": Retention(40, 0, 6000)}
FRAMES = [b"FRAME-%d" % number for number in range(10)]


class PackingTests(SynchronousTestCase):
    def setUp(self):
        self.now_ms = 1_700_000_000_000

    def open(self, path=None, **options):
        path = path or os.path.join(self.mktemp(), "relay.db")
        store = SqliteStore(path, Store(**options), lambda: self.now_ms, bytes, on_fatal=self.fail)
        store.open()
        store.writer.connection.execute("PRAGMA synchronous = OFF")
        self.addCleanup(store.stop)
        return store

    def run_of(self, frames, channel="all", expires_ms=0):
        return HistoryAppend("r", channel, frames[0], self.now_ms, RETENTIONS[channel], expires_ms, more=frames[1:])

    def append(self, store, *batch):
        store.history.append(batch, id)
        store.run_once()
        return [(single.offset, single.epoch, type(single.error)) for run in batch for single in run.split()]

    def read(self, store, channel="all", **query):
        pages = []
        store.history.read(HistoryQuery("r", channel, **query), pages.append)
        store.run_once()
        return pages[0]

    def rows(self, store):
        return store.writer.connection.execute("SELECT count(*) FROM publications").fetchone()[0]

    def exported(self, store):
        with closing(open_store(store.path, readonly=True)) as connection, closing(StoreRecords(store.path)) as records:
            return list(dump.publications(connection, None, None)), list(records.histories_and_queues())

    def test_remembered_pages_equal_fresh_reads(self):
        """Appends, trimming and expiry between two reads do not make the second one wrong."""
        rng = random.Random(2)
        store = self.open()
        for _ in range(150):
            channel = rng.choice(["all", "young"])
            expires_ms = rng.choice((0, 0, self.now_ms + 2500))
            *_, (last, _, _) = self.append(store, self.run_of(FRAMES[: rng.randint(1, 10)], channel, expires_ms))
            self.now_ms += rng.choice((0, 300))
            store.tick()
            store.run_once()

            query = {"after": max(0, last - rng.randint(0, 90)), "limit": rng.choice((5, 35, 1000))}
            fresh = self.read(store, channel, before=last + 1, **query)  # A bounded read bypasses the cache.
            self.assertEqual(self.read(store, channel, **query), fresh)

    def test_long_page_is_decoded_once(self):
        store = self.open()
        self.append(store, self.run_of(FRAMES * 5))
        whole = self.read(store, limit=100)
        end = self.read(store, after=40, limit=100)
        self.assertIs(end.publications[-1], whole.publications[-1])

    def test_same_results_as_single_appends(self):
        """Offsets, pages, retention, expiry, counters, dumps and backups do not depend on how rows are packed."""
        rng = random.Random(1)
        packed = self.open()
        plain = self.open()
        for _ in range(60):
            runs = [
                self.run_of(
                    [rng.randbytes(rng.randint(1, size_max)) for _ in range(rng.randint(1, 20))],
                    rng.choice(list(RETENTIONS)),
                    rng.choice((0, 0, self.now_ms + 2500)),
                )
                for size_max in rng.choices((50, 300, 4000), (8, 4, 1), k=rng.randint(1, 6))
            ]
            # An expired publication counts against a limit until it is deleted, which the stores do at different times.
            runs = [run for run in runs if run.channel == "all" or not run.expires_ms]
            singles = [
                single
                for run in runs
                for single in self.run_of([run.frame, *run.more], run.channel, run.expires_ms).split()
            ]
            self.assertEqual(self.append(packed, *runs), self.append(plain, *singles))

            self.now_ms += rng.choice((0, 1, 1000))
            for store in (packed, plain, packed, plain):  # a sweep that has reached the end restarts at the next tick
                store.tick()
                store.run_once()

            for channel in RETENTIONS:
                page = self.read(plain, channel)
                for _ in range(6):
                    query = {
                        "after": rng.choice((0, rng.randint(page.first - 1, page.last + 1))),
                        "before": rng.choice((0, rng.randint(page.first, page.last + 2))),
                        "limit": rng.choice((1, 3, 15, 1000)),
                        "bytes_max": rng.choice((0, 1, 500)),
                        "backwards": rng.random() < 0.5,
                        "since_ms": rng.choice((0, 0, self.now_ms - 3000)),
                    }
                    actual, expected = (self.read(store, channel, **query) for store in (packed, plain))
                    self.assertEqual(
                        (actual.first, actual.last, actual.publications),
                        (expected.first, expected.last, expected.publications),
                        query,
                    )

        self.assertEqual(self.exported(packed), self.exported(plain))
        self.assertEqual(packed.writer.quota.bytes, plain.writer.quota.bytes)
        report = check_file(packed.path)
        self.assertEqual((report.problems, report.publications), ([], self.rows(plain)))
        self.assertLess(self.rows(packed), self.rows(plain) / 2)

    def test_runs_of_one_millisecond_share_a_row(self):
        store = self.open()
        self.append(store, self.run_of(FRAMES), self.run_of(FRAMES, "young"), self.run_of(FRAMES))
        self.assertEqual(self.rows(store), 2)

    def test_single_publication_separates_runs(self):
        store = self.open()
        self.append(store, self.run_of(FRAMES[:4]), self.run_of(FRAMES[4:5]), self.run_of(FRAMES[5:]))
        plain = self.open()
        self.append(plain, *(self.run_of([frame]) for frame in FRAMES))
        self.assertEqual(self.read(store).publications, self.read(plain).publications)
        self.assertEqual(self.rows(store), 3)

    def test_rollback_discards_buffered_runs(self):
        store = self.open()
        busy = sqlite3.OperationalError("database is locked")
        busy.sqlite_errorcode = sqlite3.SQLITE_BUSY
        with mock.patch.object(ChannelWriter, "flush", side_effect=busy):
            run = self.run_of(FRAMES, "young")
            self.append(store, run)
        self.assertIsNotNone(run.error)

        self.append(store, self.run_of(FRAMES))
        self.assertEqual(self.rows(store), 1)

    def test_packed_rows_fill_their_pages(self):
        for count, size in ((10, 140), (10, 210), (10, 260), (3, 700), (10, 340), (10, 620)):
            store = self.open()
            free_space = store.writer.free_space
            empty = free_space.measurement.used_bytes
            runs = [self.run_of([bytes(size)] * count, expires_ms=self.now_ms + 1 + number) for number in range(100)]
            self.append(store, *runs)
            free_space.measure()
            self.assertLess(free_space.measurement.used_bytes - empty, 1.45 * 100 * count * size, (count, size))

    def test_trimming_keeps_pace_with_large_commits(self):
        store = self.open(trim_rows=10)
        for _ in range(20):
            self.append(store, *(self.run_of(FRAMES, "few") for _ in range(30)))
        self.assertLessEqual(check_file(store.path).publications, 2 * 300)

    def test_a_quota_stops_a_run_where_it_would_stop_single_appends(self):
        size = len(FRAMES[0]) + OVERHEAD_BYTES
        store = self.open(realm_bytes_max=4 * size)
        results = [(offset, error) for offset, _, error in self.append(store, self.run_of(FRAMES))]
        self.assertEqual(results, [(offset, type(None)) for offset in (1, 2, 3, 4)] + [(0, Full)] * 6)

        store = self.open(realm_bytes_max=8 * size)  # a channel at its own limit makes room instead
        self.assertEqual([offset for offset, *_ in self.append(store, self.run_of(FRAMES, "few"))], [*range(1, 11)])

    def test_damage_survives_the_shortening_of_a_row(self):
        """Trimming rewrites the row, which must not give damaged frames a valid checksum."""
        store = self.open()
        self.append(store, self.run_of(FRAMES, "few"), self.run_of(FRAMES))
        store.stop()

        path = Path(store.path)
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute(
                "UPDATE publications SET frame = CAST(substr(frame, 1, length(frame) - 1) || 'X' AS BLOB)"
                " WHERE channel = (SELECT channel FROM channel_names WHERE name = 'few')"
            )

        store = self.open(store.path)
        store.tick()
        store.run_once()
        self.assertEqual(check_file(store.path).publications, 17)
        self.assertEqual(self.read(store, "few", limit=1).publications, ())
        self.assertIn("fails its checksum", store.damage)

        store.stop()
        self.assertEqual(repair(store.path).rows["publications"], 10)
        self.assertEqual(check_file(store.path).problems, [])
        self.assertEqual(
            [publication.frame for publication in self.read(self.open(store.path), limit=99).publications], FRAMES
        )

    def test_a_wrong_count_is_damage(self):
        store = self.open()
        self.append(store, self.run_of(FRAMES))
        store.writer.connection.execute("UPDATE publications SET more = more - 1")
        self.assertEqual(self.read(store, limit=99).publications, ())
        self.assertIn("fails its checksum", store.damage)

    def older_file(self, version):
        store = self.open()
        self.append(store, *self.run_of(FRAMES).split())
        store.stop()
        with closing(sqlite3.connect(store.path)) as connection:
            connection.executescript(TO_VERSION[version])
        return store.path

    def test_tools_read_files_of_older_schemas(self):
        for version in (4, 5):
            path = self.older_file(version)
            report = check_file(path)
            self.assertEqual((report.version, report.publications, report.problems), (version, 10, []))
            with closing(open_store(path, readonly=True)) as connection:
                self.assertEqual(
                    [publication["frame"] for publication in dump.publications(connection, None, None)], FRAMES
                )

    def test_files_of_older_schemas_accept_runs(self):
        for version in (4, 5):
            store = self.open(self.older_file(version))
            self.append(store, self.run_of(FRAMES))
            self.assertEqual([publication.frame for publication in self.read(store, limit=99).publications], FRAMES * 2)
            self.assertEqual(check_file(store.path).problems, [])
