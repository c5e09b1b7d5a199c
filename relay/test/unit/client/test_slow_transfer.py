"""Tests for file transfers over a slow link, on an event loop with simulated time."""

import asyncio
import selectors
from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.client.files import transfer
from relay.client.files._path_speed import PathSpeed, is_node_faster
from relay.client.files.transfer import ChunkSender, FileTransfer
from relay.errors import ConnectionClosed, DeadlineExceeded
from relay.wire.files import CHUNK_BYTES, HASH_BYTES, PIECE_BYTES, WINDOW_BYTES, Offer, OfferAccepted


class SkippingSelector(selectors.SelectSelector):
    """Advances ``now`` instead of waiting."""

    now = 0.0

    def select(self, timeout=None):
        self.now += timeout
        return []


class OneChunk:
    offer = Offer("file", CHUNK_BYTES, root="")
    hashes = bytes(HASH_BYTES)

    async def read(self, offset, size):
        return bytes(size)


class SlowDestination:
    """Receives one piece at a time. The connection breaks once at each of ``break_offsets``."""

    def __init__(self, bytes_per_s, break_offsets=()):
        self.offers = 0
        self.longest_wait_s = 0
        self._bytes_per_s = bytes_per_s
        self._break_offsets = list(break_offsets)
        self._link = asyncio.Lock()

    async def offer(self, offer):
        self.offers += 1
        return OfferAccepted("transfer", b"", WINDOW_BYTES, whole=False, session="")

    def way(self):
        return ChunkSender("node", PIECE_BYTES, self._receive)

    async def done(self, transfer_id):
        pass

    async def _receive(self, piece):
        clock = asyncio.get_running_loop().time
        queued_at = clock()
        async with self._link:
            await asyncio.sleep(len(piece.data) / self._bytes_per_s)
        self.longest_wait_s = max(self.longest_wait_s, clock() - queued_at)
        if self._break_offsets and piece.offset >= self._break_offsets[0]:
            del self._break_offsets[0]
            raise ConnectionClosed("the connection was lost")
        return WINDOW_BYTES


class SlowLinkTests(SynchronousTestCase):
    def send_to(self, destination):
        selector = SkippingSelector()
        loop = asyncio.SelectorEventLoop(selector)
        self.addCleanup(loop.close)
        loop.time = lambda: selector.now
        self.patch(transfer, "time", SimpleNamespace(monotonic=loop.time))
        loop.run_until_complete(FileTransfer(OneChunk(), destination, lambda progress: None, lambda: False).run())

    def test_slow_transfer_needs_no_retry(self):
        destination = SlowDestination(bytes_per_s=1000)
        self.send_to(destination)
        self.assertEqual(destination.offers, 1)

    def test_only_seconds_of_data_are_queued(self):
        destination = SlowDestination(bytes_per_s=25_000)
        self.send_to(destination)
        self.assertLess(destination.longest_wait_s, 6)

    def test_part_of_a_chunk_counts_as_progress(self):
        destination = SlowDestination(bytes_per_s=5000, break_offsets=(900_000, 800_000, 700_000))
        self.send_to(destination)
        self.assertEqual(destination.offers, 4)

    def test_transfer_without_progress_fails(self):
        self.assertRaises(DeadlineExceeded, self.send_to, SlowDestination(bytes_per_s=1))


class PathChoiceTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.node = PathSpeed(self.clock.seconds)
        self.direct = PathSpeed(self.clock.seconds)
        self.use(self.node, bytes_per_s=1000, seconds=100)

    def use(self, path, bytes_per_s, seconds):
        for _ in range(seconds):
            with path.measuring(bytes_per_s):
                self.clock.advance(1)

    def test_direct_path_gets_time_to_speed_up(self):
        self.use(self.direct, bytes_per_s=100, seconds=2)
        self.assertFalse(is_node_faster(self.node, self.direct))

    def test_slightly_slower_direct_path_is_kept(self):
        self.use(self.direct, bytes_per_s=900, seconds=10)
        self.assertFalse(is_node_faster(self.node, self.direct))

    def test_node_is_used_for_as_long_as_it_is_faster(self):
        self.use(self.direct, bytes_per_s=500, seconds=10)
        self.assertTrue(is_node_faster(self.node, self.direct))
        self.use(self.node, bytes_per_s=400, seconds=15)
        self.assertFalse(is_node_faster(self.node, self.direct))
