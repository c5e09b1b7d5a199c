"""Switches a conversation between the relayed and direct paths, and schedules attempts to open a direct one.

::

    relayed ── an attempt succeeds ──▶ direct ── silent or closed ──▶ relayed ── the caller backs off and retries

The relayed path goes through the node. The caller, which is the client that started the conversation, gives each
attempt a number (``generation``). When the other client sees a higher number, it abandons its current attempt and
starts a new one.

If either client loses its session, the relayed path is *interrupted* until the clients have rejoined the call. A
conversation fails if it has no working path for ``rejoin_timeout_s``. A direct path does not count while the node
denies the rejoining.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

import msgspec

from relay.client.direct import relayed_path
from relay.client.direct._rejoin import _Rejoiner
from relay.client.direct.interfaces import AttemptResult, DirectPath, PathOwner
from relay.client.direct.sequencing import FrameEncoding, Line, SequencedChannel
from relay.client.direct.timers import Timers
from relay.client.driver import Driver
from relay.client.events import compose
from relay.errors import ConnectionClosed, NoReceiver, RelayError, RemoteProtocolError
from relay.util.cycles import weak_callback
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.signaling import _REPORT_PATH

AGAIN_S: Final = (0.5, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0, 120.0, 300.0)
"""The delay before the next attempt, indexed by the number of consecutive failures."""
REPEAT_S: Final = 1.0
"""The retry delay after the node temporarily rejects a batch of records.

This is also how often the conversation checks whether the client has a new session.
"""
ATTEMPTS_KEPT: Final = 16
HASTE_S: Final = 4.0
"""The conversation is ended if the caller makes too many attempts (``ATTEMPTS_KEPT``) within this many seconds.

Such a caller is not backing off, and each attempt forces the other client to open sockets and send probes.
"""
_ERROR_CHARACTERS_MAX: Final = 200
_REPORT_S: Final = 1.0
"""The minimum time between two reports of the path. Shorter conversations are not reported."""


class PathListener(Protocol):
    """Receives the events of a ``PathSelector``."""

    def frame(self, frame: bytes) -> None:
        """Handle the next frame from the other client. Raises ``RemoteProtocolError``."""

    def progressed(self) -> None:
        """Called when frames may have been acknowledged, or when space may have become free in the send window."""

    def moved(self) -> None:
        """Called when ``PathSelector.direct`` changes."""

    def ended(self, error: RelayError | None) -> None:
        """Called when the conversation ends. ``error`` is None if either side closed it."""


class _EndedListener:
    """Ignores the events that follow the end of a conversation."""

    def frame(self, frame: bytes) -> None:
        pass

    def progressed(self) -> None:
        pass

    def moved(self) -> None:
        pass

    def ended(self, error: RelayError | None) -> None:
        pass


class PathSelector:
    """Sends a conversation's frames on the best available path.

    Args:
        make: A factory for direct path attempts. It is None if only the relayed path can be used.
        _rejoiner: None if the other client cannot rejoin a call.

    Attributes:
        attempts: The results of recent attempts.
    """

    def __init__(
        self,
        driver: Driver,
        call: str,
        calling: bool,
        form: FrameEncoding,
        make: Callable[[PathOwner], DirectPath] | None,
        to: PathListener,
        *,
        _rejoiner: _Rejoiner | None = None,
    ) -> None:
        self._options = options = driver.core.options.direct
        self.counted = SequencedChannel(self._write, to.frame, relayed_path.WINDOW_BYTES, options.held_bytes_max)
        self.node = relayed_path.RelayedPath(driver, call, form, weak_callback(self._handle_relay_error))
        self.direct = False
        self.over = False
        self.attempts: deque[AttemptResult] = deque(maxlen=ATTEMPTS_KEPT)
        self._driver = driver
        self._call_id = call
        self._is_caller = calling
        self._path_factory = make
        self._listener = to
        self._timers = Timers(driver.runtime)
        self._session = self._current_session_id()
        self._welcome = driver.core.link.welcome  # Each connection has its own.
        self.can_relay = True  # False once the relayed path has ended for good.
        self._relay_error: RelayError | None = None  # Why it has ended, unless the other client closed it.
        self._rejoiner = _rejoiner
        self._is_interrupted = False
        self._seconds_without_path = 0.0
        self._path: DirectPath | None = None
        self._generation = 0
        self._attempt_times: deque[float] = deque(maxlen=ATTEMPTS_KEPT)
        self._failures = 0
        self._is_flush_scheduled = False
        self._last_report: tuple[str, str] | None = None

    def start(self) -> None:
        """Start monitoring the session and, on the calling side, start the first attempt."""
        self._check_session()
        self._timers.after("report", _REPORT_S, self._report_path)
        if self._is_caller:
            self._start_attempt()

    def signalled(self, text: bytes) -> None:
        """Handle a signal (a message for setting up a direct path) that the node forwarded from the other client."""
        try:
            signal = msgspec.json.decode(text, type=dict[str, Any])
            if "error" in signal:
                self.can_relay = False
                self.end(ConnectionClosed(f"the conversation has failed on the other side: {signal['error']}"))
                return
            generation = msgspec.convert(signal.get("generation"), int)
            if generation > self._generation and not self._is_caller:
                now = self._driver.runtime.now()
                self._attempt_times.append(now)
                if len(self._attempt_times) == ATTEMPTS_KEPT and now - self._attempt_times[0] < HASTE_S:
                    raise RemoteProtocolError(f"{ATTEMPTS_KEPT} attempts within {HASTE_S:g} s")
                self._generation = generation - 1
                self._start_attempt()
            if generation == self._generation and self._path is not None:
                self._path.signalled(signal)
        except (msgspec.MsgspecError, RemoteProtocolError) as error:
            self.end(RemoteProtocolError(f"the other client sent invalid signals: {error}"))

    def unreachable(self, error: RelayError | None = None) -> None:
        """Stop using the relayed path because the node no longer knows the conversation."""
        if not self.can_relay:
            return
        if error is not None:
            self._send_end(error)
        self.can_relay = False
        self._relay_error = error
        self._stop_rejoining()
        self.node.clear()
        if not self.direct:
            self.end(error)

    def end(self, error: RelayError | None) -> None:
        """End the conversation, sending a final acknowledgement and notifying the other client."""
        if self.over:
            return
        self.over = True

        self.counted.report()
        if self._path is not None:
            self._path.flush()
        if self.can_relay:
            self.node.clear()
            final_ack = (0, self.counted.received, b"")
            self.node.write(final_ack)
            self.node.flush(everything=True)
            self._send_end(error)

        if self._path is not None:
            self._path.close()
        self._timers.stop()
        if self._rejoiner is not None:
            self._rejoiner.close()
        self._listener.ended(error)

        # These lead back here, and would keep the conversation's buffers until a full collection.
        self._listener = _EndedListener()
        self._path = None
        self.counted.write = weak_callback(self._write)
        self.counted.deliver = self._listener.frame

    # --- PathOwner --------------------------------------------------------------------------------------------------

    def signal(self, signal: dict[str, Any]) -> None:
        """Send a signal to the other client. If it is lost, the current attempt fails."""
        body = f"{self._call_id} ".encode() + msgspec.json.encode({"generation": self._generation, **signal})
        relayed_path.request_from_node(self._driver, Message(kinds.PULL, "$direct.signal", body, kinds.TEXT))

    def tried(self, attempt: AttemptResult) -> None:
        """Record the result of an attempt, and switch to the direct path if it opened."""
        self.attempts.append(attempt)
        if attempt.opened:
            self._failures = 0
            self._switch_path(direct=True)
        else:
            self.broken()

    def broken(self) -> None:
        """Fall back to the relayed path and, on the calling side, schedule another attempt."""
        self._path = None
        if not self.can_relay:
            self.end(self._relay_error)
            return

        self._switch_path(direct=False)
        if self._is_caller:
            delay_s = AGAIN_S[min(self._failures, len(AGAIN_S) - 1)]
            self._timers.after("attempt", delay_s, self._retry_attempt)
            self._failures += 1

    def heard(self, lines: list[Line]) -> None:
        """Process the records that arrived on either path.

        Call this with an empty list to deliver the frames that were buffered during a pause.
        """
        try:
            for record in lines:
                if not self.over:
                    self.counted.take(record)
            self.counted.hand_on()
        except RemoteProtocolError as error:
            self.end(error)
        self.soon()
        self._listener.progressed()

    def soon(self) -> None:
        """Schedule an acknowledgement and a flush for the next event loop iteration."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._timers.after("flush", 0, self._flush)

    # --- internals --------------------------------------------------------------------------------------------------

    def _report_path(self) -> None:
        """Tell the node which path is in use, if that has changed."""
        self._timers.after("report", _REPORT_S, self._report_path)
        if not self.can_relay or self._is_interrupted or self._driver.core.link.state != "ready":
            return
        path = "direct" if self.direct else "node"
        reason = self._explain_path()
        if (path, reason) != self._last_report:
            self._last_report = path, reason
            report = {"call": self._call_id, "path": path, "reason": reason}
            relayed_path.request_from_node(self._driver, compose(kinds.PULL, _REPORT_PATH, report, {}))

    def _explain_path(self) -> str:
        if not self._options.attempts:
            return "direct paths are turned off in a client (direct.attempts)"
        if self._path_factory is None:
            return "a Python client needs aiortc to reach a browser directly"
        if not self.attempts:
            return "no attempt to open a direct path has finished yet"

        attempt = self.attempts[-1]
        if attempt.opened and not self.direct:
            return "the direct path broke"
        method = "WebRTC" if attempt.method == "webrtc" else f"hole punching ({attempt.method})"
        if attempt.opened:
            return f"{method} succeeded"
        if "silent" in (attempt.own, attempt.other):
            return f"{method} failed: a client reaches no STUN server, so UDP may be blocked"
        if attempt.own:
            return f"{method} failed between NATs of the types {attempt.own} and {attempt.other}"
        return f"{method} failed"

    def probe_node(self) -> None:
        self._driver.expect_traffic()

    def _send_end(self, error: RelayError | None) -> None:
        if error is not None and self._rejoiner is not None:
            self.signal({"error": str(error)[:_ERROR_CHARACTERS_MAX]})
        end = Message(kinds.PULL, "$direct.end", self._call_id.encode(), kinds.TEXT)
        relayed_path.request_from_node(self._driver, end)

    def interrupt_relaying(self) -> None:
        """Start rejoining the call, because the node no longer knows it."""
        if self._is_interrupted or not self.can_relay:
            return
        if self._rejoiner is None:
            self.unreachable(ConnectionClosed("a session was lost, and the other client cannot rejoin a conversation"))
            return
        self._is_interrupted = True
        self.node.clear()
        self._rejoiner.start()

    def resume_relaying(self) -> None:
        """Resend what may have been lost, now that the call has been rejoined."""
        if self.over:
            self._send_end(ConnectionClosed("it was closed while it was interrupted"))
            return
        self._session = self._current_session_id()
        self._is_interrupted = False
        self._last_report = None  # The node keeps nothing of the call from before the rejoin.
        self.node.clear()
        self._retransmit()
        self._reset_backoff()

    def _reset_backoff(self) -> None:
        """Try for a direct path soon, because the earlier attempts may have failed on another network."""
        if self._is_caller and not self.direct:
            self._failures = 0
            self._timers.after("attempt", AGAIN_S[0], self._retry_attempt)

    def _stop_rejoining(self) -> None:
        if self._rejoiner is not None:
            self._rejoiner.stop()

    @property
    def is_dependable(self) -> bool:
        """Whether the conversation has a working path, and could outlive its direct path."""
        return self.can_relay and (self.direct or not self._is_interrupted)

    def _retry_attempt(self) -> None:
        if not self.direct and not self._is_interrupted:
            self._start_attempt()

    def _start_attempt(self) -> None:
        if self._path_factory is None or not self.can_relay:
            return
        if self._path is not None:
            self._path.close()

        self._generation += 1
        self._path = path = self._path_factory(self)
        self._switch_path(direct=False)
        if not self.over:
            path.start()

    def _switch_path(self, direct: bool) -> None:
        if direct != self.direct and not self.over:
            self.direct = direct
            self.node.clear()
            self._retransmit()
            self._listener.moved()
            self._listener.progressed()

    def _retransmit(self) -> None:
        """Resend all unacknowledged frames on the current path."""
        window_bytes = self._options.window_bytes if self.direct else relayed_path.WINDOW_BYTES
        self.counted.again(window_bytes)

    def _write(self, record: Line) -> None:
        is_written = False
        if self.direct and self._path is not None:
            is_written = self._path.write(record)
        if not is_written and not self._is_interrupted:
            self.node.write(record)
        self.soon()

    def _flush(self) -> None:
        self.counted.report()
        self._is_flush_scheduled = False
        self.node.flush()
        if self._path is not None:
            self._path.flush()

    def _handle_relay_error(self, error: RelayError) -> None:
        if self.over:
            return
        if isinstance(error, NoReceiver):
            self.interrupt_relaying()
        elif self._driver.core.closing:
            return  # The conversation is about to end with the client.
        elif not error.temporary:
            self.unreachable(error)
        else:
            self._timers.after("repeat", REPEAT_S, self._retransmit)

    def _current_session_id(self) -> str:
        welcome = self._driver.core.link.welcome
        return "" if welcome is None else welcome.session

    def _check_session(self) -> None:
        """Check periodically whether the client has a new session, or has been without a path for too long."""
        self._timers.after("watch", REPEAT_S, self._check_session)
        if self._current_session_id() != self._session:
            self.interrupt_relaying()

        link = self._driver.core.link
        if link.welcome is not self._welcome and self._path is None:  # An attempt that is under way may finish first.
            self._welcome = link.welcome
            self._reset_backoff()

        is_denied = self._is_interrupted and self._rejoiner is not None and self._rejoiner.is_denied
        if (self.direct and not is_denied) or (link.state == "ready" and not self._is_interrupted):
            self._seconds_without_path = 0.0
            return

        timeout_s = self._options.rejoin_timeout_s
        if not self._is_interrupted and link.welcome is not None:
            timeout_s = max(timeout_s, link.welcome.resume_window_ms / 1000)  # The session may still be resumed.
        if self._seconds_without_path >= timeout_s:
            text = f"the other client was unreachable for {timeout_s:g} s (direct.rejoin_timeout_s)"
            if self._is_interrupted and self._rejoiner is not None and self._rejoiner.last_error is not None:
                text += f": {self._rejoiner.last_error}"
            self.end(ConnectionClosed(text))
        self._seconds_without_path += REPEAT_S
