"""Defines ``BasePeer``, the class of every ``IPeer`` that the core is given.

Compiled code reads the attributes of a known class directly, and calls its methods without looking them up. It could do
neither through an interface.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from mypy_extensions import mypyc_attr
from zope.interface import classImplements

from relay.interfaces import IPeer
from relay.wire.binary import encode_binary_run
from relay.wire.contracts import BINARY_STREAM, WS_BINARY, WS_JSON, BoundedDialect, Frame
from relay.wire.runs import Run
from relay.wire.text import encode_json_run

if TYPE_CHECKING:
    from relay.core.sessions.send_buffer import SendBuffer
    from relay.dialects.base import DialectProtocol
    from relay.wire.message import Message


@mypyc_attr(allow_interpreted_subclasses=True)
class BasePeer:
    """The core's handle on one connection. ``IPeer`` describes most of its attributes and methods.

    Attributes:
        outbox: The queue of outgoing frames.
        decoder: What decodes the client's messages, if it has a limit on their size that a user's budget can lower.
        fits: The largest frame that the transport can carry, or 0 for no limit.
        fresh: Whether ``freshen`` has been called.
        ended: The reason why the connection was closed, or "" while it is open.
    """

    __slots__ = (
        "address",
        "apart",
        "certificate",
        "decoder",
        "dialect",
        "encode",
        "encoding",
        "ended",
        "fits",
        "fresh",
        "key",
        "listener",
        "local",
        "loose",
        "machine",
        "outbox",
        "transport",
    )

    def __init__(
        self, transport: str, dialect: str, encoding: int, encode: Callable[[Message], Frame], outbox: SendBuffer
    ) -> None:
        self.transport = transport
        self.dialect = dialect
        self.encoding = encoding
        self.encode = encode
        self.outbox = outbox
        self.decoder: BoundedDialect | None = None
        self.machine: DialectProtocol | None = None
        self.address = ""
        self.listener = ""
        self.certificate = ""
        self.key = ""
        self.local = False
        self.loose: Callable[[bytes, str | None], bool | None] | None = None
        self.apart = 0
        self.fits = 0
        self.fresh = False
        self.ended = ""

    def takes_runs(self) -> bool:
        """Return whether ``send`` accepts several frames as one. A paused outbox must count and drop them singly."""
        return self.encoding in (BINARY_STREAM, WS_BINARY, WS_JSON) and not self.outbox.paused

    def encode_run(self, run: Run) -> Frame:
        """Encode a run for ``send``. Unless the peer ``takes_runs``, it must be a run of one."""
        if self.encoding == WS_JSON:
            return encode_json_run(run)
        if self.encoding in (BINARY_STREAM, WS_BINARY):
            return encode_binary_run(run, in_websocket=self.encoding == WS_BINARY)
        return self.encode(run.first)

    def send(self, frame: Frame, key: str | None = None, flags: int = 0) -> None:
        self.outbox.send(frame, key, flags)

    def queued_bytes(self) -> int:
        return self.outbox.queued_bytes

    def memory_bytes(self) -> int:
        """Estimate the memory of the output that has not left the process."""
        return self.outbox.memory_bytes()

    def freshen(self) -> None:
        """Keep unsent output in the outbox, where newer messages can still replace older ones."""
        self.fresh = True

    def is_reading_paused(self) -> bool:
        """Return whether the node has stopped reading from the client."""
        return False

    def ping_for_receipt(self, seq: int) -> bool:
        """Ping a client of another protocol so that its answer arrives as a pong with ``seq``, or return False."""
        return False

    def abort(self) -> None:
        """Drop the connection and its unsent output."""
        self.outbox.abandon()

    def unsent(self) -> int:
        return self.outbox.unsent()

    def hung_up(self) -> bool:
        return False

    def watch(self, overflowed: Callable[[], None], skip_frame: Callable[[int], Frame]) -> None:
        raise NotImplementedError

    def challenge(self, question: Any) -> Awaitable[Any]:
        raise NotImplementedError

    def pause(self, why: str) -> None:
        raise NotImplementedError

    def resume(self, why: str) -> None:
        raise NotImplementedError

    def close(self, reason: int, text: str = "") -> None:
        raise NotImplementedError


classImplements(BasePeer, IPeer)
