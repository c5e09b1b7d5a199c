"""Tests that write coalescing preserves bytes and order, and uses one send per reactor iteration."""

from __future__ import annotations

import asyncio
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.interfaces import IDelayedCall
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.reactor.iteration import IReactorTurn, IterationClock, LoopIteration
from relay.reactor.tcp import TcpServer
from relay.reactor.writer import FLUSH_BYTES, JOIN_BYTES_MAX, CoalescedOutput
from relay.test.support.fixtures.reactor import Paused, ReactorTestCase


class FakeKernel(asyncio.Transport):
    """A fake uvloop transport that records each send, and can be full until it is drained."""

    def __init__(self) -> None:
        super().__init__()
        self.sends: list[bytes] = []
        self.full = False
        self.output: CoalescedOutput | None = None
        self._unsent = 0

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.sends.append(bytes(data))
        if self.full:
            self._unsent += len(data)
            assert self.output is not None
            self.output.pause_writing()

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        return self._unsent

    def drain(self) -> None:
        self.full = False
        if self._unsent:
            self._unsent = 0
            assert self.output is not None
            self.output.resume_writing()


class FakeLoop:
    """A fake event loop that runs its pending calls when the test calls ``end``."""

    def __init__(self) -> None:
        self._calls: list[Any] = []

    def call_soon(self, function: Any) -> None:
        self._calls.append(function)

    def end(self) -> None:
        calls = self._calls
        self._calls = []
        for call in calls:
            call()


def output_over(kernel: FakeKernel, loop: FakeLoop) -> CoalescedOutput:
    turn = LoopIteration(loop, None)  # type: ignore[arg-type]  # neither a whole loop nor a reactor is needed
    output = CoalescedOutput(turn, kernel)
    output.connected = output._writable = True
    output._blocked = False
    kernel.output = output
    return output


pieces = st.one_of(
    st.binary(max_size=40),
    st.builds(lambda seed, length: seed * length, st.binary(min_size=1, max_size=3), st.integers(1, 40_000)),
)
steps = st.one_of(
    pieces.map(lambda piece: ("write", piece)),
    st.lists(pieces, max_size=4).map(lambda many: ("sequence", many)),
    st.sampled_from([("turn", None), ("full", None), ("drain", None)]),
)


class JoinedOutputTests(SynchronousTestCase):
    @settings(max_examples=150)
    @given(st.lists(steps, max_size=30))
    def test_bytes_match_plain_writes(self, script: list[tuple[str, Any]]) -> None:
        kernel = FakeKernel()
        loop = FakeLoop()
        output = output_over(kernel, loop)
        plain = b""
        for step, argument in script:
            if step == "write":
                output.write(argument)
                plain += argument
            elif step == "sequence":
                output.writeSequence(argument)
                plain += b"".join(argument)
            elif step == "turn":
                loop.end()
            elif step == "full":
                kernel.full = True
            else:
                kernel.drain()
        self.assertTrue(plain.startswith(b"".join(kernel.sends)))
        kernel.drain()
        loop.end()
        self.assertEqual(b"".join(kernel.sends), plain)

    @settings(max_examples=50)
    @given(st.lists(st.binary(min_size=1, max_size=64), min_size=1, max_size=50))
    def test_small_writes_become_one_send_per_iteration(self, written: list[bytes]) -> None:
        kernel = FakeKernel()
        loop = FakeLoop()
        output = output_over(kernel, loop)
        for piece in written:
            output.write(piece)
        self.assertEqual(kernel.sends, [])
        loop.end()
        self.assertEqual(kernel.sends, [b"".join(written)])

    def test_large_output_is_sent_immediately(self) -> None:
        kernel = FakeKernel()
        loop = FakeLoop()
        output = output_over(kernel, loop)
        output.write(b"a" * FLUSH_BYTES)
        self.assertEqual(kernel.sends, [])
        output.write(b"b")
        self.assertEqual(kernel.sends, [b"a" * FLUSH_BYTES + b"b"])

    def test_output_is_coalesced_while_kernel_is_full(self) -> None:
        kernel = FakeKernel()
        loop = FakeLoop()
        output = output_over(kernel, loop)
        kernel.full = True
        output.write(b"first")
        loop.end()
        for _ in range(3):
            output.write(b"x" * JOIN_BYTES_MAX)
            loop.end()
        self.assertEqual(kernel.sends, [b"first"])
        self.assertEqual(output.unsent, 5 + 3 * JOIN_BYTES_MAX)
        kernel.drain()
        self.assertEqual(kernel.sends, [b"first", b"x" * 3 * JOIN_BYTES_MAX])
        self.assertEqual(output.unsent, 0)

    def test_only_bytes_can_be_written(self) -> None:
        kernel = FakeKernel()
        loop = FakeLoop()
        output = output_over(kernel, loop)
        self.assertRaises(TypeError, output.write, "text")
        self.assertRaises(TypeError, output.write, bytearray(b"mutable"))
        self.assertRaises(TypeError, output.writeSequence, [b"good", "text"])
        loop.end()
        self.assertEqual(kernel.sends, [])


class TurnTests(ReactorTestCase):
    def test_reactor_provides_turn_end_interface(self) -> None:
        verifyObject(IReactorTurn, self.reactor)

    def test_callables_run_in_order_at_turn_end(self) -> None:
        """A callable that is scheduled from another one runs an iteration later."""
        seen: list[str] = []

        async def body() -> None:
            self.reactor.callAtTurnEnd(first)
            self.reactor.callAtTurnEnd(lambda: seen.append("second"))
            self.assertEqual(seen, [])
            await self.turns()

        def first() -> None:
            seen.append("first")
            self.reactor.callAtTurnEnd(lambda: seen.append("again"))

        self.drive(body)
        self.assertEqual(seen, ["first", "second", "again"])

    def test_next_turn_follows_the_end_of_this_one(self) -> None:
        seen: list[str] = []

        async def body() -> None:
            self.reactor.callAtTurnEnd(first)
            self.reactor.callAtTurnEnd(lambda: seen.append("end"))
            await self.turns()

        def first() -> None:
            self.reactor.callInNextTurn(lambda: seen.append("next"))
            self.reactor.callInNextTurn(lambda: seen.append("last"))

        self.drive(body)
        self.assertEqual(seen, ["end", "next", "last"])

    def test_error_is_logged(self) -> None:
        seen: list[str] = []

        async def body() -> None:
            self.reactor.callAtTurnEnd(lambda: 1 / 0)
            self.reactor.callAtTurnEnd(lambda: seen.append("second"))
            await self.turns()

        self.drive(body)
        self.assertEqual(seen, ["second"])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_turn_end_writes_join_the_same_send(self) -> None:
        async def body() -> None:
            server, client = await self.pair()
            self.patch(TcpServer, "_send", note)
            server.wire.write(b"one ")
            self.reactor.callAtTurnEnd(lambda: server.wire.write(b"two"))
            self.assertEqual(await client.received(7), b"one two")
            self.assertEqual(sends, [b"one two"])

        def note(stream: TcpServer) -> None:
            sends.append(b"".join(stream._out))
            send(stream)

        sends: list[bytes] = []
        send = TcpServer._send
        self.drive(body)

    def test_tls_clock_runs_calls_at_turn_end(self) -> None:
        seen: list[str] = []

        async def body() -> None:
            clock = IterationClock(self.reactor.turn)
            clock.callLater(0, seen.append, "now")
            cancelled = clock.callLater(0, seen.append, "never")
            verifyObject(IDelayedCall, cancelled)
            cancelled.cancel()
            self.assertFalse(cancelled.active())
            clock.callLater(0.05, seen.append, "later")
            self.assertEqual(len(clock.getDelayedCalls()), len(self.reactor.getDelayedCalls()))
            await self.later(0.06)

        self.drive(body)
        self.assertEqual(seen, ["now", "later"])


class JoinedOverSocketTests(ReactorTestCase):
    @settings(max_examples=15)
    @given(st.lists(st.lists(pieces, max_size=6), min_size=1, max_size=6))
    def test_bytes_match_plain_writes(self, turns: list[list[bytes]]) -> None:
        case = JoinedOverSocketTests("runTest")
        case.setUp()

        async def body() -> None:
            server, client = await case.pair()
            for written in turns:
                for piece in written:
                    client.wire.write(piece)
                await case.later()
            client.wire.loseConnection()
            await server.ended()
            self.assertEqual(server.data, b"".join(b"".join(written) for written in turns))

        case.drive(body)
        case.doCleanups()

    def test_full_socket_loses_no_bytes(self) -> None:
        """Writes one piece per iteration until the kernel accepts only part of one."""

        async def body() -> None:
            server, client = await self.pair(Paused)
            client.wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
            written = b""
            while client.wire.unsent < FLUSH_BYTES:
                piece = random.Random(len(written)).randbytes(50_001)
                client.wire.write(piece)
                written += piece
                await self.later()
            client.wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, len(written))
            client.wire.loseConnection()
            server.wire.resumeProducing()
            await server.ended()
            self.assertEqual(server.data, written)

        self.drive(body)

    def runTest(self) -> None:
        """Do nothing. The property test needs this method to create its own cases."""


class ClosedLoopTests(ReactorTestCase):
    def test_thread_that_outlives_the_loop_gets_no_error(self):
        self.doCleanups()
        with ThreadPoolExecutor() as pool:
            self.assertIsNone(pool.submit(self.reactor.callFromThread, self.fail).exception())
