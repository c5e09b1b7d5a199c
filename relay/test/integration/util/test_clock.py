"""Tests that timers fire on schedule when the system clock is changed."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

from twisted.internet.epollreactor import EPollReactor
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.faults.settable_clock import SteppedClock
from relay.util.monotonic_clock import make_steady, steady_clock, suspended_s

HOUR_S = 3600

TIMERS = """
import sys, time
from twisted.application.reactors import installReactor
reactor = installReactor(sys.argv[1])
if sys.argv[1] != "uv":
    from relay.util.monotonic_clock import make_steady
    make_steady(reactor)
fired = []
began = time.monotonic()
reactor.callLater(0.3, lambda: (fired.append(time.monotonic() - began), reactor.stop()))
reactor.callLater(0.9 * 3600, lambda: (fired.append("early"), reactor.stop()))
reactor.callWhenRunning(lambda: print("runs", flush=True))
reactor.callWhenRunning(sys.stdin.readline)
reactor.run()
print(*fired, time.time() - reactor.seconds())
"""


CLIENT = """
import socket, sys, time
from twisted.application.reactors import installReactor
reactor = installReactor(sys.argv[1])
from twisted.internet.defer import Deferred
from relay.client.tx import ClientOptions, connect
silent = socket.create_server(("127.0.0.1", 0))
async def main():
    began = time.monotonic()
    options = ClientOptions(connect_timeout_s=0.3)
    url = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
    connecting = Deferred.fromCoroutine(connect(reactor, url, options=options))
    print("runs", flush=True)
    sys.stdin.readline()
    try:
        await connecting
    except Exception as error:
        print(time.monotonic() - began, time.time() - reactor.seconds())
    reactor.stop()
reactor.callWhenRunning(lambda: Deferred.fromCoroutine(main()))
reactor.run()
"""


class TimerTests(SynchronousTestCase):
    """Runs a reactor in a child process, and changes its clock while it waits."""

    def check(self, reactor: str, ahead_s: float, program: str = TIMERS) -> None:
        """Let ``program`` wait for 0.3 s while its clock jumps by ``ahead_s``."""
        folder = self.mktemp()
        os.mkdir(folder)
        clock = SteppedClock(folder)
        with subprocess.Popen(
            [sys.executable, "-c", program, reactor],
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": str(Path(folder).absolute())},
        ) as process:
            assert process.stdin is not None and process.stdout is not None
            self.assertEqual(process.stdout.readline(), "runs\n")
            clock.set(ahead_s)
            try:
                output, _ = process.communicate("\n", timeout=20)
            except subprocess.TimeoutExpired:
                process.kill()
                self.fail("the timer did not fire")
        waited, difference = output.split()
        self.assertGreaterEqual(float(waited), 0.299)
        self.assertApproximates(float(difference), ahead_s, 1)

    def test_uv_timers_ignore_backward_jump(self) -> None:
        self.check("uv", -HOUR_S)

    def test_uv_timers_ignore_forward_jump(self) -> None:
        self.check("uv", HOUR_S)

    def test_epoll_timers_ignore_backward_jump(self) -> None:
        self.check("epoll", -HOUR_S)

    def test_epoll_timers_ignore_forward_jump(self) -> None:
        self.check("epoll", HOUR_S)

    def test_client_timeout_ignores_clock_change(self) -> None:
        self.check("epoll", -HOUR_S, CLIENT)


class ClockTests(SynchronousTestCase):
    def test_steady_clock_starts_at_given_time(self) -> None:
        clock = steady_clock(1000.0)
        first = clock()
        self.assertTrue(1000.0 <= first <= clock() < 1010.0)

    def test_pending_calls_stay_due(self) -> None:
        """``make_steady`` keeps existing timers, is idempotent, and leaves a simulated clock alone."""
        reactor = EPollReactor()
        self.addCleanup(reactor.disconnectAll)
        call = reactor.callLater(5, int)
        make_steady(reactor)
        steady = reactor.seconds
        make_steady(reactor)
        self.assertIs(reactor.seconds, steady)
        self.assertApproximates(call.getTime() - reactor.seconds(), 5, 1)
        self.assertApproximates(reactor.seconds(), time.time(), 1)
        clock = Clock()
        make_steady(clock)
        self.assertEqual(clock.seconds(), 0.0)

    def test_running_host_is_not_seen_as_suspended(self) -> None:
        before = suspended_s()
        self.assertGreaterEqual(before, -0.001)
        self.assertApproximates(suspended_s(), before, 0.01)
