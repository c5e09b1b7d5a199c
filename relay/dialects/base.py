"""What a dialect of another protocol is made of: a machine without I/O for each connection.

    bytes ─▶ Machine.receive ─▶ Messages ─▶ the core
    the core ─▶ encode(message), once for all receivers ─▶ Shared ─▶ Machine.send: what is this client's own ─▶ Line

The contract is in ``docs/architecture.md``, "Dialects"; the rows are in ``relay.dialects.registry``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import count
from typing import Any, ClassVar, Final, Protocol, runtime_checkable

from relay.config import Limits, Listener, Timing
from relay.errors import RelayError, RemoteProtocolError, Unsupported
from relay.wire import kinds
from relay.wire.binary import FRAME_BYTES_MAX_AT_FIRST
from relay.wire.message import Message

ENCODINGS_FROM: Final = 8
"""Lower numbers are those of relay's own forms (``relay.wire.contracts``)."""

_encodings = count(ENCODINGS_FROM)


class ListenerSettings(Protocol):
    """What a machine may ask of the listener that it serves at."""

    listener: Listener
    limits: Limits
    timing: Timing
    common: dict[str, Any]
    """By protocol, what its connections share, those of other listeners too."""

    def random_bytes(self, size: int) -> bytes:
        """Unpredictable bytes."""

    def wall(self) -> float:
        """Unix time in seconds."""

    def warn(self, cause: str, sentence: str) -> None:
        """Say something in the log, now and then for each ``cause``."""


class DialectOutput(Protocol):
    """What a machine writes to; each call is a frame of its own where the transport has frames. ``gate`` and
    ``session`` are the core's: what holds writes back, and whose."""

    gate: Any
    session: Any

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        """Send ``head`` and ``body`` as one; a large ``body`` is not copied, so connections may share it.

        With the ``key`` and ``flags`` that ``DialectProtocol.send`` was given a slow client may miss it; without them
        it arrives, or the connection ends.
        """

    def ping(self) -> None:
        """Ask for a sign of life, where the transport has a way of its own to do so (WebSocket)."""

    def changed(self) -> None:
        """The machine's memory has changed by what the client sent."""

    def answered(self, answer: object) -> bool:
        """The client's answer to ``DialectProtocol.challenge``; False when nobody has asked."""

    def overflow(self) -> None:
        """The client does not take, or does not acknowledge, what it is sent: the connection ends as that of a slow
        one; its session waits for it."""


class DialectScheduler(Protocol):
    """What a machine may have done later; nothing of it happens once its connection has ended."""

    def tell(self, message: Message) -> None:
        """Hand ``message`` to the core in the next turn, as if the client had sent it."""

    def after(self, delay_s: float, function: Callable[[], object]) -> None:
        """Call ``function`` then."""


class SessionState(Protocol):
    """What a machine keeps of a session over its connections."""

    @property
    def received(self) -> int:
        """How many of the session's frames the client has, or need not be sent again."""


@runtime_checkable
class PersistentSessionState(SessionState, Protocol):
    """A memory that can be stored, so that its session survives a restart of the node. ``Row.restored`` makes it anew.

    Whatever the client hears of a change is on the disk before: the machine calls ``DialectOutput.changed``, and what
    it writes from then on waits until that is stored.
    """

    def dump(self) -> Mapping[str, bytes]:
        """All of it, in parts; those that are as they were are not written again."""

    def hand_over(self) -> Mapping[str, bytes]:
        """As ``dump``, for another node, where what the core has not answered yet is answered."""

    def expect(self, frames: int) -> None:
        """So many come at once, as the client was away: they may wait, whatever the limit."""

    @property
    def seen(self) -> int:
        """How many of the session's frames it has been given, also those that are not stored."""

    def skip(self, place: int) -> None:
        """The session's frames up to ``place`` are given up, as too much waits: they count as received."""


class SharedEncoding:
    """A message on its way out, as all receivers of an encoding have it in common; made once for all of them.

    Subclasses add what is written for everybody. ``__init__`` raises ``BadName`` or ``BadBody`` for a message that
    nobody can be sent; then it counts for nobody.

    ``name``: of an event's channel, where many clients get exactly the same, so that ``DialectProtocol.ready`` is
    asked; else ''. ``frames``: those that ``frame`` has made.
    """

    name = ""

    def __init__(self, message: Message) -> None:
        self.message = message
        self.frames: dict[int, bytes] = {}

    def frame(self, number: int) -> bytes:
        """What all get whose ``DialectProtocol.ready`` says ``number``."""
        raise NotImplementedError

    def __len__(self) -> int:
        """About the size on the wire, for the metrics."""
        return len(self.message.body)


class DialectProtocol:
    """One connection's. Subclasses give ``name`` (the row's), ``receive`` and ``send``.

    ``failed``: why the client is sent away, set once; ``receive`` is not called again then.
    """

    name: str = ""
    text = False
    """Its WebSocket messages are text, else binary."""
    window_s: float | None = None
    """How long its session waits for the client when the connection is gone (None: as others); looked at then."""
    busy = False
    """More waits for the client than it takes at once: its groups pass it over while others have room."""
    declines = False
    """Its client may answer a pull by saying that another provider should (``kinds.BEYOND``)."""
    changes_words = False
    """``last_words`` may change while the client is connected: it calls ``line.changed()`` then."""
    answers_cancel = False
    """Its client answers a pull that was cancelled, too, if only to say so."""
    ends_apart = False
    """Its clients' tokens may say by the claim ``expire_at`` when a connection or subscription ends."""
    certificate = ""
    """Common name of the client's verified certificate."""
    encoding: int = 0
    encode: ClassVar[type[SharedEncoding]] = SharedEncoding

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.encoding = next(_encodings)

    def __init__(self, setting: ListenerSettings) -> None:
        self.setting = setting
        self.ready: dict[str, int] = {}
        """Channels whose events this client gets as others do, at most once: by name, the number of the frame for
        ``SharedEncoding.frame``. They do not come to ``send`` then."""
        self.line: DialectOutput
        self.failed: RemoteProtocolError | None = None
        self.identity: Any = None
        """Who the client speaks for; there before the welcome. Where it is known before the hello, the authenticators
        are not asked."""
        self.refused: RelayError | None = None
        """Why the core does not let the client in; the goodbye follows."""
        self.frame_bytes_max = FRAME_BYTES_MAX_AT_FIRST
        """Raised when the first message has come."""

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """The connection is there; what the core gets before the client has sent anything: the hello of a protocol
        that has none."""
        return ()

    def receive(self, data: bytes) -> Iterable[Message]:
        """The messages that ``data`` completes: any chunk of a stream, or one WebSocket message.

        As a generator it may write direct answers between them in the right order. The first message is a hello whose
        body is a ``Login``.
        """
        raise NotImplementedError

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """Write what ``shared`` is for this client; nothing, where the protocol has no words for it. Never raises.

        Every session frame (``kind`` from ``SESSION_KIND_MIN`` on) comes here once and in order, and again after a
        resume. Others are about the connection: welcome, ping, pong, goodbye.
        """
        raise NotImplementedError

    def recall(self, memory: SessionState | None) -> SessionState | None:
        """A session begins (None), or goes on with what ``recall`` gave on its last connection. Comes before the
        welcome; what it returns is kept with the session. None: the session ends with its connection."""
        return None

    def challenge(self, question: Any) -> None:
        """Write ``question`` to the client that has said hello; its answer is for ``line.answered``. Raises
        ``Unsupported`` where the protocol has no challenges."""
        raise Unsupported(f"{self.name} has no challenges")

    def closed(self) -> None:
        """The transport is gone."""

    def ponged(self) -> None:
        """The client has answered a ping of the transport's, and so has all that was written before it."""

    def knows(self, memory: SessionState) -> bool:
        """Whether a session with that memory is one that ``recall`` can go on with."""
        return False

    def unable(self, message: Message) -> str:
        """Why the client cannot answer the pull ``message``, as the end of a sentence about it; '': it can. Asked where
        further parts follow, or it has metadata."""
        return "takes a call as a whole" if message.flags & kinds.MORE else ""

    def last_words(self) -> Iterable[tuple[float, Message]]:
        """What is to be published when the connection is lost or closed, or another takes its place: each after so many
        seconds, or at the end of the session if that is earlier (``math.inf``: then), unless the client is back."""
        return ()

    def unfinished(self) -> Iterable[Message]:
        """Messages of groups that the client has not taken: they go to another member when its session ends."""
        return ()

    def joined(self, name: str) -> None:
        """The server has made the client a member of a channel or pattern, after the welcome."""

    def parted(self, name: str) -> None:
        """The server has ended that."""

    def commanded(self, proof: str, data: bytes) -> bool:
        """The client has sent ``data`` by another way than the connection, as protocols over HTTP do; False: ``proof``
        is not what it was told, or there is no other way."""
        return False

    def dismiss(self, code: int) -> None:
        """An application is about to end the connection, for a reason of its own: the client is told ``code``, where
        its protocol has numbers for that."""

    def close_code(self, reason: int) -> int:
        """The code of the last WebSocket frame for a close reason of relay's."""
        return 1000 if reason == kinds.NORMAL else kinds.WEBSOCKET_CLOSE_BASE + reason
