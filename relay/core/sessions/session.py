"""A session: an authenticated identity, on a peer or waiting for one to resume it.

Counting for resume (``docs/protocol.md`` section 6). For frames to the client: ``sent`` = how many there were,
``unacked`` = the newest of them, kept until the client reports them; the first in ``unacked`` has the number ``sent -
len(unacked) + 1``. For frames from the client: ``received``. Messages are kept, not bytes, so that a session may be
resumed in another encoding and receivers share one object. What is worth nothing any more when it would be sent again
is left out, and keeps its number (``relay.core.sessions.stale_messages``).
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, Protocol

from relay import errors
from relay.core.fastpath.extension import release
from relay.core.sessions.outbox import AHEAD, CONTROL, BufferedPeer
from relay.core.sessions.stale_messages import GONE, thin_out
from relay.dialects.base import PersistentSessionState
from relay.interfaces import IPeer
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.contracts import BINARY_STREAM, WS_BINARY
from relay.wire.message import Message, counted
from relay.wire.senders import sender_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.realm import Realm, Registration, Subscription
    from relay.core.rpc.pending_calls import PendingCall
    from relay.core.sessions.persistence import PersistentSession
    from relay.dialects.base import SessionState
    from relay.util.timer_wheel import TimerEntry
    from relay.wire.contracts import Frame

KEPT_OVERHEAD = 128
"""Bytes that a kept message is taken to cost beside its body and fields."""
KEPT_ENTRY = 160
"""Bytes that an entry of a map (metadata, tags) is taken to cost beside key and value: two texts and their place."""
GONE_BYTES = 8
"""What the place of a message that was left out costs."""
THINNED_AFTER = 64
"""When a look at what is worth nothing any more has made little room, so many frames at least come before the next."""
_SIZED: Final = (str, bytes)
_JOINED: Final = (BINARY_STREAM, WS_BINARY)
"""Encodings in which an ``BufferedPeer`` takes several frames as one."""


class EmptyResumeBuffer(deque[Message]):
    """The ``unacked`` of all sessions that can be resumed and keep nothing now: one of their own takes 760 bytes."""

    __slots__ = ()

    def append(self, message: Message) -> None:
        """Refuse: it is everybody's."""
        raise AssertionError("messages are kept by Session.keep")


NOTHING_KEPT: Final = EmptyResumeBuffer()


def kept_bytes(message: Message) -> int:
    """What keeping ``message`` is taken to cost; a small frame may hold thousands of entries of metadata."""
    size = KEPT_OVERHEAD + len(message.body)
    if message.fields is not None:
        for value in message.fields.values():
            if isinstance(value, dict):
                size += KEPT_ENTRY * len(value) + sum(map(len, value)) + sum(map(len, value.values()))
            elif isinstance(value, _SIZED):
                size += len(value)
    return size


def _place_bytes(message: Message) -> int:
    return GONE_BYTES if message is GONE else kept_bytes(message)


class MigrationBuffer(Protocol):
    """What stands between a session and what is sent to it while it moves to another node
    (``relay.core.sessions.migration``)."""

    def sends(self, message: Message) -> bool:
        """Whether what is for it alone is on its way elsewhere."""

    def misses(self, message: Message) -> bool | None:
        """The same of what is delivered, to others too: whether it gets it, None: here, as always."""

    def closes(self, reason: int, text: str) -> bool:
        """Whether it is closed where it is now."""


class Session:
    """``peer`` is None while detached. ``unacked`` is None when the session cannot be resumed.

    ``calls``: pulls of this session, by its own seq; ``pending``: pulls that it must answer, by ours. ``end`` ends it
    for good, with a close reason and a text.
    """

    __slots__ = (
        "__weakref__", "_end", "asked_bytes", "asleep", "awaited", "calls", "device", "ended", "expiry", "filters",
        "handed", "hub", "id", "identity", "memory", "moving", "next_seq", "peer", "pending", "placed", "realm",
        "received", "received_bytes", "registered_patterns", "registrations", "secret_hash", "sender", "sent",
        "started_at", "stored", "subscribed_bytes", "subscribed_patterns", "subscriptions", "thinned", "unacked",
        "unacked_bytes", "waiting_bytes", "window",
    )  # fmt: skip

    def __init__(
        self,
        hub: Hub,
        id_: str,
        identity: Identity,
        realm: Realm,
        device: str,
        started_at: float,
        end: Callable[[Session, int, str], None],
    ) -> None:
        self.hub = hub
        self.id = id_
        self.realm = realm
        self.device = device
        self.identity = identity
        self.sender = sender_of(realm.name, identity.user, id_, device)
        self.started_at = started_at
        self._end = end
        self.peer: IPeer | None = None
        self.secret_hash = b""
        self.filters: frozenset[int] = frozenset()
        """Transfer filters that the client undoes itself."""
        self.sent = 0
        self.unacked: deque[Message] | None = None
        self.unacked_bytes = 0
        self.thinned = 0
        """From so many frames sent on it is worth looking at ``unacked`` again."""
        self.received = 0
        self.received_bytes = 0
        self.handed = 0
        """Of the frames sent, how many may have left before the connection was lost."""
        self.next_seq = 0
        self.subscriptions: dict[str, Subscription] = {}
        self.registrations: dict[str, Registration] = {}
        self.subscribed_patterns = 0
        """How many of ``subscriptions`` are patterns; likewise ``registered_patterns``."""
        self.registered_patterns = 0
        self.subscribed_bytes = 0
        """What the options of ``subscriptions`` take (``relay.core.channels.event_filters.options_bytes``)."""
        self.waiting_bytes = 0
        """Of events that subscriptions keep for later."""
        self.calls: dict[int, PendingCall] = {}
        self.asked_bytes = 0
        """Of the bodies of ``calls`` that handlers in this node hold."""
        self.pending: dict[int, PendingCall] = {}
        self.expiry: TimerEntry | None = None
        self.window: TimerEntry | None = None
        self.placed = False
        """No other has its device, also while it speaks for nobody: the client ids of other protocols."""
        self.memory: SessionState | None = None
        """What its dialect keeps of it over connections: the client's acknowledgements."""
        self.stored: PersistentSession | None = None
        """Its place on the disk, where it is to outlive the node."""
        self.asleep = False
        """It waits for its client longer than others do: it gets messages, but in the eyes of others it has left."""
        self.awaited = False
        """Its client was sent away to come back at once: who asks for it waits."""
        self.ended = False
        self.moving: MigrationBuffer | None = None
        """It is on its way to another node, or from there."""

    @property
    def user(self) -> str:
        """The user it speaks for; '' while unbound."""
        return self.identity.user

    def bind(self, identity: Identity) -> None:
        """Speak for somebody else from now on; who looks sessions up by user is the caller's business."""
        self.identity = identity
        self.sender = sender_of(self.realm.name, identity.user, self.id, self.device)
        if self.peer is not None and self.peer.machine is not None:
            self.peer.machine.identity = identity

    def close(self, reason: int, text: str = "") -> None:
        """Say goodbye to the client for good, with one of ``kinds.CLOSE_REASONS``."""
        self._end(self, reason, text)

    # --- to the client --------------------------------------------------------------------------------------------

    def send(self, message: Message, ahead: bool = False) -> None:
        """Send one session frame to this session alone; kept when it can be resumed. ``ahead``: it is part of a
        history, whose next part waits until this one is taken.

        Raises ``BadName`` or ``BadBody`` for a message that cannot be written; then it is neither counted nor kept, as
        the client would not count it either.
        """
        if self.ended:
            return
        peer = self.peer
        if peer is None:
            if self.moving is not None and self.moving.sends(message):
                return
            encode_frame(message)  # what has no form now has none later
            frame = b""
        else:
            if message.flags & peer.apart:
                message = counted(message, peer.apart)
            frame = peer.encode(message)
        if self.unacked is not None:
            self.keep(message)
        self.sent += 1
        hub = self.hub
        if hub.on_sent:
            for told in hub.on_sent:
                told(self, message)
        metrics = hub.metrics
        metrics.frames_out[message.kind] += 1
        if peer is not None:
            metrics.bytes_out[message.kind] += len(frame)
            if ahead:
                peer.send(frame, None, AHEAD)
            else:
                peer.send(frame)

    def send_alike(self, replies: list[Message]) -> None:
        """As ``send`` for each of a few small replies without flags, which cost the same to keep."""
        peer, unacked, hub = self.peer, self.unacked, self.hub
        cost = kept_bytes(replies[0]) * len(replies)
        if (
            not isinstance(peer, BufferedPeer) or peer.encoding not in _JOINED or peer.outbox.paused or self.ended
            or hub.on_sent or self.stored is not None or unacked is NOTHING_KEPT
            or self.unacked_bytes + cost > hub.config.timing.resume_bytes_max
        ):  # fmt: skip
            for reply in replies:
                self.send(reply)
            return
        frames = b"".join(map(peer.encode, replies))
        if unacked is not None:
            unacked.extend(replies)
            self.unacked_bytes += cost
        self.sent += len(replies)
        hub.metrics.frames_out[kinds.REPLY] += len(replies)
        hub.metrics.bytes_out[kinds.REPLY] += len(frames)
        peer.send(frames)

    def missed(self, message: Message, unwritten: bool) -> bool:
        """Keep what was delivered while nobody is connected, for a resume; False where there will be none, or its
        client may be away for days and it is unreliable. Raises as ``send`` for one that nobody has written yet."""
        if self.moving is not None:
            gets = self.moving.misses(message)
            if gets is not None:
                return gets
        if self.unacked is None or (self.memory is not None and message.flags & kinds.UNRELIABLE):
            return False
        if unwritten:
            encode_frame(message)
        self.keep(message)
        self.sent += 1
        return True

    def control(self, message: Message) -> None:
        """Send a frame about the connection: neither counted nor kept."""
        peer = self.peer
        if peer is not None:
            self.hub.metrics.frames_out[message.kind] += 1
            peer.send(peer.encode(message), None, CONTROL)

    def keep(self, message: Message) -> None:
        """Remember a frame that is being sent, within ``resume_bytes_max``: what is worth nothing any more is let go
        first, then the oldest."""
        unacked = self.unacked
        assert unacked is not None
        if unacked is NOTHING_KEPT:
            unacked = self.unacked = deque()
        unacked.append(message)
        self.unacked_bytes += kept_bytes(message)
        if self.stored is not None:
            self.stored.kept()
            return
        if self.unacked_bytes > self.hub.config.timing.resume_bytes_max:
            self.settle(1)
            if isinstance(self.memory, PersistentSessionState):
                shorten(self, self.memory)
                return
            if self.sent >= self.thinned:
                _thin_out(self)
            while self.unacked_bytes > self.hub.config.timing.resume_bytes_max:
                oldest = unacked.popleft()
                self.unacked_bytes -= GONE_BYTES if oldest is GONE else kept_bytes(oldest)

    def acknowledge(self, received: int, coming: int = 0) -> bool:
        """The client has ``received`` session frames; False when it claims more than were sent. ``coming``: how many
        are kept already that ``sent`` does not count yet."""
        if received > self.sent:
            return False
        unacked = self.unacked
        if unacked:
            count = received - (self.sent + coming - len(unacked))
            if release is not None and count > 0:
                self.unacked_bytes -= release(unacked, count, _place_bytes)
                return True
            for _ in range(count):
                message = unacked.popleft()
                self.unacked_bytes -= GONE_BYTES if message is GONE else kept_bytes(message)
        return True

    def settle(self, coming: int = 0) -> None:
        """Let go what the client has by its dialect's own acknowledgements; ``coming`` as in ``acknowledge``."""
        if self.memory is not None:
            self.acknowledge(self.memory.received, coming)

    def resend(self) -> None:
        """Send what is kept to a peer that has just resumed."""
        peer = self.peer
        assert peer is not None and self.unacked is not None
        _thin_out(self)
        encode = peer.encode
        if isinstance(self.memory, PersistentSessionState):
            self.memory.expect(len(self.unacked))
        skipped = 0
        for message in self.unacked:
            if message is not GONE:
                try:
                    # It counts, while one with such a flag would not: it came while the session was elsewhere.
                    frame = encode(counted(message, peer.apart))
                except errors.RelayError:
                    pass  # it has no form here; those behind it keep their numbers
                else:
                    if skipped:
                        peer.send(skip_frame(self.hub, peer, skipped), None, AHEAD)
                        skipped = 0
                    # As much as a session may keep: that the client takes it slowly is no fault.
                    peer.send(frame, None, AHEAD)
                    continue
            skipped += 1
        if skipped:
            peer.send(skip_frame(self.hub, peer, skipped), None, AHEAD)

    def withdraw(self, index: int, seq: int) -> None:
        """Frame number ``index``, a pull that was kept but never sent, was failed as not done: it must not be carried
        out after a resume."""
        if self.unacked is not None:
            place = index - 1 - (self.sent - len(self.unacked))
            if place >= 0:
                message = self.unacked[place]
                assert message.kind == kinds.PULL and message.seq == seq
                self.unacked_bytes -= kept_bytes(message) - KEPT_OVERHEAD
                self.unacked[place] = Message(kinds.CANCEL, seq=seq)

    def new_seq(self) -> int:
        """A number for a request to the client: 1 … 2^32-1, not one that is under way."""
        seq = self.next_seq
        while True:
            seq = seq % 0xFFFF_FFFF + 1
            if seq not in self.pending:
                self.next_seq = seq
                return seq

    # --- from the client ------------------------------------------------------------------------------------------

    def count_bytes(self, size: int) -> None:
        """One session frame came, with a body of ``size`` bytes; its count is reported when enough bytes have."""
        self.received_bytes += size + KEPT_OVERHEAD
        if self.received_bytes >= self.hub.config.timing.resume_ack_bytes:
            self.report()

    def report(self, kind: int = kinds.PONG, seq: int = 0) -> None:
        """Tell the client how many of its frames have arrived."""
        self.received_bytes = 0
        self.settle()
        self.control(Message(kind, seq=seq, fields={kinds.RECEIVED: self.received}))

    def __repr__(self) -> str:
        return f"<Session {self.id} {self.identity.user!r} {'' if self.peer else 'detached '}in {self.realm.name}>"


def skip_frame(hub: Hub, peer: IPeer, count: int) -> Frame:
    """The frame that tells ``peer`` of ``count`` frames left out."""
    hub.metrics.drops += count
    return peer.encode(Message(kinds.PONG, fields={kinds.SKIPPED: count}))


def shorten(session: Session, memory: PersistentSessionState) -> None:
    """Drop the oldest messages beyond ``stored_sessions.session_bytes_max``; the session goes on without them.
    The frame that came last is not counted in ``sent`` yet."""
    unacked = session.unacked
    assert unacked is not None
    most = session.hub.config.stored_sessions.session_bytes_max
    if session.unacked_bytes <= most:
        return
    while session.unacked_bytes > most:
        session.unacked_bytes -= kept_bytes(unacked.popleft())
        session.hub.metrics.drops += 1
    memory.skip(session.sent + 1 - len(unacked))


def _thin_out(session: Session) -> None:
    """Let go of what is kept and the client would not be sent again."""
    kept = session.unacked
    assert kept is not None
    resume_bytes_max = session.hub.config.timing.resume_bytes_max
    if session.memory is None:  # clients of other protocols acknowledge each
        for gone in thin_out(kept, session.hub.clock.seconds()):
            session.unacked_bytes -= kept_bytes(gone) - GONE_BYTES
    much = session.unacked_bytes * 4 <= resume_bytes_max * 3
    session.thinned = 0 if much else session.sent + max(THINNED_AFTER, len(kept) // 4)
