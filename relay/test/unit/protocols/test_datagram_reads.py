"""Tests for the limit on how many datagrams a port reads in one reactor iteration."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.protocols.datagram.sockets import DATAGRAM_BYTES_MAX, READ_BYTES_MAX, READS_MAX, Batch, DatagramSocket


class FakeSocket:
    """A socket that holds ``left`` datagrams of ``size`` bytes."""

    def __init__(self, size: int, left: int) -> None:
        self.size = size
        self.left = left

    def setsockopt(self, *_: object) -> None:
        pass

    def recvmsg_into(self, buffers: Any, _: int) -> tuple[int, list[Any], int, tuple[str, int]]:
        if not self.left:
            raise BlockingIOError
        self.left -= 1
        return self.size, [], 0, ("127.0.0.1", 1)


class ReadingTests(SynchronousTestCase):
    def read(self, size: int, left: int) -> list[int]:
        """Return the sizes of the datagrams that one ``doRead`` delivers."""
        batches: list[Batch] = []
        socket: Any = FakeSocket(size, left)
        reactor: Any = None
        DatagramSocket(socket, reactor, batches.append).doRead()
        (batch,) = batches
        return [len(datagram) for datagram, _ in batch]

    def test_bytes_per_iteration_are_limited(self) -> None:
        """A UDP client must not get a larger share of an iteration than a TCP client."""
        self.assertLessEqual(sum(self.read(60_000, 10_000)), READ_BYTES_MAX + DATAGRAM_BYTES_MAX)

    def test_many_small_clients_are_read_together(self) -> None:
        self.assertEqual(len(self.read(100, 500)), 500)
        self.assertEqual(len(self.read(100, 10_000)), READS_MAX)
