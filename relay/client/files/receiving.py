"""Receives files into a directory, from other clients and from the node's file store.

A file is first written to ``NAME.ID.part``, where the ID is derived from the file's sender and content. It is renamed
once it has been verified and synced to disk. Existing files are never overwritten, and symbolic links are never
followed.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import inspect
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Self

import attrs

from relay import errors
from relay.client.api import Client
from relay.client.events import Event
from relay.client.files.sending import LONG_S, piece_bytes
from relay.client.files.transfer import ChunkSender, FileTransfer, Progress, read_answer
from relay.nat.files.partial_file import (
    PartialFile,
    check_free_space,
    compute_root_hash,
    hash_chunks,
    open_regular_file,
    translate_disk_errors,
)
from relay.util import platforms
from relay.util.atomic_write import sync_directory
from relay.wire import files
from relay.wire.files import HASH_BYTES, PEER, STORE, WINDOW_BYTES, ChunkPart, Offer, OfferAccepted, StoredFileInfo
from relay.wire.signaling import service_key

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct

TRANSFERS_MAX: Final = 16
"""The maximum number of files that are being received or awaiting acceptance."""
SENDER_TRANSFERS_MAX: Final = 8
"""The maximum number of files from a single user that are being received or awaiting acceptance."""
IDLE_S: Final = 30.0
"""A transfer that has been idle this long may be evicted by a new one."""
DIRECT_WINDOW_BYTES: Final = 4_194_304


class Incoming(NamedTuple):
    """A file that another client has offered.

    ``resumed`` is true if part of the file is already on disk, which means that an earlier offer was accepted.
    """

    user: str
    name: str
    size: int
    resumed: bool


class Received(NamedTuple):
    """A completely received file."""

    user: str
    path: Path
    size: int


@attrs.define(eq=False)
class _Transfer:
    user: str
    offer: Offer
    part: PartialFile
    used_at: float
    finishing: asyncio.Task[None] | None = None


class Receiver:
    """Receives files while its ``async with`` block is active.

    Args:
        folder: The directory to save files in.
        accept: Returns whether to accept an offered file. It may be a coroutine function.
        on_received: Called for each completed file.
        on_progress: Called as data arrives.
        direct: Whether to accept direct paths. Without them, senders reach only the newest client of this user.
        window_bytes: The limit on bytes in flight through the node, shared by all senders.
    """

    def __init__(
        self,
        client: Client,
        folder: Path,
        accept: Callable[[Incoming], bool | Awaitable[bool]],
        on_received: Callable[[Received], object] = lambda received: None,
        on_progress: Callable[[Progress], object] = lambda progress: None,
        direct: bool = True,
        window_bytes: int = WINDOW_BYTES,
    ) -> None:
        self._client = client
        self._directory = folder
        self._accept = accept
        self._on_received = on_received
        self._on_progress = on_progress
        self._accepts_direct = direct
        self._window_bytes = window_bytes
        self._transfers: dict[str, _Transfer] = {}
        self._opening: dict[str, asyncio.Task[_Transfer | None]] = {}
        self._offered_by: dict[str, str] = {}
        """The sender of each transfer in ``_opening``."""
        self._cleanups: list[Callable[[], object]] = []
        self._welcome_without_store: object = None
        """The ``welcome`` of the last connection whose node had no file store."""

    async def __aenter__(self) -> Self:
        on_call = self._client.on_call
        self._cleanups = [
            on_call(f"{PEER}.offer", lambda call: self.offered(call.sender_user, read_answer(call, Offer))),
            on_call(f"{PEER}.data", lambda call: self.take(call.sender_user, files.read_piece(call.body), "node")),
            on_call(f"{PEER}.done", lambda call: self.finish(call.sender_user, str(call.value))),
            on_call(f"{PEER}.cancel", lambda call: self._cancel(call.sender_user, str(call.value))),
        ]
        if self._accepts_direct:
            key = service_key({PEER: True})
            stop = self._client._conversations.provide(key, self._handle_conversation, lambda user: True)
            self._cleanups.append(stop)
        return self

    async def __aexit__(self, *_: object) -> None:
        for stop in self._cleanups:
            stop()
        self._cleanups = []
        for task in self._opening.values():
            task.cancel()

        finishing = [transfer.finishing for transfer in self._transfers.values() if transfer.finishing is not None]
        await asyncio.gather(*finishing, return_exceptions=True)
        for transfer in self._transfers.values():
            transfer.part.close()

    async def waiting(self) -> list[StoredFileInfo]:
        """Return the files that the node has stored for this user, or an empty list if it has no file store."""
        welcome = self._client.welcome
        if welcome is self._welcome_without_store and self._client.state == "ready":
            return []  # The node would log another rejection, and it gets a store only by restarting.
        try:
            return read_answer(await self._client.call(f"{STORE}.waiting"), list[StoredFileInfo])
        except errors.Unsupported:
            self._welcome_without_store = welcome
            return []

    async def fetch(self, stored: StoredFileInfo) -> None:
        """Download a stored file if ``accept`` allows it, then delete it from the node. Raises ``RelayError``."""
        client = self._client
        source = _StoredSource(client, stored)
        await source.load()
        destination = _LocalDestination(self, stored.sender, piece_bytes(client))
        await FileTransfer(source, destination, lambda progress: None, lambda: client.state == "closed").run()
        with suppress(errors.NotFound):  # Another client of this user deleted it first.
            await client.call(f"{STORE}.remove", stored.id)

    async def offered(self, user: str, offer: Offer) -> OfferAccepted:
        """Handle ``file.offer`` by starting or resuming a transfer. Raises ``RelayError``."""
        files.check_file_name(offer.name)
        transfer_id = hashlib.sha256(f"{user}\0{offer.name}\0{offer.size}\0{offer.root}".encode()).hexdigest()[:16]
        transfer = self._transfers.get(transfer_id)
        if transfer is not None and transfer.finishing is not None:
            await asyncio.shield(transfer.finishing)
            transfer = None

        if transfer is None:
            if transfer_id not in self._opening:
                self._free_transfer_slot(user)
                self._offered_by[transfer_id] = user
                task = self._opening[transfer_id] = asyncio.create_task(self._open(transfer_id, user, offer))
                task.add_done_callback(lambda _: self._finish_opening(transfer_id))
            opening = self._opening[transfer_id]
            # The task outlives a cancelled wait, so a sender that disconnects and offers again gets the same response.
            await asyncio.wait([opening])
            if opening.cancelled():
                raise errors.Refused(f"the receiver stopped before it accepted {offer.name}")
            transfer = opening.result()

        session = self._client.welcome.session
        if transfer is None:
            return OfferAccepted(transfer_id, b"", self._window_bytes, whole=True, session=session)
        transfer.used_at = time.monotonic()
        return OfferAccepted(
            transfer_id, transfer.part.chunk_bitmap(), self._window_per_transfer(), whole=False, session=session
        )

    def take(self, user: str, piece: ChunkPart, path: str) -> int:
        """Handle ``file.data`` by writing the piece. Raises ``RelayError``.

        Return the sender's new window, which is the number of bytes that it may have in flight.
        """
        transfer = self._get_transfer(user, piece.transfer)
        if path != "direct":
            self._client._driver.expect_traffic()
        if transfer.finishing is None:
            transfer.part.write(piece)
            self._on_progress(Progress(transfer.offer.name, transfer.part.verified_bytes, transfer.offer.size, path))
        return DIRECT_WINDOW_BYTES if path == "direct" else self._window_per_transfer()

    async def finish(self, user: str, mark: str) -> None:
        """Handle ``file.done`` by verifying and renaming the file. Raises ``RelayError``."""
        transfer = self._get_transfer(user, mark)
        if transfer.finishing is None:
            transfer.finishing = asyncio.create_task(self._finish(mark, transfer))
        await asyncio.shield(transfer.finishing)

    def _cancel(self, user: str, transfer_id: str) -> None:
        if self._get_transfer(user, transfer_id).finishing is None:
            self._transfers.pop(transfer_id).part.discard()

    def _handle_conversation(self, direct: Direct) -> None:
        def receive_part(call: Event) -> int:
            return self.take(direct.user, files.read_piece(call.body), direct.path)

        direct.register(f"{PEER}.data", receive_part)

    def _get_transfer(self, user: str, transfer_id: str) -> _Transfer:
        transfer = self._transfers.get(transfer_id)
        if transfer is None or transfer.user != user:
            raise errors.NotFound("the receiver does not know this transfer; offer the file again", temporary=True)
        transfer.used_at = time.monotonic()
        return transfer

    def _window_per_transfer(self) -> int:
        idle_cutoff = time.monotonic() - IDLE_S
        active_count = sum(transfer.used_at > idle_cutoff for transfer in self._transfers.values())
        return self._window_bytes // max(1, active_count)

    def _finish_opening(self, transfer_id: str) -> None:
        del self._offered_by[transfer_id]
        task = self._opening.pop(transfer_id)
        if not task.cancelled():
            task.exception()  # Mark it as retrieved: it is meant for the sender, which may have left.

    def _free_transfer_slot(self, user: str) -> None:
        idle_cutoff = time.monotonic() - IDLE_S
        for transfer_id, transfer in list(self._transfers.items()):
            if transfer.used_at < idle_cutoff and not transfer.finishing:
                del self._transfers[transfer_id]
                transfer.part.close()

        senders = self._offered_by | {transfer_id: transfer.user for transfer_id, transfer in self._transfers.items()}
        if len(senders) >= TRANSFERS_MAX:
            raise errors.LimitExceeded(f"the receiver accepts at most {TRANSFERS_MAX} files at once", temporary=True)
        if list(senders.values()).count(user) >= SENDER_TRANSFERS_MAX:
            text = f"the receiver accepts at most {SENDER_TRANSFERS_MAX} files from one sender at once"
            raise errors.LimitExceeded(text, temporary=True)

    async def _open(self, transfer_id: str, user: str, offer: Offer) -> _Transfer | None:
        """Accept an offer and open the partial file. Return None if the complete file already exists."""
        final = self._directory / offer.name
        path = self._directory / f"{offer.name}.{transfer_id}.part"
        is_resumed = await asyncio.to_thread(os.path.lexists, path)
        verdict = self._accept(Incoming(user, offer.name, offer.size, is_resumed))
        if inspect.isawaitable(verdict):
            verdict = await verdict
        if not verdict:
            raise errors.Refused(f"the receiver has declined {offer.name}")

        part = await asyncio.to_thread(_open_partial_file, path, final, offer)
        if part is None:
            self._on_received(Received(user, final, offer.size))
            return None
        transfer = self._transfers[transfer_id] = _Transfer(user, offer, part, time.monotonic())
        return transfer

    async def _finish(self, transfer_id: str, transfer: _Transfer) -> None:
        part = transfer.part
        final = self._directory / transfer.offer.name

        def finish() -> None:
            part.verify_and_sync(transfer.offer.root)
            part.remove_hash_table()
            part.close()  # Windows cannot rename an open file.
            _rename_without_overwrite(part.path, final)

        try:
            await asyncio.to_thread(finish)
        finally:
            part.close()
            del self._transfers[transfer_id]
        self._on_received(Received(transfer.user, final, part.size))


def _open_partial_file(path: Path, final: Path, offer: Offer) -> PartialFile | None:
    """Open the partial file, or return None if ``final`` already has the offered content. Raises ``RelayError``."""
    with translate_disk_errors():
        if os.path.lexists(final):
            if not _matches_offer(final, offer):
                raise errors.Conflict(f"the receiver has another {offer.name}; send it under another name")
            path.unlink(missing_ok=True)
            return None
        if offer.size and os.path.lexists(path) and _matches_offer(path, offer):
            _rename_without_overwrite(path, final)  # The previous transfer was interrupted just before the rename.
            return None
        allocated_bytes = platforms.allocated_bytes(path.lstat()) if os.path.lexists(path) else 0
    check_free_space(path.parent, offer.size - allocated_bytes)
    return PartialFile(path, offer.size)


def _matches_offer(path: Path, offer: Offer) -> bool:
    descriptor = open_regular_file(path, os.O_RDONLY)
    try:
        return (
            os.fstat(descriptor).st_size == offer.size
            and compute_root_hash(hash_chunks(descriptor, offer.size)) == offer.root
        )
    finally:
        os.close(descriptor)


def _rename_without_overwrite(path: Path, final: Path) -> None:
    """Rename ``path`` to ``final`` without overwriting. Raises ``RelayError``."""
    with translate_disk_errors():
        try:
            os.link(path, final)
        except OSError as error:
            if os.path.lexists(final):
                raise errors.Conflict(f"another {final.name} has appeared at the receiver meanwhile") from None
            # On Windows, a rename never overwrites, so it is safe after any error.
            if platforms.IS_POSIX and error.errno not in (errno.EPERM, errno.ENOTSUP):
                raise
            path.rename(final)  # The file system has no hard links (FAT, for example).
        path.unlink(missing_ok=True)
        sync_directory(final.parent)


class _StoredSource:
    """A ``Source`` that reads from the node's file store."""

    def __init__(self, client: Client, stored: StoredFileInfo) -> None:
        self.offer = Offer(stored.name, stored.size, stored.root)
        self.hashes = b""
        self._client = client
        self._id = stored.id

    async def load(self) -> None:
        for first in range(0, files.chunks_of(self.offer.size), files.HASHES_MAX):
            self.hashes += (await self._client.call(f"{STORE}.hashes", {"id": self._id, "first": first})).body
        if (
            len(self.hashes) != files.chunks_of(self.offer.size) * HASH_BYTES
            or compute_root_hash(self.hashes) != self.offer.root
        ):
            raise errors.Refused(f"the node's copy of {self.offer.name} is damaged")

    async def read(self, offset: int, size: int) -> bytes:
        request = {"id": self._id, "offset": offset, "size": size}
        return (await self._client.call(f"{STORE}.read", request, timeout_s=LONG_S)).body


class _LocalDestination:
    """A ``Destination`` that writes to a ``Receiver`` in this process."""

    def __init__(self, receiver: Receiver, user: str, size: int) -> None:
        self._receiver = receiver
        self._user = user
        self._piece_bytes = size

    async def offer(self, offer: Offer) -> OfferAccepted:
        return await self._receiver.offered(self._user, offer)

    def way(self) -> ChunkSender:
        return ChunkSender("store", self._piece_bytes, self._write_part)

    async def done(self, transfer: str) -> None:
        await self._receiver.finish(self._user, transfer)

    async def _write_part(self, piece: ChunkPart) -> int:
        return self._receiver.take(self._user, piece, "store")
