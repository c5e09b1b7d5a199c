"""The core's view of one stream connection: frames out through an outbox, pauses by reason, and an orderly close.

    send ──▶ outbox ──▶ transport            close:  what waits is written ─▶ our half is closed ─▶ the peer closes
    pause("rate"), pause("hook")                                               (TLS: close_notify)   or the time is up:
    resume("rate")  ─▶ still paused                                                                  abort

Closing lingers: until the peer has closed too, what it still sends is read and forgotten, ``LINGER_BYTES_MAX`` at most.
Closing a socket with unread input would make the kernel answer with a reset, and a reset takes the goodbye frame away
from a peer that has not read it yet. Considered and not taken: ``loseConnection`` at once, which loses the goodbye of
every peer that was sending, that is, of all that are closed for what they send.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.core.sessions.outbox import CONTROL, JOIN_BYTES_MAX, BufferedPeer, Outbox, WriteThroughOutbox
from relay.dialects.base import DialectProtocol
from relay.errors import Unsupported
from relay.interfaces import IPeer
from relay.protocols.dialect_output import StreamOutput
from relay.protocols.send_buffer import hold_little
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.protocols.listener_context import PendingConnection, StreamTransport
    from relay.util.timer_wheel import TimerCall
    from relay.wire.contracts import Dialect, Frame
    from relay.wire.message import Message

LINGER_BYTES_MAX: Final = 1_048_576
"""What is read and forgotten from a peer that was closed; one that goes on sending is cut off."""

SECURE: Final = frozenset(("tls", "wss", "https"))
"""Labels of transports inside of TLS: they have a close of their own and know no half-close."""

NOT_PAUSED: Final[frozenset[str]] = frozenset()


@implementer(IPeer)
class Peer(BufferedPeer):
    """See the module. ``transport`` and ``dialect`` are labels; ``ended``: why it was closed, '' before.

    ``write``: where the outbox writes to, when that is not ``io`` itself.
    """

    __slots__ = (
        "_deadline", "_entrance", "_forgotten_bytes", "_io", "_line", "_orderly", "_pauses", "address", "apart",
        "certificate", "dialect", "fits", "fresh", "key", "listener", "local", "loose", "machine", "transport",
    )  # fmt: skip

    carrier = 0
    """Added to the encodings of machines."""

    def __init__(
        self,
        arrival: PendingConnection,
        io: StreamTransport,
        transport: str,
        dialect: Dialect,
        write: Callable[[bytes], object] | None = None,
    ) -> None:
        entrance = arrival.entrance
        self.transport = transport
        self.dialect = dialect.name
        self.encode: Callable[[Message], Frame] = dialect.encode
        self.machine = dialect if isinstance(dialect, DialectProtocol) else None
        # What all get of a machine is framed by the transport, too, so it is shared with those of the same one.
        self.encoding = dialect.encoding + (0 if self.machine is None else self.carrier)
        self.address = arrival.host
        self.listener = entrance.name
        self.certificate = arrival.certificate
        self.key = arrival.key
        self.local = arrival.local
        self.loose: Callable[[bytes, str | None], bool | None] | None = None
        self.apart = 0
        self.fits = 0
        """The largest frame that the transport carries; 0: any."""
        self.ended = ""
        self.fresh = False
        self._orderly = False
        slow = entrance.listener.slow or entrance.slow
        # Relay's reactor says that it joins writes; what is compressed or encrypted on its way is joined before.
        straight = write is None and transport not in SECURE and getattr(io, "joins_writes", False)
        box = WriteThroughOutbox if straight else Outbox
        self.outbox = box(entrance.flusher, write or io.write, slow, self._overflow)
        # A method that only called the outbox's would cost a sixth of each delivery.
        self.send: Callable[..., None] = self.outbox.send
        self._line: StreamOutput | None = None
        if self.machine is not None:
            self._line = self.machine.line = self.line(self.machine, write is not None)
            self.send = self._line.send
            if arrival.certificate:
                self.machine.certificate = arrival.certificate
        self._entrance = entrance
        self._io: StreamTransport | None = io
        self._pauses = NOT_PAUSED
        self._deadline: TimerCall | None = None
        self._forgotten_bytes = 0
        if slow.policy != "disconnect":
            self.freshen()

    def line(self, machine: DialectProtocol, whole: bool) -> StreamOutput:
        """What a machine writes to here."""
        return StreamOutput(machine, self.outbox)

    def queued_bytes(self) -> int:
        """What waits to be handed to the transport."""
        return self.outbox.queued_bytes

    def unsent(self) -> int:
        """Session frames certainly never handed to the transport; 0 while it is there, they may still be written.

        0, too, where a machine may have written several frames for one of the session's, or none.
        """
        return self.outbox.unsent() if self.machine is None else 0

    def watch(self, overflowed: Callable[[], None], skip_frame: Callable[[int], Frame]) -> None:
        """The core's part in the slow-consumer policy; nothing is called after the transport was lost."""
        if self._io is not None:
            self.outbox.on_overflow = overflowed
            # Other protocols have no words for a gap: it is counted, and no more.
            self.outbox.skip_frame = skip_frame if self.machine is None else _unsaid(skip_frame)

    def freshen(self) -> None:
        """Let what the client does not take yet wait in the outbox, where the newest replaces what was before it."""
        self.fresh = True
        # Who is paused as soon as the path takes no more has not fallen behind yet: in a tunnel, say.
        self.outbox.patient_bytes = JOIN_BYTES_MAX
        if self._io is not None:
            hold_little(self._io, self._entrance.limits.unsent_bytes_max)

    def pause(self, why: str) -> None:
        """Stop reading for one more reason. What was already read is still delivered."""
        if self._io is None or self.ended:
            return
        if not self._pauses:
            self._io.pauseProducing()
        self._pauses |= {why}

    def resume(self, why: str) -> None:
        """One reason less; reads again when it was the last."""
        if why in self._pauses:
            self._pauses -= {why}
            if not self._pauses and self._io is not None:
                self._io.resumeProducing()

    async def challenge(self, question: Any) -> Any:
        """See ``IPeer``. It is read only until its answer has come."""
        if self._line is None:
            raise Unsupported(f"{self.dialect} has no challenges")
        asked = self._line.ask(question)
        self.resume("auth")
        try:
            return await asked
        finally:
            self.pause("auth")

    def close(self, reason: int, text: str = "") -> None:
        """Write what waits, close, and cut the peer off after ``close_timeout_s`` or when it sends on and on."""
        if not self.ended:
            name, _ = kinds.CLOSE_REASONS.get(reason, (str(reason), False))
            self.end(f"closed: {name}", self.last_frame(reason, text or name))

    # --- for the protocol that owns this peer -----------------------------------------------------------------------

    def last_frame(self, reason: int, text: str) -> bytes:
        """What the transport itself has to say at the end; b'' for nothing."""
        return b""

    def end(self, why: str, last: bytes, orderly: bool = False) -> None:
        """Begin to close, with ``last`` as the last bytes; ``why`` is for the log, ``orderly``: the peer asked."""
        io = self._io
        if io is None or self.ended:
            return
        self.ended = why
        self._orderly = orderly
        if last:
            self.outbox.send(last, None, CONTROL)
        self.outbox.close()
        io.unregisterProducer()
        if self._pauses:
            # The peer's end is noticed only while reading.
            self._pauses = NOT_PAUSED
            io.resumeProducing()
        entrance = self._entrance
        self._deadline = entrance.wheel.after(entrance.timing.close_timeout_s, io.abortConnection)
        lose_half = None if self.transport in SECURE else getattr(io, "loseWriteConnection", None)
        if lose_half is not None:
            lose_half()
        else:
            io.loseConnection()

    def forget(self, data: bytes) -> None:
        """Something came after ``close``."""
        self._forgotten_bytes += len(data)
        if self._forgotten_bytes > LINGER_BYTES_MAX and self._io is not None:
            self._io.abortConnection()

    def gone(self, reason: Failure) -> tuple[str, bool]:
        """The transport is lost: let go of everything. Returns the arguments of ``IConnection.lost``."""
        self.outbox.abandon()
        if self._line is not None:
            self._line.gone()
        self._io = None
        self._pauses = NOT_PAUSED
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
        if self.ended:
            return self.ended, self._orderly
        return reason.getErrorMessage(), reason.check(ConnectionDone) is not None

    def _overflow(self) -> None:
        # Before there is a session: nobody else is told.
        self.close(kinds.SLOW_CONSUMER)


def _unsaid(skip_frame: Callable[[int], Frame]) -> Callable[[int], bytes]:
    """``skip_frame`` for who counts only."""

    def skipped(count: int) -> bytes:
        skip_frame(count)
        return b""

    return skipped
