"""Tests for opening the SQLite store: rejected files, schema upgrades, settings and warnings."""

from __future__ import annotations

import os
import resource
import sqlite3
from pathlib import Path
from typing import Any

from relay.config.store import Store
from relay.errors import ConfigError, Conflict
from relay.store.sqlite import store as sqlite
from relay.store.sqlite.schema import APPLICATION_ID, VERSION
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.repair import _repair_by_copying
from relay.test.support.faults.sqlite_faults import FileCase

SCHEMA_1 = f"""
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = 1;
CREATE TABLE realms (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE);
CREATE TABLE channel_names (realm INTEGER NOT NULL, name TEXT NOT NULL, channel INTEGER NOT NULL,
    PRIMARY KEY (realm, name)) WITHOUT ROWID;
CREATE UNIQUE INDEX channel_numbers ON channel_names (realm, channel);
CREATE TABLE channels (realm INTEGER NOT NULL, channel INTEGER NOT NULL, epoch TEXT NOT NULL,
    messages_max INTEGER NOT NULL, bytes_max INTEGER NOT NULL, age_ms_max INTEGER NOT NULL,
    PRIMARY KEY (realm, channel)) WITHOUT ROWID;
CREATE TABLE publications (realm INTEGER NOT NULL, channel INTEGER NOT NULL, offset INTEGER NOT NULL,
    at_ms INTEGER NOT NULL, expires_ms INTEGER NOT NULL, frame BLOB NOT NULL,
    PRIMARY KEY (realm, channel, offset)) WITHOUT ROWID;
CREATE INDEX publications_expiring ON publications (expires_ms) WHERE expires_ms > 0;
CREATE TABLE queue_names (realm INTEGER NOT NULL, name TEXT NOT NULL, queue INTEGER NOT NULL,
    PRIMARY KEY (realm, name)) WITHOUT ROWID;
CREATE TABLE queues (realm INTEGER NOT NULL, queue INTEGER NOT NULL, last INTEGER NOT NULL, waiting INTEGER NOT NULL,
    waiting_bytes INTEGER NOT NULL, dead INTEGER NOT NULL, dead_bytes INTEGER NOT NULL, generation INTEGER NOT NULL,
    dead_generation INTEGER NOT NULL, paused INTEGER NOT NULL, PRIMARY KEY (realm, queue)) WITHOUT ROWID;
CREATE TABLE messages (realm INTEGER NOT NULL, queue INTEGER NOT NULL, generation INTEGER NOT NULL,
    number INTEGER NOT NULL, at_ms INTEGER NOT NULL, due_ms INTEGER NOT NULL, expires_ms INTEGER NOT NULL,
    priority INTEGER NOT NULL, deliveries INTEGER NOT NULL, ordering_key TEXT NOT NULL, frame BLOB NOT NULL,
    PRIMARY KEY (realm, queue, generation, number)) WITHOUT ROWID;
CREATE INDEX messages_expiring ON messages (expires_ms) WHERE expires_ms > 0;
CREATE TABLE dead (realm INTEGER NOT NULL, queue INTEGER NOT NULL, generation INTEGER NOT NULL,
    number INTEGER NOT NULL, at_ms INTEGER NOT NULL, due_ms INTEGER NOT NULL, expires_ms INTEGER NOT NULL,
    priority INTEGER NOT NULL, deliveries INTEGER NOT NULL, ordering_key TEXT NOT NULL, frame BLOB NOT NULL,
    reason TEXT NOT NULL, PRIMARY KEY (realm, queue, generation, number)) WITHOUT ROWID;
CREATE TABLE keys (realm INTEGER NOT NULL, owner INTEGER NOT NULL, key TEXT NOT NULL, place INTEGER NOT NULL,
    until_ms INTEGER NOT NULL, PRIMARY KEY (realm, owner, key)) WITHOUT ROWID;
CREATE INDEX keys_by_age ON keys (until_ms);
CREATE TABLE users (realm INTEGER NOT NULL, user TEXT NOT NULL, seen_ms INTEGER NOT NULL,
    PRIMARY KEY (realm, user)) WITHOUT ROWID;
CREATE INDEX users_by_age ON users (realm, seen_ms);
CREATE TABLE garbage (realm INTEGER NOT NULL, kind TEXT NOT NULL, owner INTEGER NOT NULL, generation INTEGER NOT NULL,
    PRIMARY KEY (realm, kind, owner)) WITHOUT ROWID;
CREATE TABLE counters (name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;
INSERT INTO counters VALUES ('number', 5);
INSERT INTO realms VALUES (1, 'r');
INSERT INTO channel_names VALUES (1, 'c', 2), (1, 'gone', 3);
INSERT INTO channels VALUES (1, 2, 'first epoch', 100, 0, 0), (1, 3, 'other epoch', 1, 0, 0);
INSERT INTO publications VALUES (1, 2, 7, 1000, 0, x'61'), (1, 2, 8, 2000, 0, x'626263');
INSERT INTO queue_names VALUES (1, 'q', 4);
INSERT INTO queues VALUES (1, 4, 3, 1, 129, 0, 0, 1, 1, 0);
INSERT INTO messages VALUES (1, 4, 1, 3, 1000, 0, 0, 1, 2, '', x'6d');
"""


class OpenTests(FileCase):
    def assert_refused(self, pattern: str, **settings: Any) -> None:
        """Assert that opening the store fails with a one-line error that matches ``pattern``."""
        error = self.assertRaises(ConfigError, self.opened, **settings)
        self.assertRegex(str(error), pattern)
        self.assertNotIn("\n", str(error))

    async def test_file_in_use_is_refused(self) -> None:
        store = self.store()
        self.assert_refused("relay.db is in use by another process: is a node running")
        self.restarted(store)

    async def test_non_database_file_is_refused(self) -> None:
        self.path = os.path.join(self.mktemp())
        self.write(b"garbage " * 1000)
        self.assert_refused(r"is damaged \(file is not a database\): see `relay store check`")

    def content(self) -> bytes:
        return Path(self.path).read_bytes()

    async def test_any_corrupt_page_is_refused(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication(bytes(300), f"c{n}") for n in range(200)])
        await self.put(store, *[self.message(bytes(300), f"q{n}") for n in range(200)])
        store.stop()
        intact = self.content()

        for page in range(2, len(intact) // 4096, 5):
            damaged = bytearray(intact)
            damaged[page * 4096 : page * 4096 + 100] = b"\xa5" * 100
            self.write(bytes(damaged))
            self.assert_refused(r"is damaged \(")

        self.write(intact[: len(intact) // 2])
        self.assert_refused(r"is damaged \(")

        self.write(intact)
        self.assertEqual(await self.append(self.opened(), self.publication(channel="c7")), [2])

    async def test_foreign_or_newer_database_is_refused(self) -> None:
        self.path = self.mktemp()
        with sqlite3.connect(self.path) as connection:
            connection.execute("CREATE TABLE something (x)")
        self.assert_refused("is not a relay store$")

        store = self.store()
        store.stop()
        with sqlite3.connect(self.path) as connection:
            connection.execute(f"PRAGMA user_version = {VERSION + 1}")
        self.assert_refused(f"has version {VERSION + 1}, from a newer relay; this one supports up to {VERSION}$")

        with sqlite3.connect(self.path) as connection:
            connection.execute(f"PRAGMA user_version = {VERSION}")
            connection.execute("DROP TABLE keys")
        self.assert_refused(r"is damaged \(table keys is missing\)")

    async def test_version_1_file_is_upgraded(self) -> None:
        self.path = self.mktemp()
        connection = sqlite3.connect(self.path)
        connection.executescript(SCHEMA_1)
        connection.close()

        store = self.opened()
        page = await self.page(store)
        self.assertEqual((page.epoch, page.first, page.last), ("first epoch", 7, 8))
        self.assertEqual([publication.frame for publication in page.publications], [b"a", b"bbc"])
        self.assertEqual(await self.append(store, self.publication(b"", retained=True)), [9])
        self.assertEqual(await self.append(store, self.publication(channel="gone")), [1])
        self.assertNotIn((await self.page(store, "gone")).epoch, ("", "other epoch"))

        (item,) = await self.load(store)
        self.assertEqual((item.number, item.deliveries, item.frame), (3, 2, b"m"))
        self.assertEqual(await self.put(store, self.message()), [4])

        upgraded_schema = self.schema(self.path)
        self.store()
        self.assertEqual(upgraded_schema, self.schema(self.path))

    async def test_keys_of_version_2(self) -> None:
        """A key from schema 2 has no digest, so it matches any content. Keys also survive the repair's copy."""
        store = self.store()
        until = self.now_ms + 1000
        await self.append(store, self.publication(key="k", key_until_ms=until, digest=7))
        store.stop()

        connection = sqlite3.connect(self.path)
        connection.executescript(
            "DROP INDEX keys_by_age; ALTER TABLE keys DROP COLUMN digest; PRAGMA user_version = 2;"
        )
        connection.close()
        _repair_by_copying(self.path, "a test")

        store = self.opened()
        again, new = (self.publication(key=key, key_until_ms=until, digest=8) for key in "kn")
        self.assertEqual(await self.append(store, again, new), [1, 2])
        other = self.publication(key="n", key_until_ms=until, digest=9)
        await self.ask(store, store.history.append, [other])
        self.assertEqual((again.repeated, type(other.error)), (True, Conflict))

    def schema(self, path: str) -> set[tuple[str, str]]:
        """Return the tables and indexes with their columns."""
        objects = set()
        connection = sqlite3.connect(path)
        for name, kind in connection.execute("SELECT name, type FROM sqlite_master").fetchall():
            pragma = "table_info" if kind == "table" else "index_info"
            objects.add((name, repr(connection.execute(f"PRAGMA {pragma}({name})").fetchall())))
        connection.close()
        return objects

    async def test_file_is_synced_and_private(self) -> None:
        store = self.store()
        store.stop()
        store = SqliteStore(self.path, Store(), lambda: self.now_ms, os.urandom)
        store.open()
        self.addCleanup(store.stop)
        execute = store.writer._connection.execute
        self.assertEqual(execute("PRAGMA journal_mode").fetchone(), ("wal",))
        self.assertEqual(execute("PRAGMA synchronous").fetchone(), (2,))
        self.assertEqual(os.stat(self.path).st_mode & 0o077, 0)

    async def test_only_affected_sqlite_versions_are_noted(self) -> None:
        """Some SQLite versions have a bug that can lose pages."""
        lines: list[str] = []
        self.patch(sqlite.log, "debug", lambda text, **fields: lines.append(text.format(**fields)))
        affected = ["3.7.0", "3.40.1", "3.44.5", "3.45.0", "3.50.6", "3.51.2"]
        for version in [*affected, "3.44.6", "3.50.7", "3.51.3", "3.53.0", "4.0.0"]:
            self.patch(sqlite3, "sqlite_version", version)
            self.patch(sqlite3, "sqlite_version_info", tuple(map(int, version.split("."))))
            self.store().stop()
        self.assertEqual([line.split(" ")[1] for line in lines], affected)

    async def test_large_page_needs_no_temporary_file(self) -> None:
        """The temporary directory may be full."""
        store = self.store(cache_bytes=1_048_576)
        await self.append(store, *[self.publication(bytes(100_000)) for _ in range(150)])
        await self.put(store, *[self.message(bytes(100_000)) for _ in range(150)])
        before = resource.getrusage(resource.RUSAGE_SELF).ru_oublock
        self.assertEqual(len((await self.page(store, limit=1000)).publications), 84)
        self.assertEqual(len(await self.load(store)), 84)
        # The count covers the whole process. A temporary file would take 8 MB, which is 16,000 blocks.
        self.assertLess(resource.getrusage(resource.RUSAGE_SELF).ru_oublock - before, 200)
