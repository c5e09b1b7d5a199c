"""Which way a conversation's lines take, and when the next attempt at a direct one begins.

::

    node ── an attempt opens a way ──▶ direct ── silent, or closed ──▶ node ── the caller waits, and tries again

The caller numbers its attempts (``generation``); at a higher number the callee begins anew. A conversation is over when
the node has forgotten the call and no direct way stands.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

import msgspec

from relay.client.direct import relayed_path
from relay.client.direct.interfaces import AttemptResult, DirectPath, PathOwner
from relay.client.direct.sequencing import FrameEncoding, Line, SequencedChannel
from relay.client.direct.timers import Timers
from relay.client.driver import Driver
from relay.errors import ConnectionClosed, NoReceiver, RelayError, RemoteProtocolError
from relay.wire import kinds
from relay.wire.message import Message

AGAIN_S: Final = (0.5, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0, 120.0, 300.0)
"""Before the next attempt, by how many have failed in a row."""
REPEAT_S: Final = 1.0
"""After the node has refused a batch for the moment; also between two looks at the session."""
ATTEMPTS_KEPT: Final = 16
HASTE_S: Final = 4.0
"""No caller that keeps its pauses begins ``ATTEMPTS_KEPT`` in this time; each costs the callee sockets and probes."""


class PathListener(Protocol):
    """The conversation above."""

    def frame(self, frame: bytes) -> None:
        """The next one of the other side. Raises ``RemoteProtocolError``."""

    def progressed(self) -> None:
        """Frames may have been confirmed, and there may be room."""

    def moved(self) -> None:
        """``PathSelector.direct`` has changed."""

    def ended(self, error: RelayError | None) -> None:
        """It is over; None when one side has closed it."""


class PathSelector:
    """``make`` makes an attempt; None: there can be no direct way. ``attempts``: how the last ones ended."""

    def __init__(
        self,
        driver: Driver,
        call: str,
        calling: bool,
        form: FrameEncoding,
        make: Callable[[PathOwner], DirectPath] | None,
        to: PathListener,
    ) -> None:
        self._options = options = driver.core.options.direct
        self.counted = SequencedChannel(self._write, to.frame, relayed_path.WINDOW_BYTES, options.held_bytes_max)
        self.node = relayed_path.RelayedPath(driver, call, form, self._refused)
        self.direct = False
        self.over = False
        self.attempts: deque[AttemptResult] = deque(maxlen=ATTEMPTS_KEPT)
        self._driver = driver
        self._call = call
        self._calling = calling
        self._make = make
        self._to = to
        self._timers = Timers(driver.runtime)
        self._session = self._session_now()
        self._relayed = True  # the node knows the call
        self._way: DirectPath | None = None
        self._generation = 0
        self._begun: deque[float] = deque(maxlen=ATTEMPTS_KEPT)
        self._failures = 0
        self._flushing = False

    def start(self) -> None:
        """Begin."""
        self._watch()
        if self._calling:
            self._attempt()

    def signalled(self, text: bytes) -> None:
        """A signal has come through the node."""
        try:
            signal = msgspec.json.decode(text, type=dict[str, Any])
            generation = msgspec.convert(signal.get("generation"), int)
            if generation > self._generation and not self._calling:
                self._begun.append(now := self._driver.runtime.now())
                if len(self._begun) == ATTEMPTS_KEPT and now - self._begun[0] < HASTE_S:
                    raise RemoteProtocolError(f"{ATTEMPTS_KEPT} attempts within {HASTE_S:g} s")
                self._generation = generation - 1
                self._attempt()
            if generation == self._generation and self._way is not None:
                self._way.signalled(signal)
        except (msgspec.MsgspecError, RemoteProtocolError) as error:
            self.end(RemoteProtocolError(f"the other side's signals are refused: {error}"))

    def unreachable(self, error: RelayError | None = None) -> None:
        """The node has forgotten the call."""
        self._relayed = False
        self.node.clear()
        if not self.direct:
            self.end(error)

    def end(self, error: RelayError | None) -> None:
        """End it here; the other side is told what has arrived, and of the end."""
        if self.over:
            return
        self.over = True
        self.counted.report()
        if self._way is not None:
            self._way.flush()
        if self._relayed:
            self.node.clear()
            self.node.write((0, self.counted.received, b""))
            self.node.flush(everything=True)
            relayed_path.ask(self._driver, Message(kinds.PULL, "$direct.end", self._call.encode(), kinds.TEXT))
        if self._way is not None:
            self._way.close()
        self._timers.stop()
        self._to.ended(error)

    # --- ``way.Owner`` --------------------------------------------------------------------------------------------

    def signal(self, signal: dict[str, Any]) -> None:
        """Tell the other side's way. One that is lost costs this attempt."""
        body = f"{self._call} ".encode() + msgspec.json.encode({"generation": self._generation, **signal})
        relayed_path.ask(self._driver, Message(kinds.PULL, "$direct.signal", body, kinds.TEXT))

    def tried(self, attempt: AttemptResult) -> None:
        """The way stands, or will not."""
        self.attempts.append(attempt)
        if attempt.opened:
            self._failures = 0
            self._use(True)
        else:
            self.broken()

    def broken(self) -> None:
        """There is no direct way."""
        self._way = None
        if not self._relayed:
            self.end(None)
            return
        self._use(False)
        if self._calling:
            self._timers.after("attempt", AGAIN_S[min(self._failures, len(AGAIN_S) - 1)], self._attempt)
            self._failures += 1

    def heard(self, lines: list[Line]) -> None:
        """They came, by either way; with none, what was held for a pause is handed on."""
        try:
            for line in lines:
                if not self.over:
                    self.counted.take(line)
            self.counted.hand_on()
        except RemoteProtocolError as error:
            self.end(error)
        self.soon()
        self._to.progressed()

    def soon(self) -> None:
        """Report and send when what runs now has returned."""
        if not self._flushing:
            self._flushing = True
            self._timers.after("flush", 0, self._flush)

    # --- inside ---------------------------------------------------------------------------------------------------

    def _attempt(self) -> None:
        if self._make is None or not self._relayed:
            return
        if self._way is not None:
            self._way.close()
        self._generation += 1
        self._way = way = self._make(self)
        self._use(False)
        if not self.over:
            way.start()

    def _use(self, direct: bool) -> None:
        if direct != self.direct and not self.over:
            self.direct = direct
            self.node.clear()
            self.counted.again(self._options.window_bytes if direct else relayed_path.WINDOW_BYTES)
            self._to.moved()
            self._to.progressed()

    def _write(self, line: Line) -> None:
        if not (self.direct and self._way is not None and self._way.write(line)):
            self.node.write(line)
        self.soon()

    def _flush(self) -> None:
        self.counted.report()
        self._flushing = False
        self.node.flush()
        if self._way is not None:
            self._way.flush()

    def _refused(self, error: RelayError) -> None:
        if self.over:
            return
        if isinstance(error, NoReceiver):
            self.unreachable()
        elif not error.temporary:
            self.unreachable(error)
        else:
            window = self._options.window_bytes
            self._timers.after(
                "repeat", REPEAT_S, lambda: self.counted.again(window if self.direct else relayed_path.WINDOW_BYTES)
            )

    def _session_now(self) -> str:
        welcome = self._driver.core.link.welcome
        return "" if welcome is None else welcome.session

    def _watch(self) -> None:
        """A call ends with the session, and the node cannot say so to the next."""
        if self._session_now() == self._session:
            self._timers.after("watch", REPEAT_S, self._watch)
        else:
            self.unreachable(ConnectionClosed("the conversation has ended with the session"))
