"""Runs the global reactor on a simulated clock, with real sockets, threads and servers.

The clock advances only while this process and its servers have nothing to do. Work therefore takes no time, and a busy
machine cannot cause a timeout or end a lifetime. Linux's ``/proc`` tells who has something to do.

The functions of the ``time`` module are replaced for good, so this needs a process of its own.
"""

import mmap
import os
import select
import threading
import time

from twisted.internet import reactor

UNIX_START_S = 1_800_000_000
MONOTONIC_START_S = 1000
ITERATION_S = 0.000_01
"""What a reactor iteration costs. On a clock that stood still, a timer that was rounded down would repeat for ever."""
WAITING_STEP_S = 0.005
IDLE_STEP_S = 0.2
"""The step in which longer times pass. Timers are late by up to this much."""
POLL_S = 0.002
BUSY_S_MAX = 120
"""The real time after which a node or server that is still busy counts as hung."""


class SimulatedTime:
    """The clock of this process, and of the servers that read ``file``.

    Attributes:
        elapsed_s: The simulated time since the start.
        server_pids: The processes to wait for.
    """

    def __init__(self, file):
        self.file = file
        self.elapsed_s = 0.0
        self.server_pids = []
        self._stat_files = {}
        with open(file, "w+b") as stream:
            stream.truncate(8)
            self._shared_us = memoryview(mmap.mmap(stream.fileno(), 8)).cast("q")
        self._advance(0)

    def unix_time(self):
        return UNIX_START_S + self.elapsed_s

    def start(self):
        """Replace the clocks, and start the reactor."""
        time.time = reactor.seconds = self.unix_time
        time.monotonic = lambda: MONOTONIC_START_S + self.elapsed_s
        time.clock_gettime = lambda clock: time.monotonic()
        reactor.startRunning(installSignalHandlers=False)

    def stop(self):
        """Stop the reactor and its threads."""
        reactor.stop()
        reactor.iterate()

    def run_until(self, condition, timeout_s):
        """Run until ``condition()`` is true, and return whether that happened within ``timeout_s``."""
        end_s = self.elapsed_s + timeout_s
        while not self._run_until_idle(condition):
            if self.elapsed_s >= end_s:
                return False
            self._advance(WAITING_STEP_S)
        return True

    def run_for(self, seconds):
        """Let time pass, and finish the work that is due by then."""
        end_s = self.elapsed_s + seconds
        self._run_until_idle()
        while self.elapsed_s < end_s:
            self._advance(min(IDLE_STEP_S, end_s - self.elapsed_s))
            self._run_until_idle()

    def _advance(self, seconds):
        self.elapsed_s += seconds
        self._shared_us[0] = round(self.unix_time() * 1e6)

    def _run_until_idle(self, condition=lambda: False):
        """Do the work that is due now. Return True as soon as ``condition()`` is true."""
        deadline_s = time.perf_counter() + BUSY_S_MAX
        while not condition():
            assert time.perf_counter() < deadline_s, "the nodes or their servers never become idle"
            if self._has_work(wait_s=0):
                self._advance(ITERATION_S)
                reactor.iterate()
            elif self._is_anybody_running():
                self._has_work(wait_s=POLL_S)
            # Somebody may have finished just now, and a thread that waited for the GIL has looked idle.
            elif not (self._has_work(wait_s=0) or self._is_anybody_running() or self._has_work(wait_s=0)):
                return False
        return True

    def _has_work(self, wait_s):
        return reactor.timeout() == 0 or bool(select.select([reactor._poller], [], [], wait_s)[0])

    def _is_anybody_running(self):
        threads = [thread.native_id for thread in threading.enumerate() if thread is not threading.current_thread()]
        return any(map(self._is_running, [*self.server_pids, *threads]))

    def _is_running(self, thread):
        """Return whether a thread is running, or waiting for a processor or a disk."""
        try:
            if thread not in self._stat_files:
                self._stat_files[thread] = os.open(f"/proc/{thread}/task/{thread}/stat", os.O_RDONLY)
            stat = os.pread(self._stat_files[thread], 64, 0)
        except FileNotFoundError, ProcessLookupError:  # The thread has just ended.
            return False
        return stat.rpartition(b") ")[2][:1] in (b"R", b"D")
