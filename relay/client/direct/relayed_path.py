"""Relays a conversation through the node, sending its records in batches with ``$direct.send`` calls."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from relay.client.direct.sequencing import BinaryEncoding, FrameEncoding, Line
from relay.client.driver import Driver
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.message import Message

WINDOW_BYTES: Final = 393_216
"""The size of the send window.

By default, the node buffers 1 MiB for each receiver. That buffer has space for two full windows of data: the original
transmission and one retransmission.
"""
BATCH_BYTES: Final = 131_072
BATCHES_MAX: Final = 4
LINE_BYTES: Final = 33
"""The maximum size of a record's header. A record consists of this header and one frame of the conversation."""
ENVELOPE_BYTES: Final = 512
"""The space reserved for the overhead of the ``$direct.send`` call that carries a batch."""


class ReplyWaiter:
    """A waiter that calls ``done(None)`` on success and ``done(error)`` on failure."""

    def __init__(self, done: Callable[[RelayError | None], object]) -> None:
        self.fail = done

    def succeed(self, reply: Message) -> None:
        self.fail(None)


def ask(driver: Driver, message: Message, done: Callable[[RelayError | None], object] = lambda _: None) -> None:
    """Send a request to the node immediately. No task is created, so requests are sent in the order of the calls."""
    try:
        driver.run(lambda now: driver.core.requests.ask(message, ReplyWaiter(done), now))
    except RelayError as error:
        done(error)


class RelayedPath:
    """The path through the node.

    Args:
        failed: Called with the error when a batch was, or may have been, lost.

    Attributes:
        frame_bytes_max: The size of the largest frame that fits in a batch.
    """

    def __init__(self, driver: Driver, call: str, form: FrameEncoding, failed: Callable[[RelayError], object]) -> None:
        welcome = driver.core.link.welcome
        assert welcome is not None
        self.frame_bytes_max = (welcome.limits.frame_bytes_max or 1_048_576) - ENVELOPE_BYTES
        self._driver = driver
        self._head = f"{call} ".encode()
        self._encoding = form
        self._codec = kinds.RAW if isinstance(form, BinaryEncoding) else kinds.TEXT
        self._failed = failed
        self._lines: deque[Line] = deque()
        self._batches = 0

    def write(self, line: Line) -> None:
        """Buffer a record until the next ``flush``."""
        if self._lines and not self._lines[-1][0]:
            self._lines.pop()  # Every record carries an acknowledgement, so a bare one is redundant.
        self._lines.append(line)

    def clear(self) -> None:
        """Discard the buffered records."""
        self._lines.clear()

    def flush(self, everything: bool = False) -> None:
        """Send the buffered records in batches.

        Sending stops when ``BATCHES_MAX`` batches are in flight, unless ``everything`` is true.
        """
        lines, limit = self._lines, min(BATCH_BYTES, self.frame_bytes_max)
        while lines and (everything or self._batches < BATCHES_MAX):
            batch = [lines.popleft()]
            size = len(batch[0][2])
            while lines and (size := size + len(lines[0][2]) + LINE_BYTES) < limit:
                batch.append(lines.popleft())
            self._batches += 1
            body = self._head + self._encoding.join(batch)
            ask(self._driver, Message(kinds.PULL, "$direct.send", body, self._codec), self._answered)

    def _answered(self, error: RelayError | None) -> None:
        self._batches -= 1
        if error is None:
            self.flush()
        else:
            self._lines.clear()
            self._failed(error)
