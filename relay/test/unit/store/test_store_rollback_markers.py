"""Tests that a store detects being rolled back, and never reuses an offset or message number."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from relay.errors import ConfigError
from relay.store.sqlite import store as sqlite
from relay.store.sqlite.file import StoreFile
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED
from relay.store.sqlite.store import SqliteStore
from relay.test.support.faults.sqlite_faults import FileCase


class MarkTests(FileCase):
    def setUp(self) -> None:
        super().setUp()
        self.warnings: list[str] = []
        self.patch(sqlite, "has_wal_reset_bug", lambda _: False)
        self.patch(sqlite.log, "warn", lambda _, **fields: self.warnings.append(fields["why"]))

    def content(self) -> bytes:
        return Path(self.path).read_bytes()

    async def filled_store(self) -> SqliteStore:
        """A store with a channel and a queue."""
        store: SqliteStore = self.store()
        await self.append(store, self.publication(), self.publication())
        await self.put(store, self.message(), self.message())
        return store

    async def restart_and_write(self, store: SqliteStore) -> SqliteStore:
        """Restart the store, add data including a new queue, and return it."""
        store.stop()
        store = self.opened()
        await self.append(store, self.publication())
        await self.put(store, self.message(), self.message(queue="late"))
        return store

    def crash(self, store: SqliteStore) -> None:
        """Leave the files as a crash would, with data still in the write-ahead log."""
        directory = os.path.dirname(self.path)
        shutil.copytree(directory, f"{directory}.crashed")
        store.stop()
        for name in os.listdir(directory):
            if ".mark" not in name:  # a marker must keep its inode
                os.unlink(os.path.join(directory, name))
        for name in os.listdir(f"{directory}.crashed"):
            target = Path(directory, name)
            target.write_bytes(Path(f"{directory}.crashed", name).read_bytes())

    async def assert_rollback_detected(self, epoch: str, reason: str) -> None:
        """Assert that the store warns once, starts a new epoch and skips message numbers."""
        store = self.opened()
        self.assertEqual(self.warnings, [reason])
        page = await self.page(store)
        self.assertNotIn(page.epoch, ("", epoch))
        self.assertEqual(page.last, 2)
        numbers = await self.put(store, self.message(), self.message(queue="late"))
        self.assertEqual(numbers, [NUMBERS_SKIPPED + 3, NUMBERS_SKIPPED + 1])
        self.restarted(store)
        self.assertEqual(self.warnings, [reason])

    async def test_restart_or_crash_is_not_a_rollback(self) -> None:
        store = await self.filled_store()
        epoch = (await self.page(store)).epoch
        store = await self.restart_and_write(store)
        self.crash(store)
        store = await self.restart_and_write(self.opened())
        store.tick()
        store = await self.restart_and_write(store)
        page = await self.page(store)
        self.assertEqual((page.epoch, page.last, self.warnings), (epoch, 5, []))
        self.assertEqual(await self.put(store, self.message()), [6])

    async def test_restored_older_file_is_detected(self) -> None:
        store = await self.filled_store()
        epoch = (await self.page(store)).epoch
        store.stop()
        copy = self.content()
        (await self.restart_and_write(self.opened())).stop()

        self.write(copy)
        await self.assert_rollback_detected(epoch, "it is older than the file that was here")

    async def test_file_of_the_same_start(self) -> None:
        """The copy is made while the node runs, and restored after that same run has ended."""
        store = await self.filled_store()
        epoch = (await self.page(store)).epoch
        store.writer.checkpoint()
        copy = self.content()
        await self.append(store, self.publication())
        store.stop()

        self.write(copy)
        await self.assert_rollback_detected(epoch, "it is older than the file that was here")

    async def test_file_in_other_directory_is_detected(self) -> None:
        store = await self.filled_store()
        epoch = (await self.page(store)).epoch
        store.stop()
        copy = self.content()

        self.path = os.path.join(self.mktemp(), "relay.db")
        os.mkdir(os.path.dirname(self.path))
        self.write(copy)
        await self.assert_rollback_detected(epoch, "it was copied here")

    async def test_restored_directory_is_detected(self) -> None:
        for overwrite in (False, True):
            self.warnings.clear()
            store = await self.filled_store()
            epoch = (await self.page(store)).epoch
            store.stop()
            directory = os.path.dirname(self.path)
            shutil.copytree(directory, f"{directory}.copy")
            (await self.restart_and_write(self.opened())).stop()

            if not overwrite:
                shutil.rmtree(directory)
            shutil.copytree(f"{directory}.copy", directory, dirs_exist_ok=True)
            reason = "it is older than the file that was here" if overwrite else "it was copied here with its directory"
            await self.assert_rollback_detected(epoch, reason)

    async def test_replacement_for_lost_file_reuses_no_numbers(self) -> None:
        (await self.filled_store()).stop()
        os.unlink(self.path)
        store = self.opened()
        self.assertEqual(self.warnings, ["another file was here"])
        self.assertEqual(await self.put(store, self.message()), [NUMBERS_SKIPPED + 1])

    async def test_older_file_with_newer_log_is_refused(self) -> None:
        """SQLite would otherwise apply the newer log to the older file."""
        store = await self.filled_store()
        store.stop()
        copy = self.content()
        store = await self.restart_and_write(self.opened())
        self.crash(store)
        current = self.content()

        self.write(copy)
        with self.assertRaisesRegex(ConfigError, "does not match its write-ahead log, .*-wal: restore copies"):
            self.opened()

        self.write(current)
        self.assertEqual((await self.page(self.opened())).last, 3)

    async def test_file_of_earlier_version_gains_protection(self) -> None:
        patches = [self.patch(StoreFile, name, lambda *_: None) for name in ("_mark_in_use", "mark_clean_shutdown")]
        store = await self.filled_store()
        epoch = (await self.page(store)).epoch
        store.stop()
        for patch in patches:
            patch.restore()
        self.assertEqual(sorted(os.listdir(os.path.dirname(self.path))), ["relay.db", "relay.db.lock"])
        copy = self.content()

        store = await self.restart_and_write(self.opened())
        page = await self.page(store)
        self.assertEqual((page.epoch, page.last, self.warnings), (epoch, 3, []))
        store.stop()

        self.write(copy)
        await self.assert_rollback_detected(epoch, "another file was here")
