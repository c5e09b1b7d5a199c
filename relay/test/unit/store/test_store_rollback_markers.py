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
    """Files copied and put back as people do it."""

    def setUp(self) -> None:
        """What is warned of is kept."""
        super().setUp()
        self.told: list[str] = []
        self.patch(sqlite, "loses_pages", lambda _: False)
        self.patch(sqlite.log, "warn", lambda _, **fields: self.told.append(fields["why"]))

    def content(self) -> bytes:
        """The file."""
        return Path(self.path).read_bytes()

    async def filled(self) -> SqliteStore:
        """A store with a channel and a queue."""
        store: SqliteStore = self.store()
        await self.append(store, self.publication(), self.publication())
        await self.put(store, self.message(), self.message())
        return store

    async def goes_on(self, store: SqliteStore) -> SqliteStore:
        """The same after a restart, with more in both, and with a queue more."""
        store.stop()
        store = self.opened()
        await self.append(store, self.publication())
        await self.put(store, self.message(), self.message(queue="late"))
        return store

    def crash(self, store: SqliteStore) -> None:
        """End without a word; what is in the log stays there."""
        directory = os.path.dirname(self.path)
        shutil.copytree(directory, f"{directory}.crashed")
        store.stop()
        for each in os.listdir(directory):
            if ".mark" not in each:  # whose inode is its own
                os.unlink(os.path.join(directory, each))
        for each in os.listdir(f"{directory}.crashed"):
            target = Path(directory, each)
            target.write_bytes(Path(f"{directory}.crashed", each).read_bytes())

    async def check_anew(self, epoch: str, why: str) -> None:
        """Everything begins anew: nobody takes what comes for what it knows."""
        store = self.opened()
        self.assertEqual(self.told, [why])
        page = await self.page(store)
        self.assertNotIn(page.epoch, ("", epoch))
        self.assertEqual(page.last, 2)
        numbers = await self.put(store, self.message(), self.message(queue="late"))
        self.assertEqual(numbers, [NUMBERS_SKIPPED + 3, NUMBERS_SKIPPED + 1])
        self.restarted(store)
        self.assertEqual(self.told, [why])

    async def test_restart_or_crash_is_not_a_rollback(self) -> None:
        """Neither a restart nor a crash begins anything anew."""
        store = await self.filled()
        epoch = (await self.page(store)).epoch
        store = await self.goes_on(store)
        self.crash(store)
        store = await self.goes_on(self.opened())
        store.tick()
        store = await self.goes_on(store)
        page = await self.page(store)
        self.assertEqual((page.epoch, page.last, self.told), (epoch, 5, []))
        self.assertEqual(await self.put(store, self.message()), [6])

    async def test_restored_older_file_is_detected(self) -> None:
        """The file alone, over a later one."""
        store = await self.filled()
        epoch = (await self.page(store)).epoch
        store.stop()
        copy = self.content()
        (await self.goes_on(self.opened())).stop()
        self.write(copy)
        await self.check_anew(epoch, "it is older than the file that was here")

    async def test_file_of_the_same_start(self) -> None:
        """A copy that was made while the node ran, put back after its stop."""
        store = await self.filled()
        epoch = (await self.page(store)).epoch
        store.writer.checkpoint()
        copy = self.content()
        await self.append(store, self.publication())
        store.stop()
        self.write(copy)
        await self.check_anew(epoch, "it is older than the file that was here")

    async def test_file_in_other_directory_is_detected(self) -> None:
        """The file alone, in another directory."""
        store = await self.filled()
        epoch = (await self.page(store)).epoch
        store.stop()
        copy = self.content()
        self.path = os.path.join(self.mktemp(), "relay.db")
        os.mkdir(os.path.dirname(self.path))
        self.write(copy)
        await self.check_anew(epoch, "it was copied here")

    async def test_restored_directory_is_detected(self) -> None:
        """The whole directory: in the place of the removed one, and over it."""
        for over in (False, True):
            self.told.clear()
            store = await self.filled()
            epoch = (await self.page(store)).epoch
            store.stop()
            directory = os.path.dirname(self.path)
            shutil.copytree(directory, f"{directory}.copy")
            (await self.goes_on(self.opened())).stop()
            if not over:
                shutil.rmtree(directory)
            shutil.copytree(f"{directory}.copy", directory, dirs_exist_ok=True)
            why = "it is older than the file that was here" if over else "it was copied here with its directory"
            await self.check_anew(epoch, why)

    async def test_replacement_for_lost_file_reuses_no_numbers(self) -> None:
        """A new file in the place of a lost one gives no number again."""
        (await self.filled()).stop()
        os.unlink(self.path)
        store = self.opened()
        self.assertEqual(self.told, ["another file was here"])
        self.assertEqual(await self.put(store, self.message()), [NUMBERS_SKIPPED + 1])

    async def test_older_file_with_newer_log_is_refused(self) -> None:
        """An older file under the log of a crashed node is refused: SQLite would mix them."""
        store = await self.filled()
        store.stop()
        copy = self.content()
        store = await self.goes_on(self.opened())
        self.crash(store)
        current = self.content()
        self.write(copy)
        with self.assertRaisesRegex(ConfigError, "does not match its write-ahead log, .*-wal: restore copies"):
            self.opened()
        self.write(current)
        self.assertEqual((await self.page(self.opened())).last, 3)

    async def test_file_of_earlier_version_gains_protection(self) -> None:
        """A file of an earlier relay, which has no moment, goes on; put back later, it is noticed."""
        patches = [self.patch(StoreFile, name, lambda *_: None) for name in ("_mark_in_use", "end")]
        store = await self.filled()
        epoch = (await self.page(store)).epoch
        store.stop()
        for each in patches:
            each.restore()
        self.assertEqual(sorted(os.listdir(os.path.dirname(self.path))), ["relay.db", "relay.db.lock"])
        copy = self.content()
        store = await self.goes_on(self.opened())
        page = await self.page(store)
        self.assertEqual((page.epoch, page.last, self.told), (epoch, 3, []))
        store.stop()
        self.write(copy)
        await self.check_anew(epoch, "another file was here")
