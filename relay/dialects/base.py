"""What a dialect of another protocol is made of: a machine without I/O for each connection.

    bytes ─▶ Machine.receive ─▶ Messages ─▶ the core
    the core ─▶ encode(message), once for all receivers ─▶ Shared ─▶ Machine.send: what is this client's own ─▶ Line

The contract is in ``docs/architecture.md``, "Dialects"; the rows are in ``relay.dialects.registry``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from typing import Any, ClassVar, Final, Generic, Protocol, Self, TypeVar, runtime_checkable

import msgspec

from relay.config import Limits, Listener, Timing
from relay.errors import RelayError, RemoteProtocolError, Unsupported
from relay.wire import kinds
from relay.wire.binary import FRAME_BYTES_MAX_AT_FIRST
from relay.wire.message import Message

ENCODINGS_FROM: Final = 8
"""Lower numbers are those of relay's own forms (``relay.wire.contracts``)."""
NUMBERS_MAX: Final = 0xFFFF
WAITING_MAX: Final = 1000
WAITING_BYTES_MAX: Final = 16_777_216

T = TypeVar("T")

WINDOW: Final = "window"
_dumped: Final = msgspec.msgpack.Decoder(tuple[int, int, list[tuple[int, int]]]).decode

_encodings = count(ENCODINGS_FROM)


class ListenerSettings(Protocol):
    """What a machine may ask of the listener that it serves at."""

    listener: Listener
    limits: Limits
    timing: Timing
    common: dict[str, Any]  # Any: the protocol's own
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

    gate: Any  # Any: relay.core.sessions.persistence.WriteBarrier, above this module; None: nothing is held back
    session: Any  # Any: the core's Session, likewise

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
        self.identity: Any = None  # Any: relay.core.identity.Identity, above this module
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

    def challenge(self, question: Any) -> None:  # Any: between the dialect and its authenticator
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


class InflightWindow(Generic[T]):
    """Numbers for the frames that a client acknowledges, and those that wait for their turn; a ``SessionState``.

    Each session frame is either given to ``number``, or passed over by ``unnumbered``. At most ``under_way_max`` are
    unacknowledged at a time (MQTT's receive maximum); what ``released`` gives after an acknowledgement is next. After a
    resume the core hands over again what ``received`` does not count: what was under way keeps its number, what wanted
    none is not repeated.
    """

    __slots__ = (
        "_bytes", "_expected", "_last", "_open", "_place", "_places", "_seen", "_under_way", "_waiting", "full",
        "under_way_max", "waiting_bytes_max", "waiting_max",
    )  # fmt: skip

    def __init__(
        self,
        under_way_max: int = NUMBERS_MAX,
        waiting_max: int = WAITING_MAX,
        waiting_bytes_max: int = WAITING_BYTES_MAX,
    ) -> None:
        self.under_way_max = under_way_max
        self.waiting_max = waiting_max
        self.waiting_bytes_max = waiting_bytes_max
        self._bytes = 0
        """Of those that wait, but for the expected ones: the session keeps these itself."""
        self._expected = 0
        self._last = 0
        self._open: dict[int, int] = {}
        """The places, among the session's frames, of those that are not acknowledged, in order; with their numbers, 0
        while they have none."""
        self._places: dict[int, int] = {}
        self._waiting: deque[tuple[int, T, int]] = deque()
        self._under_way: set[int] = set()
        """The places of those that were written on this connection."""
        self._place = 0
        self._seen = 0
        self.full = False
        """More wait than may: nothing is taken until the session is resumed, so the connection has to end."""

    @property
    def unacknowledged(self) -> int:
        """How many frames the client has not acknowledged, those that wait among them."""
        return len(self._open)

    @property
    def received(self) -> int:
        """As ``SessionState`` has it."""
        return next(iter(self._open)) - 1 if self._open else self._seen

    @property
    def seen(self) -> int:
        """As ``PersistentSessionState`` has it."""
        return self._seen

    def waiting(self) -> Iterator[T]:
        """Those that wait for their turn."""
        return (frame for _, frame, _ in self._waiting)

    def knows(self, number: int) -> bool:
        """Whether a frame has ``number`` that is not acknowledged."""
        return number in self._places

    @property
    def expected(self) -> bool:
        """Whether the next frame has a number already, and is not acknowledged."""
        return self._place + 1 in self._open

    def expect(self, frames: int) -> None:
        """As ``PersistentSessionState`` has it."""
        self._expected = frames

    def skip(self, place: int) -> None:
        """As ``PersistentSessionState`` has it."""
        self._seen = max(self._seen, place)
        for each in [each for each in self._open if each <= place]:
            number = self._open.pop(each)
            self._places.pop(number, None)
            self._under_way.discard(each)

    def hand_over(self) -> Mapping[str, bytes]:
        """As ``PersistentSessionState`` has it."""
        return self.dump()

    def dump(self) -> Mapping[str, bytes]:
        """As ``PersistentSessionState`` has it."""
        return {WINDOW: msgspec.msgpack.encode((self._last, self._seen, list(self._open.items())))}

    def restored(self, parts: Mapping[str, bytes]) -> Self:
        """Be as the one was that gave ``parts``."""
        self._last, self._seen, found = _dumped(parts[WINDOW])
        self._open = dict(found)
        self._places = {number: place for place, number in found if number}
        return self

    def resumed(self) -> None:
        """The next frame is the first that ``received`` does not count."""
        self._place = self.received
        self._waiting.clear()
        self._bytes = 0
        self._under_way.clear()
        self.full = False

    def unnumbered(self) -> bool:
        """The next frame wants no acknowledgement; False: it is not to be written, as it was before."""
        if self.full:
            return False
        self._place += 1
        if self._place <= self._seen:
            return False
        self._seen = self._place
        return True

    def number(self, frame: T, size: int = 0) -> tuple[int, bool]:
        """The number of ``frame``, the next one, and whether it was sent with it before; 0: it is not to be written, as
        it has to wait or the client has it. ``size``: what it takes while it waits."""
        if self.full:
            return 0, False
        place = self._place = self._place + 1
        if place > self._seen:
            self._seen = place
            self._open[place] = 0
        elif place not in self._open:
            return 0, True
        # Fast path: there is room.
        if len(self._under_way) < self.under_way_max and not self._waiting:
            return self._numbered(place)
        if len(self._waiting) < self._expected:
            size = 0
        self._waiting.append((place, frame, size))
        self._bytes += size
        self.full = len(self._waiting) > self.waiting_max + self._expected or self._bytes > self.waiting_bytes_max
        return 0, False

    def acknowledge(self, number: int) -> bool:
        """The client has the frame of that number; False when none is under way with it."""
        place = self._places.pop(number, None)
        if place is None:
            return False
        del self._open[place]
        self._under_way.discard(place)
        return True

    def released(self) -> Iterator[tuple[int, bool, T]]:
        """Frames that have waited and may be written now, with their numbers as from ``number``."""
        while self._waiting and len(self._under_way) < self.under_way_max:
            place, frame, size = self._waiting.popleft()
            self._bytes -= size
            self._expected -= self._expected > 0
            if place in self._open:
                yield *self._numbered(place), frame

    def _numbered(self, place: int) -> tuple[int, bool]:
        self._under_way.add(place)
        number = self._open[place]
        if number:
            return number, True
        number = self._last % NUMBERS_MAX + 1
        while number in self._places:
            number = number % NUMBERS_MAX + 1
        self._last = self._open[place] = number
        self._places[number] = place
        return number, False
