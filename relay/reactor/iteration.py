"""Runs callbacks and flushes writes once at the end of each reactor iteration.

An iteration (a "turn" in the API) is the batch of socket and timer callbacks between two polls. This module collects
the writes and end-of-iteration callbacks of each iteration. A stream is "dirty" if it has buffered writes::

    poll ─▶ read A ─▶ read B ─▶ timers ─▶ end of iteration: queued reads, callbacks, one send per dirty stream ─▶ poll

Deferring this work adds no waiting time. It runs directly after the iteration's other callbacks, with no system call in
between, and before the event loop sleeps.

On one core of a 2.5 GHz Xeon, scheduling and calling an empty function costs 0.2 us, and the first call in each
iteration costs 1 us more. ``callLater(0, …)`` costs 4 to 7 us.
"""
# ruff: noqa: N802, N803 - the names of methods and arguments are Twisted's

from __future__ import annotations

import time
from asyncio import AbstractEventLoop
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Protocol

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.log import ILogContext
from zope.interface import Interface, implementer

from relay.reactor.read_queue import CLOSING_BYTES, Priority, ReadQueue

if TYPE_CHECKING:
    from relay.reactor.uv import UvReactor

_log = Logger()

#: The time for which an iteration handles input as it arrives. Later input goes through the ``ReadQueue``.
DIRECT_READS_S = 0.01

#: The time after which a connection gets no further portions of a large read in the same iteration.
LARGE_READS_S = 0.002

#: The time after which a handshake stops counting as open, so that silent clients cannot keep others from starting.
OPEN_SETUP_S = 0.5

#: The interval between handshakes while logins are backed up. Some must go on, because not all lead to such a login.
SETUP_PAUSE_S = 0.02

#: The number of lost connections that share an entry of the read queue. uvloop closes all reset sockets in one
#: iteration, so whatever is done for each of them at that time adds up to a stall.
CLOSINGS_PER_ENTRY = 16

#: The time after which the rest of such an entry waits for another turn.
CLOSINGS_S = 0.01


class Flushable(Protocol):
    """An object with buffered output that can be flushed at the end of a reactor iteration."""

    def flush(self) -> None:
        """Send the data written during this iteration."""


class HasLogPrefix(Protocol):
    """A transport that provides a prefix for log messages."""

    def logPrefix(self) -> str:
        """Return the prefix of messages logged on behalf of this transport."""


class IReactorTurn(Interface):
    """A reactor that can run callbacks at the end of the current iteration."""

    def callAtTurnEnd(callable: Callable[[], object]) -> None:  # noqa: N805 - an interface has no self
        """Run ``callable`` at the end of this reactor iteration, before buffered writes are sent.

        Callbacks run in the order in which they were added. If a callback adds another, the new one runs at the end of
        the next iteration. A busy reactor also runs the callbacks and sends the writes before it handles large reads.
        An exception is logged and does not affect the other callbacks. Call this only from the reactor thread. The
        callback cannot be cancelled.
        """


class LoopIteration:
    """Collects the callbacks and unflushed streams of the current reactor iteration.

    Attributes:
        dirty: The streams to flush. For speed, a stream appends itself directly to this list. It must then call
            ``schedule``, unless ``scheduled`` is already true.
        current_transport: The transport whose protocol is currently running, or None. It provides the log prefix.
        deadline: The result of ``read_deadline``, or 0 if it has not been called in this iteration.
    """

    __slots__ = (
        "_call_soon",
        "_calls",
        "_closings",
        "current_transport",
        "deadline",
        "dirty",
        "loop",
        "reactor",
        "read_queue",
        "scheduled",
    )

    def __init__(self, loop: AbstractEventLoop, reactor: UvReactor) -> None:
        self.loop = loop
        self.reactor = reactor
        self.dirty: list[Flushable] = []
        self.scheduled = False
        self.current_transport: HasLogPrefix | None = None
        self._calls: list[Callable[[], object]] = []
        self._closings: list[Callable[[], object]] = []
        self._call_soon = loop.call_soon
        self.deadline = 0.0
        self.read_queue = ReadQueue(time.monotonic, time.thread_time)

    def schedule(self) -> None:
        """Schedule the end-of-iteration work. Call this at most once per iteration."""
        self.scheduled = True
        self._call_soon(self._end)

    def call(self, function: Callable[[], object]) -> None:
        """Run ``function`` at the end of the iteration."""
        self._calls.append(function)
        if not self.scheduled:
            self.schedule()

    def read_deadline(self) -> float:
        """Return the monotonic time at which this iteration stops handling input as it arrives.

        The time is counted from the first call in the iteration.
        """
        if not self.deadline:
            self.deadline = time.monotonic() + DIRECT_READS_S
            if not self.scheduled:
                # ``schedule`` is inlined, because this runs in almost every iteration.
                self.scheduled = True
                self._call_soon(self._end)
        return self.deadline

    def is_busy(self) -> bool:
        """Return whether input is waiting, or this iteration has no time left for it."""
        return self.read_queue.size > 0 or time.monotonic() > self.read_deadline()

    def enqueue(self, priority: Priority, function: Callable[[], object], size: int = 0) -> None:
        """Call ``function``, which handles ``size`` bytes, when its turn in the read queue comes."""
        self.read_queue.add(priority, function, size)
        if not self.scheduled:
            self.schedule()

    def enqueue_closing(self, function: Callable[[], object]) -> None:
        """Call ``function``, which cleans up after a lost connection and must not raise, when its turn comes."""
        if not 0 < len(self._closings) < CLOSINGS_PER_ENTRY:
            self._closings = []
            self.enqueue(Priority.INTERACTIVE, partial(self._run_closings, self._closings), CLOSING_BYTES)
        self._closings.append(function)

    def _run_closings(self, closings: list[Callable[[], object]]) -> None:
        if closings is self._closings:
            self._closings = []
        deadline = time.monotonic() + CLOSINGS_S
        for function in closings:
            # One closing can announce thousands of leaves. A reactor that has stopped has no later turn, though.
            if time.monotonic() > deadline and self.reactor.running:
                self.enqueue_closing(function)
            else:
                function()

    def postpone_setup(self, function: Callable[[], object]) -> None:
        """Call ``function``, which starts an expensive handshake, after the input of other connections."""
        self.enqueue(Priority.SETUP, function)

    def can_start_setup(self) -> bool:
        """Return whether a handshake may start now, without ``postpone_setup``."""
        return self.read_queue.admits_setups and not self.is_busy()

    def open_setup(self) -> Callable[[], None]:
        """Count a handshake whose expensive step is yet to come, until the returned function is first called."""
        is_open = True

        def close() -> None:
            nonlocal is_open
            if is_open:
                is_open = False
                self.read_queue.count_open_setups(-1)
                if self.read_queue.size and not self.scheduled:
                    self.schedule()

        self.read_queue.count_open_setups(1)
        self.loop.call_later(OPEN_SETUP_S, close)
        return close

    def pause_setups(self) -> None:
        """Start no further handshake for ``SETUP_PAUSE_S``. Those that have begun continue."""
        self.read_queue.set_setups_paused(True)
        self.loop.call_later(SETUP_PAUSE_S, self._resume_setups)

    def _resume_setups(self) -> None:
        self.read_queue.set_setups_paused(False)
        if self.read_queue.size and not self.scheduled:
            self.schedule()

    def continue_setup(self, function: Callable[[], object]) -> None:
        """Call ``function``, which is a later step of a handshake, before any new handshake starts."""
        self.read_queue.add_started_setup(function)
        if not self.scheduled:
            self.schedule()

    def _end(self) -> None:
        # ``scheduled`` stays set during the callbacks, so that their writes are flushed in this iteration.
        read_queue = self.read_queue
        if read_queue.size:
            read_queue.serve(self._send_output)

        self._send_output()
        self.scheduled = False
        self.deadline = 0.0
        if self._calls or self.dirty or read_queue.size:
            self.schedule()

    def _send_output(self) -> None:
        """Run the end-of-iteration callbacks, and then flush the dirty streams."""
        calls = self._calls
        if calls:
            self._calls = []
            for function in calls:
                try:
                    function()
                except Exception:  # noqa: BLE001 - logged; one callback must not cost the others their turn
                    _log.failure("callback at the end of the turn failed")

        dirty = self.dirty
        self.dirty = []
        for stream in dirty:
            try:
                stream.flush()
            except Exception:  # noqa: BLE001 - logged; the other streams must still be sent
                _log.failure("sending at the end of the turn failed")


@implementer(IDelayedCall)
class _AtTurnEnd:
    """An ``IDelayedCall`` that runs at the end of the current iteration."""

    def __init__(self, turn: LoopIteration, function: Callable[..., object], args: tuple[object, ...]) -> None:
        self._turn = turn
        self._function = function
        self._args = args
        self._active = True
        turn.call(self._run)

    def _run(self) -> None:
        if self._active:
            self._active = False
            self._function(*self._args)

    def getTime(self) -> float:
        """Return the current reactor time, since the call has no delay."""
        return self._turn.reactor.seconds()

    def cancel(self) -> None:
        """Cancel the call."""
        self._active = False

    def delay(self, secondsLater: float) -> None:
        """Raise ``NotImplementedError``, because the call cannot be rescheduled."""
        raise NotImplementedError("the end of the turn cannot be delayed")

    def reset(self, secondsFromNow: float) -> None:
        """Raise ``NotImplementedError``, because the call cannot be rescheduled."""
        raise NotImplementedError("the end of the turn cannot be delayed")

    def active(self) -> bool:
        """Return whether the call is still pending."""
        return self._active


@implementer(IReactorTime)
class IterationClock:
    """A reactor clock that runs zero-delay calls at the end of the current iteration.

    Twisted's TLS protocol batches small writes with ``clock.callLater(0, …)``. With this clock, the batched writes are
    encrypted in the same iteration, without a timer.
    """

    def __init__(self, turn: LoopIteration) -> None:
        self._turn = turn

    def seconds(self) -> float:
        """Return the reactor's time in seconds."""
        return self._turn.reactor.seconds()

    def callLater(self, delay: float, callable: Callable[..., object], *args: object, **kw: object) -> IDelayedCall:
        """Run ``callable`` after ``delay`` seconds.

        If there is no delay and there are no keyword arguments, it runs at the end of the current iteration.
        """
        if delay == 0 and not kw:
            return _AtTurnEnd(self._turn, callable, args)
        return self._turn.reactor.callLater(delay, callable, *args, **kw)

    def getDelayedCalls(self) -> list[IDelayedCall]:
        """Return the reactor's delayed calls."""
        return list(self._turn.reactor.getDelayedCalls())


class LazyLogContext(dict[str, object]):
    """A legacy log context whose "system" is the log prefix of the currently running transport.

    Twisted's reactors set up a new log context for every event, which costs 1.2 us. This context is set up only once,
    and looks up the transport only when something is logged.
    """

    def __init__(self, turn: LoopIteration) -> None:
        super().__init__(isError=0, system="-")
        self._turn = turn

    def __getitem__(self, key: str) -> object:
        """Return the value for ``key``, computing "system" on demand."""
        current_stream = self._turn.current_transport
        if key == "system" and current_stream is not None:
            return current_stream.logPrefix()
        return super().__getitem__(key)

    def copy(self) -> dict[str, object]:
        """Return a snapshot as a plain dict, for ``twisted.python.log.msg``."""
        return {"isError": 0, "system": self["system"]}

    def pushed(self) -> dict[type[ILogContext], LazyLogContext]:
        """Return the context dictionary to pass to ``twisted.python.context.call``."""
        return {ILogContext: self}
