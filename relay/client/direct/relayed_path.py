"""The way of a conversation through the node: lines in batches, each a pull of ``$direct.send``."""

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
"""Under way through the node, which by default keeps 1 MiB for a receiver: also when all of it is sent again."""
BATCH_BYTES: Final = 131_072
BATCHES_MAX: Final = 4
LINE_BYTES: Final = 33
"""What a line has besides its frame, at most."""
ENVELOPE_BYTES: Final = 512
"""Of the frame that carries a batch."""


class ReplyWaiter:
    """As a waiter of the client's core: ``done(None)`` for an answer, else ``done(error)``."""

    def __init__(self, done: Callable[[RelayError | None], object]) -> None:
        self.fail = done

    def succeed(self, reply: Message) -> None:
        """The node has answered."""
        self.fail(None)


def ask(driver: Driver, message: Message, done: Callable[[RelayError | None], object] = lambda _: None) -> None:
    """Ask the node, now and in order with all else, without a task."""
    try:
        driver.run(lambda now: driver.core.requests.ask(message, ReplyWaiter(done), now))
    except RelayError as error:
        done(error)


class RelayedPath:
    """``failed(error)``: a batch has not arrived, or may not have. ``frame_bytes_max``: the largest that fits."""

    def __init__(self, driver: Driver, call: str, form: FrameEncoding, failed: Callable[[RelayError], object]) -> None:
        welcome = driver.core.link.welcome
        assert welcome is not None
        self.frame_bytes_max = (welcome.limits.frame_bytes_max or 1_048_576) - ENVELOPE_BYTES
        self._driver = driver
        self._head = f"{call} ".encode()
        self._form = form
        self._codec = kinds.RAW if isinstance(form, BinaryEncoding) else kinds.TEXT
        self._failed = failed
        self._lines: deque[Line] = deque()
        self._batches = 0

    def write(self, line: Line) -> None:
        """Send it with the next ``flush``."""
        if self._lines and not self._lines[-1][0]:
            self._lines.pop()  # each line says what a report does
        self._lines.append(line)

    def clear(self) -> None:
        """What waits need not be sent."""
        self._lines.clear()

    def flush(self, everything: bool = False) -> None:
        """Send what waits, ``BATCHES_MAX`` batches at a time unless ``everything`` is to go."""
        lines, most = self._lines, min(BATCH_BYTES, self.frame_bytes_max)
        while lines and (everything or self._batches < BATCHES_MAX):
            batch = [lines.popleft()]
            size = len(batch[0][2])
            while lines and (size := size + len(lines[0][2]) + LINE_BYTES) < most:
                batch.append(lines.popleft())
            self._batches += 1
            body = self._head + self._form.join(batch)
            ask(self._driver, Message(kinds.PULL, "$direct.send", body, self._codec), self._answered)

    def _answered(self, error: RelayError | None) -> None:
        self._batches -= 1
        if error is None:
            self.flush()
        else:
            self._lines.clear()
            self._failed(error)
