"""What the machines of other protocols write to (``relay.dialects.base.DialectOutput``): the outbox of their
connection.

the core ─▶ Line.send ─▶ Machine.send ─▶ Line.write ─▶ Outbox
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.core.sessions.outbox import CONTROL, LOOSE
from relay.wire.kinds import GOODBYE
from relay.wire.websocket import PING, server_frame, server_head

if TYPE_CHECKING:
    from relay.core.sessions.outbox import Outbox
    from relay.core.sessions.persistence import WriteBarrier
    from relay.core.sessions.session import Session
    from relay.dialects.base import DialectProtocol, SharedEncoding

log = Logger(namespace="relay.protocols.lines")

COPIED_BYTES_MAX: Final = 4096
"""A smaller body is copied behind its head: that costs less than a second frame in the outbox."""


class StreamOutput:
    """On a stream: bytes as they are."""

    __slots__ = ("_asked", "_ready", "_straight", "gate", "machine", "outbox", "session", "told")

    def __init__(self, machine: DialectProtocol, outbox: Outbox) -> None:
        self.machine = machine
        self._ready = machine.ready
        self.outbox = outbox
        self._straight = outbox.straight
        self.gate: WriteBarrier | None = None
        """Holds back what the client must not hear before something is stored."""
        self.session: Session | None = None
        """Whose the connection is, where that is stored."""
        self.told: Callable[[], object] | None = None
        """Else who hears of what has changed."""
        self._asked: Deferred[Any] | None = None

    def ask(self, question: Any) -> Deferred[Any]:
        """Challenge the client; fires with its answer."""
        self.machine.challenge(question)
        self._asked = Deferred()
        return self._asked

    def answered(self, answer: object) -> bool:
        """As ``Line``."""
        asked, self._asked = self._asked, None
        if asked is None or asked.called:
            return False
        asked.callback(answer)
        return True

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """``IPeer.send``: the machine writes what ``shared`` is for this client."""
        # Fast path: an event that many clients get as it is. One look-up in the other is half of what a delivery costs
        # here otherwise.
        frame = shared.frames.get(self._ready.get(shared.name))  # type: ignore[arg-type]  # None: no frame has it
        if frame is not None:
            outbox = self.outbox
            if self._straight is None or outbox.paused:
                outbox.send(frame, key, flags | LOOSE)
            else:
                self._straight(frame)
            return
        number = self._ready.get(shared.name)
        if number is not None:
            frame = shared.frames[number] = self.framed(shared.frame(number))
            self.outbox.send(frame, key, flags | LOOSE)
            return
        if self.gate is not None and shared.message.kind == GOODBYE:
            self.gate = None  # what it has not heard by now it asks for again
        try:
            self.machine.send(shared, key, flags)
        except Exception:  # noqa: BLE001 - logged; a machine's mistake costs its connection, not the other receivers
            log.failure("the dialect {dialect} cannot write {message}",
                        dialect=self.machine.name, message=shared.message.describe())  # fmt: skip
            self.overflow()

    def gone(self) -> None:
        """The transport is lost: let go of it."""
        self._straight = None
        self.machine.closed()

    def framed(self, frame: bytes) -> bytes:
        """``frame`` as the transport carries it."""
        return frame

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        """As ``Line``."""
        if self.gate is not None and self.gate.holds(head, body, key, flags):
            return
        outbox = self.outbox
        if len(body) <= COPIED_BYTES_MAX or outbox.paused:
            if self._straight is None or outbox.paused:
                outbox.send(head + body, key, flags)
            else:
                self._straight(head + body)
        else:
            # Together or not at all: what follows a head is never left out.
            outbox.send(head)
            outbox.send(body, None, CONTROL)

    def changed(self) -> None:
        """As ``Line``."""
        if self.session is not None and self.session.stored is not None:
            self.session.stored.changed()
        elif self.told is not None:
            self.told()

    def ping(self) -> None:
        """A stream has no ping of its own."""

    def overflow(self) -> None:
        """As ``Line``."""
        self.outbox.overflow()


class WebSocketOutput(StreamOutput):
    """On a WebSocket: each call is one message. ``whole``: its frames have to come in one piece, as Autobahn writes
    them anew."""

    __slots__ = ("opcode", "whole")

    def __init__(self, machine: DialectProtocol, outbox: Outbox, opcode: int, whole: bool) -> None:
        super().__init__(machine, outbox)
        self.opcode = opcode
        self.whole = whole

    def framed(self, frame: bytes) -> bytes:
        return server_frame(self.opcode, frame)

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        if self.gate is not None and self.gate.holds(head, body, key, flags):
            return
        if self.whole:
            self.outbox.send(server_frame(self.opcode, head + body), key, flags)
        else:
            super().write(server_head(self.opcode, len(head) + len(body)) + head, body, key, flags)

    def ping(self) -> None:
        """A ping frame (RFC 6455 section 5.5.2)."""
        self.outbox.send(server_frame(PING, b""), None, CONTROL)
