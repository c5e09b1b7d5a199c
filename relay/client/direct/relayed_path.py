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
_DEFAULT_FRAME_BYTES_MAX: Final = 1_048_576


class ReplyWaiter:
    """A waiter that calls ``done(None)`` on success and ``done(error)`` on failure."""

    def __init__(self, done: Callable[[RelayError | None], object]) -> None:
        self.fail = done

    def succeed(self, reply: Message) -> None:
        self.fail(None)


def request_from_node(
    driver: Driver, message: Message, done: Callable[[RelayError | None], object] = lambda _: None
) -> None:
    """Send a request to the node immediately. No task is created, so requests are sent in the order of the calls."""
    try:
        driver.run(lambda now: driver.core.requests.ask(message, ReplyWaiter(done), now))
    except RelayError as error:
        done(error)


class RelayedPath:
    """The path through the node.

    Args:
        failed: Called with the error when a batch was, or may have been, lost.
    """

    def __init__(self, driver: Driver, call: str, form: FrameEncoding, failed: Callable[[RelayError], object]) -> None:
        self._driver = driver
        self._body_prefix = f"{call} ".encode()
        self._encoding = form
        self._codec = kinds.RAW if isinstance(form, BinaryEncoding) else kinds.TEXT
        self._on_failure = failed
        self._records: deque[Line] = deque()
        self._batches_in_flight = 0

    @property
    def frame_bytes_max(self) -> int:
        """The size of the largest frame that fits in a batch, on the client's current node."""
        welcome = self._driver.core.link.welcome
        assert welcome is not None
        return (welcome.limits.frame_bytes_max or _DEFAULT_FRAME_BYTES_MAX) - ENVELOPE_BYTES

    def write(self, line: Line) -> None:
        """Buffer a record until the next ``flush``."""
        if self._records:
            last_number, _, _ = self._records[-1]
            if last_number == 0:
                self._records.pop()  # Every record carries an acknowledgement, so a bare one is redundant.
        self._records.append(line)

    def clear(self) -> None:
        """Discard the buffered records."""
        self._records.clear()

    def flush(self, everything: bool = False) -> None:
        """Send the buffered records in batches.

        Sending stops when ``BATCHES_MAX`` batches are in flight, unless ``everything`` is true.
        """
        records = self._records
        limit = min(BATCH_BYTES, self.frame_bytes_max)
        while records and (everything or self._batches_in_flight < BATCHES_MAX):
            _, _, frame = records[0]
            size = len(frame)
            batch = [records.popleft()]
            while records:
                _, _, frame = records[0]
                size += len(frame) + LINE_BYTES
                if size >= limit:
                    break
                batch.append(records.popleft())

            self._batches_in_flight += 1
            body = self._body_prefix + self._encoding.join(batch)
            request_from_node(
                self._driver, Message(kinds.PULL, "$direct.send", body, self._codec), self._handle_response
            )

        if self._batches_in_flight:
            self._driver.expect_traffic()

    def _handle_response(self, error: RelayError | None) -> None:
        self._batches_in_flight -= 1
        if error is None:
            self.flush()
        else:
            self._records.clear()
            self._on_failure(error)
