"""Tests for file transfers between clients, and through a real node's file store."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import shutil
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.cli.progress import format_progress
from relay.client.api import Client
from relay.client.files import receiving
from relay.client.files.receiving import Incoming, Receiver
from relay.client.files.sending import send
from relay.client.files.transfer import Progress
from relay.config.auth import EVERYTHING
from relay.config.file_store import FileStore
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.nat.files.partial_file import PartialFile, compute_root_hash
from relay.nat.files.store import IDLE_S, FileRepository, StoredFile
from relay.test.support.fixtures.tunnel import BreakableProxy, asyncio_test, token
from relay.test.support.polling import until
from relay.test.support.scenarios.file_transfers import CONTENT, Transfers, sha, temporary
from relay.wire.files import CHUNK_BYTES, WINDOW_BYTES, ChunkPart, Offer, check_file_name, write_piece


class ClientToClientTests(Transfers):
    @asyncio_test
    async def test_files_of_any_size_transfer(self) -> None:
        """Sending the same file again succeeds at once, but a different file never replaces it."""
        offers: list[Incoming] = []
        await self.receiver("r1", lambda incoming: not offers.append(incoming))  # type: ignore[func-returns-value]
        ann = await self.client("ann")
        for name, content in {"empty": b"", "one": CONTENT[:CHUNK_BYTES], "größe 3.bin": CONTENT}.items():
            for _ in range(2):
                self.assertIsNone(await send(ann, self.file(name, content), "r1", direct=False))
            self.assert_received(name, content)
        await self.refused(errors.Conflict, "has another one", send(ann, self.file("one", b"other"), "r1"))
        self.assert_received("one", CONTENT[:CHUNK_BYTES])
        self.assertEqual(self.inbox_names(), ["empty", "größe 3.bin", "one"])
        self.assertEqual(offers[0], Incoming("ann", "empty", 0, False))

    @asyncio_test
    async def test_declined_or_away(self) -> None:
        """The sender gets an error, and nothing is written."""
        await self.receiver("r2", lambda _: False)
        ann = await self.client("ann")
        await self.refused(errors.Refused, "has declined a.bin", send(ann, self.file(), "r2"))
        await self.refused(errors.NoReceiver, "run `relay receive` there", send(ann, self.file(), "nobody"))
        self.assertEqual(self.inbox_names(), [])

    @asyncio_test
    async def test_receiver_that_stops_while_deciding_refuses_the_file(self) -> None:
        asked = asyncio.Event()

        async def hesitate(incoming: Incoming) -> bool:
            asked.set()
            return await asyncio.Event().wait()

        ann = await self.client("ann")
        async with Receiver(await self.client("undecided"), self.inbox, hesitate):
            sending = asyncio.create_task(send(ann, self.file(), "undecided"))
            await asked.wait()
        await self.refused(errors.Refused, "stopped before it accepted a.bin", sending)

    @asyncio_test
    async def test_chunks_use_direct_path(self) -> None:
        receiver = await self.receiver("r3")
        await self.client("r3")
        directs: list[Any] = []
        ann = await self.client("ann")
        call = ann._conversations.call
        offered = receiver.offered

        async def record_conversation(*arguments: Any, **more: Any) -> Any:
            directs.append(await call(*arguments, **more))
            return directs[-1]

        async def accept_once_direct(user: str, offer: Offer) -> Any:
            await until(lambda: directs and directs[-1].path == "direct")
            return await offered(user, offer)

        self.patch(ann._conversations, "call", record_conversation)
        self.patch(receiver, "offered", accept_once_direct)
        sent: set[str] = set()
        await send(ann, self.file(), "r3", on_progress=lambda progress: sent.add(progress.path))
        self.assert_received()
        self.assertIn("direct", sent)

    @asyncio_test
    async def test_transfer_resumes_after_breaks(self) -> None:
        """The two sides are restarted ten times in turn. Only the chunks in flight are sent again."""
        content = random.Random(2).randbytes(24 * CHUNK_BYTES)
        path = self.file(content=content)
        line = BreakableProxy(self.node.stream)
        breaks = [0]
        url = f"tcp://127.0.0.1:{await self.service(line.serve)}"

        async def receive() -> None:
            async with await self.client("r4") as client, Receiver(client, self.inbox, lambda _: True):
                await client.wait_closed()

        async def sending() -> None:
            async with await self.client("ann", url) as client:
                await send(client, path, "r4", direct=False, wait=True, on_progress=progressed)

        def progressed(progress: Progress) -> None:
            if progress.done >= (breaks[0] + 1) * 2 * CHUNK_BYTES + CHUNK_BYTES // 2 and breaks[0] < 10:
                side = breaks[0] % 2
                breaks[0] += 1
                sides[side].cancel()
                sides[side] = asyncio.create_task((receive, sending)[side]())

        sides = [asyncio.create_task(receive()), asyncio.create_task(sending())]
        await until(lambda: breaks[0] == 10)
        await sides[1]
        sides[0].cancel()
        self.assert_received(content=content)
        self.assertLess(line.passed - len(content), 10 * (CHUNK_BYTES + WINDOW_BYTES))

    @asyncio_test
    async def test_receive_command_fetches_files(self) -> None:
        await send(await self.client("ann"), self.file("stored.txt", b"kept"), "r5", store="away")
        receiver = await self.command("receive", str(self.inbox), "--from", "ann", "--count", "2", "--user", "r5")
        self.assertEqual((await receiver.event("received"))["user"], "ann")
        await self.refused(errors.Refused, "declined", send(await self.client("eve"), self.file(), "r5"))
        sender = await self.command("send", str(self.file()), "--to", "r5", "--user", "ann")
        await sender.event("sent")
        self.assertEqual([await command.process.wait() for command in (sender, receiver)], [0, 0])
        self.assert_received()
        self.assert_received("stored.txt", b"kept")

    @asyncio_test
    async def test_killed_receiver(self) -> None:
        """The sender fails at once, instead of waiting for the receiver's session to resume."""
        receiver = await self.command("receive", str(self.inbox), "--from", "ann", "--user", "r6")
        await receiver.event("ready")
        receiver.process.kill()
        await receiver.process.wait()
        ask = partial((await self.client("ann")).pull, "file.data", user="r6", timeout_s=10)
        with self.assertRaises(errors.NoReceiver):
            try:
                await ask()
            except errors.ProviderLost:  # the node has only just noticed the disconnect
                await ask()


class DishonestSenderTests(Transfers):
    """Tests senders that make the protocol's calls themselves, with invalid arguments."""

    async def offer(self, name: str, size: int, root: str, user: str) -> Callable[..., Any]:
        """Offer a file to a new receiver. Return a function that sends a piece, or ``file.done`` if given no data."""
        await self.receiver(user)
        eve = await self.client("eve")
        transfer = (await eve.pull("file.offer", Offer(name, size, root), user=user)).value["transfer"]

        def send_piece(
            chunk: int = 0, offset: int = 0, digest: bytes = b"", data: bytes = b"", by: Client = eve
        ) -> Any:
            if not data:
                return by.pull("file.done", transfer, user=user)
            return by.pull("file.data", write_piece(ChunkPart(transfer, chunk, offset, digest, data)), user=user)

        return send_piece

    @asyncio_test
    async def test_path_traversal_is_refused(self) -> None:
        await self.receiver("l1")
        eve = await self.client("eve")
        for name in ("../a", str(self.out / "a"), "a/b", "..\\a", ".profile"):
            offer = {"name": name, "size": 0, "root": compute_root_hash(b""), "to": "l1"}
            await self.refused(errors.BadName, "is refused", eve.pull("file.offer", offer, user="l1"))
            await self.refused(errors.BadName, "is refused", eve.pull("$files.offer", offer))
        self.assertEqual((self.inbox_names(), os.listdir(self.out)), ([], []))

    @asyncio_test
    async def test_wrong_size_is_rejected(self) -> None:
        send_piece = await self.offer("a", 5, compute_root_hash(sha(b"12345")), "l2")
        await self.refused(errors.BadBody, "more than the 5 bytes", send_piece(0, 0, sha(b"123456"), b"123456"))
        await self.refused(errors.BadBody, "more than the 5 bytes", send_piece(1, 0, sha(b"1"), b"1"))
        await self.refused(errors.BadBody, "only 0 of the 5 bytes", send_piece())
        usage = shutil.disk_usage(self.inbox)._replace(free=99)
        self.patch(shutil, "disk_usage", lambda _: usage)
        await self.refused(errors.LimitExceeded, "no room", self.offer("b", 100, compute_root_hash(b""), "l2"))

    @asyncio_test
    async def test_wrong_hashes_are_rejected(self) -> None:
        send_piece = await self.offer("a", 5, compute_root_hash(sha(b"12345")), "l3")
        await self.refused(errors.BadBody, "does not match its hash", send_piece(0, 0, sha(b"12345"), b"54321"))
        other = await self.client("mallory")
        await self.refused(errors.NotFound, "does not know", send_piece(0, 0, sha(b"54321"), b"54321", other))
        await send_piece(0, 0, sha(b"54321"), b"54321")
        await self.refused(errors.Refused, "do not match the root hash", send_piece())
        self.assertEqual(self.inbox_names(), [])

    @asyncio_test
    async def test_symlinks_are_not_followed(self) -> None:
        target = self.file("target", b"untouched")
        ann = await self.client("ann")
        offer = Offer("a.bin", 5, compute_root_hash(sha(b"12345")))
        async with Receiver(await self.client("l4"), self.inbox, lambda _: True) as receiver:
            await receiver.offered("ann", offer)
        [part] = self.inbox_names()
        (self.inbox / part).unlink()
        await self.receiver("l4")
        for name in (part, "a.bin"):
            (self.inbox / name).symlink_to(target)
            await self.refused(errors.Refused, "symbolic link", send(ann, self.file(content=b"12345"), "l4"))
        self.assertEqual(target.read_bytes(), b"untouched")

    @asyncio_test
    async def test_a_disk_that_fills_up(self) -> None:
        """The sender gets an error. Once there is space again, verified chunks are not resent."""
        await self.receiver("l5")
        ann = await self.client("ann")
        write = os.pwrite
        seen = list[Progress]()

        def full(descriptor: int, data: bytes, at: int) -> int:
            if 2 * CHUNK_BYTES <= at < len(CONTENT):
                raise OSError(errno.ENOSPC, "No space left on device")
            return write(descriptor, data, at)

        patch = self.patch(os, "pwrite", full)
        await self.refused(errors.LimitExceeded, "disk is full", send(ann, self.file(), "l5", direct=False))
        patch.restore()
        await send(ann, self.file(), "l5", on_progress=seen.append)
        self.assert_received()
        self.assertEqual(seen[0].done, 2 * CHUNK_BYTES)

    @asyncio_test
    async def test_a_file_that_changes(self) -> None:
        """The sender gives up, and names the likely cause."""
        path = self.file()
        await self.receiver("l6", lambda _: bool(self.file(content=bytes(len(CONTENT)))))
        await self.refused(errors.BadBody, "the file may have changed", send(await self.client("ann"), path, "l6"))

    @asyncio_test
    async def test_transfers_max(self) -> None:
        """Running transfers share the window, and one more is rejected."""
        self.patch(receiving, "TRANSFERS_MAX", 2)
        self.patch(receiving, "IDLE_S", 1e6)
        receiver = await self.receiver("l7")
        windows = [(await receiver.offered("ann", Offer(name, 1, compute_root_hash(b"")))).window for name in "ab"]
        self.assertEqual(windows, [WINDOW_BYTES, WINDOW_BYTES // 2])
        third = receiver.offered("ann", Offer("c", 1, compute_root_hash(b"")))
        await self.refused(errors.LimitExceeded, "2 files at once", third)

    @asyncio_test
    async def test_unanswered_offers(self) -> None:
        """One sender's pending offers do not block other senders, and stop counting once they are declined."""
        verdict = asyncio.get_running_loop().create_future()
        receiver = Receiver(await self.client("l8"), self.inbox, lambda incoming: incoming.user == "ann" or verdict)
        await self.stack.enter_async_context(receiver)
        offers = [Offer(f"f{number}", 1, compute_root_hash(b"")) for number in range(receiving.TRANSFERS_MAX)]
        waiting = [asyncio.create_task(receiver.offered("eve", offer)) for offer in offers]
        await self.refused(errors.LimitExceeded, "8 files from one sender", waiting[-1])
        await receiver.offered("ann", offers[0])
        verdict.set_result(False)
        ends = await asyncio.gather(*waiting, return_exceptions=True)
        self.assertEqual([type(error) for error in ends], [errors.Refused] * 8 + [errors.LimitExceeded] * 8)
        await self.refused(errors.Refused, "declined", receiver.offered("eve", offers[-1]))


class StoredFileTests(Transfers):
    @asyncio_test
    async def test_file_is_stored_if_its_offer_times_out(self) -> None:
        ann = await self.client("ann")
        call = ann.call

        def call_with_short_offer(name: str, *arguments: Any, **options: Any) -> Any:
            return call(name, *arguments, **(options | {"timeout_s": 0.2} if name == "file.offer" else options))

        self.patch(ann, "call", call_with_short_offer)
        async with Receiver(await self.client("silent"), self.inbox, lambda incoming: asyncio.Event().wait()):
            self.assertIsNotNone(await send(ann, self.file(), "silent", store="away", direct=False))

    @asyncio_test
    async def test_stored_and_fetched(self) -> None:
        """Only the recipient is notified and can read the file. Fetching deletes it."""
        ann = await self.client("ann")
        eve = await self.client("eve")
        notified = list[Any]()
        (await self.client("s1")).on_push("$files.stored", lambda event: notified.append(event.value["id"]))
        stored = await send(ann, self.file(), "s1", store="away", keep_s=3600)
        assert stored is not None
        self.assertEqual(await send(ann, self.file(), "s1", store="always"), stored)
        await until(lambda: notified == [stored.id])
        self.assertEqual((await eve.pull("$files.waiting")).value, [])
        read = {"id": stored.id, "offset": 0, "size": 1}
        for name, body in (("read", read), ("remove", stored.id), ("cancel", stored.id)):
            await self.refused(errors.NotFound, "no stored file", eve.pull(f"$files.{name}", body))
        receiver = await self.receiver("s1")
        self.assertEqual(await receiver.waiting(), [stored])
        await receiver.fetch(stored)
        self.assert_received()
        self.assertEqual(await receiver.waiting(), [])
        self.assertEqual(list((self.node.folder / "data/files").glob(f"{stored.id}*")), [])

    @asyncio_test
    async def test_storing_and_sending_need_permissions(self) -> None:
        joe = await self.client("", token=token("joe", permissions={"push": ["s2"]}))
        await self.refused(errors.Denied, "`push` for user s3", send(joe, self.file(), "s3", store="always"))
        await self.refused(errors.Denied, "`call`", send(joe, self.file(), "s2"))
        self.assertIsNotNone(await send(joe, self.file(content=b""), "s2", store="always"))


class QuotaTests(SynchronousTestCase):
    """Tests the file store alone, with a clock that the test sets."""

    def setUp(self) -> None:
        self.folder = temporary(self)
        self.now = 1000.0

    def load_repository(self, **settings: Any) -> FileRepository:
        """Return a repository that has just loaded the directory, as after a restart."""
        repository = FileRepository(FileStore(**settings), self.folder, maybeDeferred, lambda: self.now, lambda _: None)
        repository.load()
        return repository

    def begin_upload(
        self, repository: FileRepository, user: str, name: str, size: int, keep_s: float = 0, root: str = ""
    ) -> Any:
        return repository.start_upload(
            Identity(user, "default", Permissions(EVERYTHING), "test"), "bob", name, size, root, keep_s
        )

    def test_each_quota_is_enforced(self) -> None:
        repository = self.load_repository(
            user_bytes_max=100, bytes_max=150, user_files_max=2, files_max=3, uploads_max=1
        )
        steps = [
            ("ann", 101, "user_bytes_max"),
            ("ann", 100, ""),
            ("joe", 51, "files.bytes_max"),
            ("ann", 0, ""),
            ("ann", 0, "user_files_max"),
            ("joe", 50, ""),
            ("sue", 0, "files.files_max"),
        ]
        for user, size, setting in steps:
            if setting:
                failure = self.failureResultOf(self.begin_upload(repository, user, "a", size), errors.LimitExceeded)
                self.assertIn(setting, str(failure.value))
            else:
                self.successResultOf(self.begin_upload(repository, user, "a", size))
        first, second, _ = repository.files.values()
        self.successResultOf(repository.write(first, PartialFile.chunk_bitmap))
        self.assertIn(
            "uploads_max", str(self.failureResultOf(repository.write(second, PartialFile.chunk_bitmap)).value)
        )
        self.now += IDLE_S
        self.successResultOf(repository.sweep())
        self.successResultOf(repository.write(second, PartialFile.chunk_bitmap))

    def test_only_arriving_files_hold_places(self) -> None:
        """A write to a deleted or finished file does not count towards ``uploads_max``."""
        repository = self.load_repository(uploads_max=1)
        deleted, whole, other = (self.successResultOf(self.begin_upload(repository, "ann", name, 0)) for name in "abc")
        self.successResultOf(repository.remove(deleted))
        self.successResultOf(repository.finish_upload(whole))
        self.failureResultOf(repository.write(deleted, PartialFile.chunk_bitmap), errors.NotFound)
        self.failureResultOf(repository.write(whole, PartialFile.chunk_bitmap), errors.Conflict)
        self.successResultOf(repository.finish_upload(other))

    def test_no_descriptor_at_the_end(self) -> None:
        """If finishing fails for lack of descriptors, it can be retried. A file with a wrong root hash is deleted."""
        repository = self.load_repository()
        upload = self.successResultOf(self.begin_upload(repository, "ann", "a", 5))
        self.successResultOf(repository.write(upload, lambda part: part.append(b"12345")))

        def fail(*_: object) -> None:
            raise OSError(errno.EMFILE, "Too many open files")

        patch = self.patch(os, "open", fail)
        refused = Deferred.fromCoroutine(repository.finish_upload(upload))
        patch.restore()
        self.failureResultOf(refused, errors.Refused)
        self.successResultOf(repository.finish_upload(upload))
        corrupt = self.successResultOf(self.begin_upload(repository, "ann", "b", 0, root="0" * 64))
        self.failureResultOf(repository.finish_upload(corrupt), errors.Refused)
        self.assertEqual(list(repository.files.values()), [upload])

    def test_room_for_the_rest_of_the_node(self) -> None:
        """A file that would leave less than ``free_bytes_min`` is rejected."""
        repository = self.load_repository(free_bytes_min=2**52)
        self.assertIn("no room", str(self.failureResultOf(self.begin_upload(repository, "ann", "a", 1)).value))
        self.assertEqual((repository.files, os.listdir(self.folder)), ({}, []))

    def test_stored_files_expire(self) -> None:
        repository = self.load_repository(keep_s_max=500, unfinished_s=200)
        for name, keep_s in (("short", 100), ("long", 9999)):
            self.successResultOf(
                repository.finish_upload(self.successResultOf(self.begin_upload(repository, "ann", name, 0, keep_s)))
            )
        self.successResultOf(self.begin_upload(repository, "ann", "unfinished", 1))
        for now, left in ((1099, {"short", "long", "unfinished"}), (1100, {"long", "unfinished"}), (1200, {"long"})):
            self.now, repository = now, self.load_repository()
            self.successResultOf(repository.sweep())
            self.assertEqual({file.record.name for file in repository.files.values()}, left)
        self.now = 1500
        self.successResultOf(repository.sweep())
        self.assertEqual(os.listdir(self.folder), [])

    def test_an_upload_outlives_the_node(self) -> None:
        """After a restart, the upload continues at the confirmed offset."""
        repository = self.load_repository()
        at = CHUNK_BYTES + 7
        upload: StoredFile = self.successResultOf(self.begin_upload(repository, "ann", "a", len(CONTENT)))
        self.successResultOf(repository.write(upload, lambda part: part.append(CONTENT[:at])))
        self.assertEqual(self.successResultOf(repository.sync_upload(upload)), at)
        repository = self.load_repository()
        [upload] = repository.files.values()
        self.assertEqual(self.successResultOf(repository.write(upload, lambda part: part.offset)), at)
        self.successResultOf(repository.write(upload, lambda part: part.append(CONTENT[at:])))
        self.successResultOf(repository.finish_upload(upload))
        hashes = b"".join(sha(CONTENT[n : n + CHUNK_BYTES]) for n in range(0, len(CONTENT), CHUNK_BYTES))
        self.assertEqual(upload.record.root, sha(hashes).hex())


class PartialFileTests(SynchronousTestCase):
    def test_a_torn_chunk(self) -> None:
        """A corrupt byte on disk invalidates only its own chunk."""
        path = temporary(self) / "part"
        part = PartialFile(path, len(CONTENT))
        part.append(CONTENT)
        part.close()
        with path.open("r+b") as file:
            file.seek(CHUNK_BYTES + 5)
            file.write(bytes([CONTENT[CHUNK_BYTES + 5] ^ 1]))
        part = PartialFile(path, len(CONTENT))
        self.addCleanup(part.close)
        self.assertEqual((part.chunk_bitmap(), part.verified_bytes), (bytes([0b1101]), len(CONTENT) - CHUNK_BYTES))

    def test_unsafe_file_names_are_refused(self) -> None:
        hidden = ("a\nb", "a\0", "a\u202egpj.exe")
        for name in ("", ".", "..", "C:a", "-rf", "a ", "a.", "NUL", "com1.txt", "ü" * 101, *hidden):
            self.assertRaises(errors.BadName, check_file_name, name)
        for name in ("a..b", "console.txt", "報告 (1).pdf", "a" * 200):
            check_file_name(name)

    def test_progress_bar_fits_terminal(self) -> None:
        line = format_progress(Progress("a.bin", 500_000_000, 2_000_000_000, "direct"), 20e6, 100)
        self.assertEqual(line, "a.bin  [###---------]  25% of 2.0 GB  20.0 MB/s  1:15 left  directly")
        line = format_progress(Progress("n" * 200, 0, 1, "waiting", "\x1b[2J"), 0, 80)
        self.assertEqual(len(line) < 80, True)
        self.assertNotIn("\x1b", line)
        self.assertIn("waiting", line)
