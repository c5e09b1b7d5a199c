"""Copies a file's chunks from a source to a destination, resuming after interruptions.

A transfer starts or resumes with an offer, and the destination responds with the chunks that it already has. The sender
therefore keeps no state across an interruption. If either side fails or restarts, only the chunks in flight are lost.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple, Protocol

import msgspec

from relay import errors
from relay.client.events import Event
from relay.client.files._send_window import SendWindow
from relay.errors import RelayError
from relay.util.backoff import Backoff
from relay.wire.files import CHUNK_BYTES, HASH_BYTES, ChunkPart, Offer, OfferAccepted, chunk_bytes, chunks_of

PATIENCE_S: Final = 60.0
AGAIN_S_MIN: Final = 0.05
AGAIN_S_MAX: Final = 1.0
DAMAGED_MAX: Final = 3
"""Give up after this many consecutive corrupt chunks, since the network is then unlikely to be the cause."""
WINDOW_BYTES_MAX: Final = 4_194_304
"""The maximum number of bytes that the sender has in flight, even if the receiver allows more.

This is half the default size of the client's send queue.
"""
PIECE_BYTES_MIN: Final = 16_384


class Progress(NamedTuple):
    """The progress of a transfer.

    Attributes:
        done: How many of the ``size`` bytes the receiver has.
        path: ``node``, ``direct`` or ``store``, or ``waiting`` during an interruption.
        why: The cause of the interruption.
    """

    name: str
    done: int
    size: int
    path: str
    why: str = ""


class Source(Protocol):
    """A readable file, with the hashes of its chunks."""

    offer: Offer
    hashes: bytes

    async def read(self, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``. Concurrent reads complete in the order in which they started."""


class ChunkSender(NamedTuple):
    """Sends one chunk over one path, in pieces of up to ``piece_bytes``.

    ``send`` returns the receiver's new window size.
    """

    path: str
    piece_bytes: int
    send: Callable[[ChunkPart], Awaitable[int]]


class Destination(Protocol):
    """The receiving end of the protocol in ``relay.wire.files``."""

    async def offer(self, offer: Offer) -> OfferAccepted:
        """Start or resume a transfer."""

    def way(self) -> ChunkSender:
        """Return a sender for the best path currently available."""

    async def done(self, transfer: str) -> None:
        """Complete the transfer after all chunks have been sent."""


def read_answer[T](event: Event, kind: type[T]) -> T:
    """Decode the event's JSON body as ``kind``. Raises ``BadBody``."""
    try:
        return msgspec.json.decode(event.body, type=kind)
    except msgspec.DecodeError as error:
        raise errors.BadBody(f"invalid file transfer message: {error}") from None


class FileTransfer:
    """Transfers one file, retrying after temporary errors.

    Args:
        over: Returns whether the client is closed, in which case retrying is pointless.
        patience_s: How long to keep retrying without progress.
        wait: Whether to retry before the destination has accepted any offer. By default, an error at that stage ends
            the transfer.
        silence_s: The offer is repeated if no piece is acknowledged for this long.
    """

    def __init__(
        self,
        source: Source,
        destination: Destination,
        on_progress: Callable[[Progress], object],
        over: Callable[[], bool],
        patience_s: float = PATIENCE_S,
        wait: bool = False,
        silence_s: float = 30.0,
    ) -> None:
        self.transfer = ""
        self._source = source
        self._destination = destination
        self._on_progress = on_progress
        self._is_closed = over
        self._stall_timeout_s = patience_s
        self._waits_for_receiver = wait
        self._done_bytes = 0
        self._receiver_windows: dict[str, int] = {}
        """The bytes that the receiver allows in flight, by path."""
        self._send_window = SendWindow()
        self._silence_s = silence_s
        self._give_up_at = 0.0

    async def run(self) -> None:
        """Run until the destination has the whole file. Raises ``RelayError``."""
        most_chunks_done = -1
        corrupt_chunks = 0
        backoff = Backoff(AGAIN_S_MIN, AGAIN_S_MAX)
        while True:
            try:
                return await self._attempt()
            except RelayError as error:
                chunks_done = self._done_bytes // CHUNK_BYTES
                if chunks_done > most_chunks_done:
                    most_chunks_done = chunks_done
                    self._give_up_at = time.monotonic() + self._stall_timeout_s
                    corrupt_chunks = 0
                    backoff.reset()
                if isinstance(error, errors.BadBody):
                    corrupt_chunks += 1

                is_stalled = time.monotonic() > self._give_up_at
                if is_stalled or corrupt_chunks > DAMAGED_MAX or not self._can_retry(error):
                    raise
                self._report_progress("waiting", str(error))
            await asyncio.sleep(backoff.next_s())

    def _can_retry(self, error: RelayError) -> bool:
        if not self.transfer and not self._waits_for_receiver:
            return False  # No offer has been accepted yet.
        is_temporary = error.temporary or isinstance(error, errors.ConnectionClosed)
        return is_temporary and not self._is_closed()

    async def _attempt(self) -> None:
        size = self._source.offer.size
        accepted = await self._destination.offer(self._source.offer)
        self.transfer = accepted.transfer
        self._receiver_windows = defaultdict(lambda: accepted.window)
        self._send_window = SendWindow()
        self._done_bytes = size

        if not accepted.whole:
            bitmap = accepted.have.ljust(chunks_of(size) // 8 + 1, b"\0")
            missing = [chunk for chunk in range(chunks_of(size)) if not bitmap[chunk >> 3] >> (chunk & 7) & 1]
            self._done_bytes -= sum(chunk_bytes(size, chunk) for chunk in missing)
            self._report_progress(self._destination.way().path)
            await self._send_chunks(missing)
            await self._destination.done(self.transfer)
        self._report_progress(self._destination.way().path)

    async def _send_chunks(self, missing: list[int]) -> None:
        in_flight: deque[tuple[asyncio.Task[int], int, str]] = deque()
        in_flight_bytes = 0
        try:
            for sender, chunk, offset, size in self._split_into_pieces(missing):
                while in_flight and in_flight_bytes + size > self._in_flight_bytes_max(sender.path):
                    in_flight_bytes -= await self._await_oldest(in_flight)
                task = asyncio.create_task(self._send_piece(sender, chunk, offset, size))
                in_flight.append((task, size, sender.path))
                in_flight_bytes += size
            while in_flight:
                await self._await_oldest(in_flight)
        finally:
            for task, _, _ in in_flight:
                task.cancel()
            await asyncio.gather(*(task for task, _, _ in in_flight), return_exceptions=True)

    def _in_flight_bytes_max(self, path: str) -> int:
        return min(self._receiver_windows[path], self._send_window.size_bytes, WINDOW_BYTES_MAX)

    def _split_into_pieces(self, missing: list[int]) -> Iterator[tuple[ChunkSender, int, int, int]]:
        for chunk in missing:
            sender = self._destination.way()
            size = chunk_bytes(self._source.offer.size, chunk)
            offset = 0
            while offset < size:
                receiver_limit = max(self._receiver_windows[sender.path], PIECE_BYTES_MIN)
                piece_bytes = min(sender.piece_bytes, self._send_window.piece_bytes, receiver_limit, size - offset)
                yield sender, chunk, offset, piece_bytes
                offset += piece_bytes

    async def _send_piece(self, sender: ChunkSender, chunk: int, offset: int, size: int) -> int:
        data = await self._source.read(chunk * CHUNK_BYTES + offset, size)
        if len(data) != size:
            raise errors.Conflict(f"{self._source.offer.name} has become shorter while it was sent")
        digest = self._source.hashes[chunk * HASH_BYTES : (chunk + 1) * HASH_BYTES]
        return await sender.send(ChunkPart(self.transfer, chunk, offset, digest, data))

    async def _await_oldest(self, in_flight: deque[tuple[asyncio.Task[int], int, str]]) -> int:
        task, size, path = in_flight[0]
        waiting_since = time.monotonic()
        try:
            async with asyncio.timeout(self._silence_s):
                self._receiver_windows[path] = await task
        except TimeoutError:
            raise errors.DeadlineExceeded(f"no data was acknowledged for {self._silence_s:g} s") from None

        now = time.monotonic()
        self._send_window.record_ack(size, now)
        self._give_up_at += now - waiting_since  # The time in which data arrives does not count as a stall.
        in_flight.popleft()
        self._done_bytes += size
        self._report_progress(path)
        return size

    def _report_progress(self, path: str, reason: str = "") -> None:
        offer = self._source.offer
        self._on_progress(Progress(offer.name, self._done_bytes, offer.size, path, reason))
