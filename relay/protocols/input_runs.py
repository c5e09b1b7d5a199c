"""Hands a connection's input to the core as runs that the core can take.

A decoder forms the longest runs that it can. If the core cannot handle one of them at once, it is divided here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from relay.dialects.base import RunReader
from relay.errors import RemoteProtocolError
from relay.interfaces import IConnection
from relay.wire.frame_decoder import FrameDecoder
from relay.wire.message import Message
from relay.wire.runs import Run, alone


class Input:
    """Some input of one connection. It is decoded only as far as it is taken, so a turn can end after any run."""

    __slots__ = ("_parts",)

    def __init__(self) -> None:
        self._parts: list[Run] | None = None
        """The rest of a divided run, in reverse order."""

    def take_run(self, connection: IConnection) -> Run | None:
        """Return the next run for ``connection``, or None if no more can be decoded."""
        run = self._parts.pop() if self._parts and self._is_wanted() else self._decode_run()
        if run is None or run.count == 1:
            return run
        length = connection.run_length(run)
        if length == run.count:
            return run

        parts = run.split(length)
        parts.reverse()
        self._parts = parts = (self._parts or []) + parts
        return parts.pop()

    def _is_wanted(self) -> bool:
        """Return whether the decoder would still read the messages that it has read ahead."""
        return True

    def _decode_run(self) -> Run | None:
        raise NotImplementedError


class FrameInput(Input):
    """Frames of relay's own protocol."""

    __slots__ = ("_decoder", "_frames", "_position")

    def __init__(self, decoder: FrameDecoder, frames: list[bytes]) -> None:
        super().__init__()
        self._decoder = decoder
        self._frames = frames
        self._position = 0

    def _decode_run(self) -> Run | None:
        if self._position == len(self._frames):
            return None
        try:
            run = self._decoder.read_run(self._frames, self._position)
        except RemoteProtocolError as error:
            self._decoder.failed = error
            return None
        self._position += run.count
        return run


class DialectInput(Input):
    """The messages that any other dialect has made of some input."""

    __slots__ = ("_messages", "_reader")

    def __init__(self, dialect: object, messages: Iterable[Message]) -> None:
        super().__init__()
        is_lazy = not isinstance(messages, tuple)
        self._reader = dialect if is_lazy and isinstance(dialect, RunReader) else None
        self._messages: Iterator[Message] = iter(messages)

    def _is_wanted(self) -> bool:
        return self._reader is None or not self._reader.has_stopped_reading()

    def _decode_run(self) -> Run | None:
        for message in self._messages:
            run = alone(message)
            if self._reader is not None:
                self._reader.extend_run(run)
            return run
        return None
