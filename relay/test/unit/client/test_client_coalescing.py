"""Tests how the asyncio client combines bursts of writes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import COALESCE_S, COALESCED_BYTES_MAX, _Output


class RecordingTransport(asyncio.WriteTransport):
    def __init__(self) -> None:
        self.calls: list[bytes | str] = []

    def write(self, data) -> None:
        self.calls.append(data)

    def is_closing(self) -> bool:
        return "close" in self.calls or "abort" in self.calls

    def close(self) -> None:
        self.calls.append("close")

    def abort(self) -> None:
        self.calls.append("abort")


class CoalescingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.now = 0.0
        self.scheduled: list[Callable[[], None]] = []
        self.transport = RecordingTransport()
        self.output = _Output(self.transport, self.scheduled.append, lambda: self.now)
        self.output.write(b"first")

    def test_isolated_writes_do_not_need_the_loop(self) -> None:
        self.now += COALESCE_S
        self.output.write(b"second")
        self.assertEqual((self.transport.calls, self.scheduled), ([b"first", b"second"], []))

    def test_burst_is_sent_in_the_next_iteration(self) -> None:
        self.output.write(b"a")
        self.output.write(b"b")
        self.assertEqual(self.transport.calls, [b"first"])
        (flush,) = self.scheduled
        flush()
        self.assertEqual(self.transport.calls, [b"first", b"ab"])

    def test_long_burst_is_sent_without_the_loop(self) -> None:
        self.output.write(b"a")
        self.now += COALESCE_S
        self.output.write(b"b")
        self.output.write(bytes(COALESCED_BYTES_MAX))
        self.assertEqual(self.transport.calls, [b"first", b"ab", bytes(COALESCED_BYTES_MAX)])

    def test_closing_sends_the_collected_writes(self) -> None:
        for method in ("close", "abort"):
            self.setUp()
            self.output.write(b"goodbye")
            getattr(self.output, method)()
            self.output.write(b"late")
            self.output.flush()
            self.assertEqual(self.transport.calls, [b"first", b"goodbye", method])
