"""The ``$files.…`` procedures, with which clients use the node's file store.

See ``docs/reference/service-protocols.md``.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay import app, errors
from relay.core.external_authorization import consult_authorizer
from relay.nat.files.partial_file import PartialFile
from relay.nat.files.store import FileRepository
from relay.wire import files
from relay.wire.files import (
    HASH_BYTES,
    HASHES_MAX,
    PIECE_BYTES,
    WINDOW_BYTES,
    Offer,
    OfferAccepted,
    Size,
    StoredFileInfo,
)


@app.route(files.STORE)
class FileProcedures:
    """Uploads, lists and downloads stored files. The ``transfer`` and ``id`` parameters are both a file's ID."""

    def __init__(self, repository: FileRepository) -> None:
        self._store = repository

    @app.pull
    async def offer(self, ctx: app.Context, offer: Offer) -> OfferAccepted:
        """Start or resume uploading a file for a user."""
        await consult_authorizer(ctx.session, "push", "user", offer.to)
        stored = await self._store.start_upload(
            ctx.session.identity, offer.to, offer.name, offer.size, offer.root, offer.keep_s
        )
        if stored.record.whole:
            return OfferAccepted(stored.record.id, b"", WINDOW_BYTES, whole=True)
        return OfferAccepted(stored.record.id, await self._store.write(stored, PartialFile.chunk_bitmap), WINDOW_BYTES)

    @app.pull
    async def data(self, ctx: app.Context, body: bytes) -> int:
        """Write one piece of an upload."""
        piece = files.read_piece(body)
        stored = self._store.find(ctx.session.identity, piece.transfer, sending=True)
        if not stored.record.root:
            raise errors.Conflict("this file is being uploaded over HTTP")
        await self._store.write(stored, lambda part: part.write(piece))
        return WINDOW_BYTES

    @app.pull
    async def done(self, ctx: app.Context, transfer: str) -> StoredFileInfo:
        """Complete an upload. The reply is sent once the file is on disk."""
        stored = self._store.find(ctx.session.identity, transfer, sending=True)
        await self._store.finish_upload(stored)
        return stored.record.info()

    @app.pull
    async def cancel(self, ctx: app.Context, transfer: str) -> None:
        """Delete one of the caller's own uploads, complete or not."""
        await self._store.remove(self._store.find(ctx.session.identity, transfer, sending=True))

    @app.pull
    def waiting(self, ctx: app.Context) -> list[StoredFileInfo]:
        """List the files addressed to the calling user."""
        return self._store.list_for_recipient(ctx.session.identity)

    @app.pull
    async def hashes(self, ctx: app.Context, id: str, first: Size) -> bytes:
        """Return a file's chunk hashes, starting with chunk ``first``."""
        stored = self._store.find(ctx.session.identity, id)
        return await self._store.read(stored, stored.record.size + first * HASH_BYTES, HASHES_MAX * HASH_BYTES)

    @app.pull
    async def read(
        self, ctx: app.Context, id: str, offset: Size, size: Annotated[int, Meta(gt=0, le=PIECE_BYTES)]
    ) -> bytes:
        """Read part of a file."""
        stored = self._store.find(ctx.session.identity, id)
        return await self._store.read(stored, offset, max(0, min(size, stored.record.size - offset)))

    @app.pull
    async def remove(self, ctx: app.Context, id: str) -> None:
        """Delete a file that the recipient has downloaded or does not want."""
        await self._store.remove(self._store.find(ctx.session.identity, id))
