"""Sends a file to another client or to the node's file store.

A transfer to a client uses a direct (peer-to-peer) path if one can be opened.
"""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from relay import errors
from relay.client.api import Client
from relay.client.direct.services import cancel_all, reach_service, wait_for_provider
from relay.client.events import Event
from relay.client.files._path_speed import PathSpeed, is_node_faster
from relay.client.files.transfer import PATIENCE_S, ChunkSender, FileTransfer, Progress, read_answer
from relay.errors import RelayError
from relay.nat.files.partial_file import compute_root_hash, hash_chunks
from relay.util import platforms
from relay.wire.files import (
    PEER,
    PIECE_BYTES,
    STORE,
    ChunkPart,
    Offer,
    OfferAccepted,
    StoredFileInfo,
    check_file_name,
    write_piece,
)

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct

LONG_S: Final = 600.0
"""The timeout for slow steps: waiting for a person to accept a file, and verifying and syncing a large file.

It also applies to pieces, which wait for each other. ``FileTransfer`` notices if none is acknowledged.
"""
DIRECT_PIECE_BYTES: Final = 32_768
"""The size of a piece on a direct path. It fits in a browser's data channel message after base64 encoding."""
ENVELOPE_BYTES: Final = 1024


async def send(
    client: Client,
    path: Path,
    to: str,
    *,
    name: str = "",
    device: str = "",
    store: Literal["never", "away", "always"] = "never",
    keep_s: float = 0.0,
    direct: bool = True,
    wait: bool = False,
    patience_s: float = PATIENCE_S,
    on_progress: Callable[[Progress], object] = lambda progress: None,
) -> StoredFileInfo | None:
    """Send a file to a user, and return once it is on the recipient's disk or in the node's file store.

    Args:
        to: The recipient's user name.
        name: The file name that the recipient sees. The default is the name of ``path``.
        device: Send only to this device of the user.
        store: When to upload the file to the node's file store instead: ``never``, ``always``, or ``away`` (only if
            none of the recipient's clients is available to receive it).
        keep_s: How long the node keeps a stored file; 0 for the node's default.
        direct: Whether to use a direct path if one can be opened.
        wait: Whether to wait for a recipient that is not online yet.
        patience_s: How long to keep retrying without progress.
        on_progress: Called as data is acknowledged.

    Returns:
        A description of the stored file, or None if a client received it.

    Raises:
        OSError: If the file cannot be opened.
        RelayError: If the transfer fails or is declined.
    """
    check_file_name(name or path.name)
    on_progress = partial(_expect_traffic_and_report, client, on_progress)
    descriptor = os.open(path, os.O_RDONLY | platforms.O_NONBLOCK | platforms.O_BINARY)
    try:
        source = await asyncio.to_thread(FileSource, descriptor, name or path.name)

        def is_closed() -> bool:
            return client.state == "closed"

        silence_s = client.options.request_timeout_s
        if store != "always":
            peer = _PeerDestination(client, to, device, direct)
            upload = FileTransfer(source, peer, on_progress, is_closed, patience_s, wait, silence_s)
            try:
                await upload.run()
            except (errors.NoReceiver, errors.NoProvider) as error:
                if store == "never":
                    raise type(error)(_describe_missing_receiver(to, error)) from None
            except errors.DeadlineExceeded, errors.ProviderLost:  # The recipient's connection has died in silence.
                if store == "never":
                    raise
            else:
                return None
            finally:
                peer.close()

        source.offer = msgspec.structs.replace(source.offer, to=to, keep_s=keep_s)
        uploader = _StoreDestination(client)
        upload = FileTransfer(source, uploader, on_progress, is_closed, patience_s, wait=True, silence_s=silence_s)
        await upload.run()
        return uploader.stored or read_answer(await client.call(f"{STORE}.done", upload.transfer), StoredFileInfo)
    finally:
        os.close(descriptor)


def _describe_missing_receiver(user: str, error: RelayError) -> str:
    remedy = "run `relay receive` there, or let the node store it"
    if isinstance(error, errors.NoReceiver):
        return f"no client of {user} is receiving files; {remedy}"
    # The user is online, and may have a receiver that this sender cannot invite.
    return (
        f"no client of {user} is receiving files from you; {remedy}. If a receiver is running but is not the newest "
        f"client of {user}, both sides need the permission `direct` for each other, and must not use --through-node"
    )


def _expect_traffic_and_report(client: Client, on_progress: Callable[[Progress], object], progress: Progress) -> None:
    if progress.path != "direct":
        client._driver.expect_traffic()
    on_progress(progress)


class FileSource:
    """A ``Source`` for an open file.

    The constructor hashes the whole file, and raises ``ConfigError`` if it is not a regular file.
    """

    def __init__(self, descriptor: int, name: str) -> None:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise errors.ConfigError(f"{name} is not a regular file; pack a directory with tar or zip first")
        self._descriptor = descriptor
        self.hashes = hash_chunks(descriptor, status.st_size)
        self.offer = Offer(name, status.st_size, compute_root_hash(self.hashes))

    async def read(self, offset: int, size: int) -> bytes:
        return platforms.read_at(self._descriptor, size, offset)


def _chunk_sender(path: str, piece_bytes: int, call: Callable[..., Awaitable[Event]]) -> ChunkSender:
    async def send_piece(piece: ChunkPart) -> int:
        return read_answer(await call(write_piece(piece), timeout_s=LONG_S), int)

    return ChunkSender(path, piece_bytes, send_piece)


def _measured(sender: ChunkSender, speed: PathSpeed) -> ChunkSender:
    async def send_piece(piece: ChunkPart) -> int:
        with speed.measuring(len(piece.data)):
            return await sender.send(piece)

    return sender._replace(send=send_piece)


def piece_bytes(client: Client) -> int:
    """Return the largest piece size that fits in the node's frame limit, even after base64 encoding."""
    limit = client.welcome.limits.frame_bytes_max or 4 * PIECE_BYTES
    decoded_bytes = limit * 3 // 4  # Base64 encodes three bytes as four.
    envelope_bytes = min(ENVELOPE_BYTES, limit // 2)
    return max(1, min(PIECE_BYTES, decoded_bytes - envelope_bytes))


class _StoreDestination:
    """A ``Destination`` that uploads to the node's file store."""

    def __init__(self, client: Client) -> None:
        self.stored: StoredFileInfo | None = None
        self._client = client

    async def offer(self, offer: Offer) -> OfferAccepted:
        return read_answer(await self._client.call(f"{STORE}.offer", offer, timeout_s=LONG_S), OfferAccepted)

    def way(self) -> ChunkSender:
        return _chunk_sender("store", piece_bytes(self._client), partial(self._client.call, f"{STORE}.data"))

    async def done(self, transfer: str) -> None:
        self.stored = read_answer(await self._client.call(f"{STORE}.done", transfer, timeout_s=LONG_S), StoredFileInfo)


class _PeerDestination:
    """A ``Destination`` that sends to another client. All data goes to the session that accepted the latest offer."""

    def __init__(self, client: Client, user: str, device: str, direct: bool) -> None:
        self._client = client
        self._user = user
        self._device = device
        self._wants_direct = direct
        self._session = ""
        self._direct: Direct | None = None
        self._invite_task: asyncio.Task[None] | None = None
        self._node_speed = PathSpeed(time.monotonic)
        self._direct_speed = PathSpeed(time.monotonic)

    async def offer(self, offer: Offer) -> OfferAccepted:
        self.close()
        send_offer = partial(self._client.call, f"{PEER}.offer", offer, timeout_s=LONG_S)
        try:
            answer = await self._offer_to_newest_session(offer)
        except errors.NoProvider:
            # The offer went only to the user's newest session. An invitation reaches all of them, and one that receives
            # files will accept it.
            response = await self._offer_by_invitation(send_offer) if self._wants_direct else None
            if response is None:
                raise
            answer = response

        accepted = read_answer(answer, OfferAccepted)
        self._session = accepted.session
        if self._wants_direct and self._direct is None:
            self._invite_task = asyncio.create_task(self._open_conversation(self._session))
        return accepted

    def way(self) -> ChunkSender:
        direct = self._direct
        if direct is not None and direct.path == "direct" and not is_node_faster(self._node_speed, self._direct_speed):
            size = min(DIRECT_PIECE_BYTES, piece_bytes(self._client))
            return _measured(_chunk_sender("direct", size, partial(direct.call, f"{PEER}.data")), self._direct_speed)
        call = partial(self._client.call, f"{PEER}.data", session=self._session)
        return _measured(_chunk_sender("node", piece_bytes(self._client), call), self._node_speed)

    async def done(self, transfer: str) -> None:
        await self._client.call(f"{PEER}.done", transfer, session=self._session, timeout_s=LONG_S)

    def close(self) -> None:
        if self._invite_task is not None:
            self._invite_task.cancel()
        if self._direct is not None:
            self._direct.abort()
        self._invite_task = self._direct = None

    async def _offer_to_newest_session(self, offer: Offer) -> Event:
        """Send the offer. Raise ``NoProvider`` if that session receives no files, or is silent while another does."""
        call = partial(self._client.call, user=self._user, timeout_s=LONG_S)
        if self._device:
            call = partial(call, device=self._device)
        if not self._wants_direct:
            return await call(f"{PEER}.offer", offer)

        # A person may take minutes to accept the offer. Every live client refuses at once to cancel no transfer. A name
        # that receivers do not handle would reach their applications' patterns instead.
        ping = asyncio.create_task(call(f"{PEER}.cancel", ""))
        offering = asyncio.create_task(call(f"{PEER}.offer", offer))
        lookup = asyncio.create_task(wait_for_provider(self._client, self._user, {PEER: True}, self._device))
        try:
            await asyncio.wait([ping, offering, lookup], return_when=asyncio.FIRST_COMPLETED)
            if not ping.done() and not offering.done():
                raise errors.NoProvider(f"the newest client of {self._user} does not answer")
            lookup.cancel()
            return await offering
        finally:
            await cancel_all(ping, offering, lookup)
            del offering  # It holds its error, whose traceback refers to this frame.

    async def _offer_by_invitation(self, send_offer: Callable[..., Awaitable[Event]]) -> Event | None:
        """Find the client that receives files, and return its response to the offer, or None if there is none."""

        async def try_offer(direct: Direct) -> Event | None:
            self._direct = direct
            try:
                return await send_offer(session=direct.session)
            except errors.NoProvider:
                self._direct = None
                return None

        try:
            return await reach_service(
                self._client, self._user, {PEER: True}, try_offer, skipped=[], device=self._device
            )
        except RelayError:
            if self._direct is not None:
                raise  # The receiver has been found, and this is its response.
            return None

    async def _open_conversation(self, session: str) -> None:
        user = "" if session else self._user
        device = "" if session else self._device
        with suppress(RelayError):  # If either side cannot use direct paths, the node relays everything.
            self._direct = await self._client.direct(user, session=session, device=device, info={PEER: True})
