"""Persistent sessions, which survive a restart along with their subscriptions and unacknowledged messages.

    during a reactor iteration:   new messages and acknowledgements mark sessions as changed
    at its end:                   all changes are written to the store as one batch
    during the write:             output to those sessions, and replies to publishers, are held back
    after the write:              the output is released

Any change that a client has seen is therefore already on disk. After a crash, a message that the client has already
received may be retransmitted, but it is never presented as a new message. Nothing is lost either, because a publisher
whose message was not stored has received no reply, and retries. If a durable history already has the message, the
sessions get it from ``redo_log``.

A *transient* frame is sent at once and never again, like an MQTT message with QoS 0. It changes only the count of
frames, which the client cannot see, so it normally causes no write. It still waits behind output that is held back.

If the write fails, the output is released anyway and the session continues in memory, but publishers get an error (see
``local_writes``). In a cluster, another node could restore the session from the outdated stored copy. The client is
then disconnected (see ``ReplicatedSessions._on_batch_written``).

This module has what all stores share. The node chooses a ``SessionBackend`` for the rest when it starts:
``local_sessions`` for its own store, or ``replication`` for that of a cluster or Redis.

A session is persisted only if its protocol state can be stored (``relay.dialects.base.PersistentSessionState``), and if
it would be kept for at least ``stored_sessions.away_s_min`` seconds after its client disconnects.
"""

from __future__ import annotations

import math
import sqlite3
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol, cast, runtime_checkable

import msgspec
from twisted.logger import Logger

from relay.config.auth import Permit
from relay.core.channel_access import SubscriptionGrant
from relay.core.identity import Identity
from relay.core.overload import OverloadAction
from relay.core.sessions.custody import Custody
from relay.core.sessions.send_buffer import LIMIT_EXEMPT
from relay.core.sessions.session import buffered_bytes, trim_resume_buffer
from relay.core.sessions.spill import SpillFile
from relay.core.sessions.stored.change_batch import ChangeBatch
from relay.core.sessions.stored.grant_records import GrantRecord, dump_reasons, dump_tokens
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.core.sessions.stored.record_repair import extract_infos
from relay.core.sessions.stored.restored_messages import RestoredMessages
from relay.core.sessions.undelivered import FILLER, report_undelivered
from relay.dialects.base import DialectProtocol, PersistentSessionState
from relay.dialects.registry import SPECS_BY_NAME
from relay.errors import LimitExceeded, RelayError
from relay.interfaces.records import SessionChange, StoredSession
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.wire import kinds
from relay.wire.audience import Audience
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.handshake import SubscribeOptions
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.journal.cursor import JournalCursor
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.replication import ReplicatedSessions
    from relay.core.sessions.wills.keeper import Wills
    from relay.interfaces import IPeer, ISessionStore

log = Logger()

FOREVER_S: Final = 366 * 24 * 3600
"""The expiry interval stored for sessions that never expire."""
SHARING_S: Final = 30.0
"""Sessions that are restored within this period share their common messages."""
SPILL_RETRY_S: Final = 10.0
CORE_PART: Final = "core"
"""The name of the part of a stored session that holds ``PersistedState``.

A session is stored as several named parts. The others hold the protocol adapter's state and the journal position.
"""
WILLS_ONLY: Final = ""
"""The protocol name that marks a stored record which contains only wills, rather than a whole session."""


class PersistedState(msgspec.Struct, array_like=True):
    """The protocol-independent state of a stored session.

    Attributes:
        away_s: How long the session waits for its client.
        groups: The session's shared subscriptions.
        wills: The result of ``Wills.dump``, with the messages encoded as frames.
        credential: The identity's fields, as in ``IdentityRecord``. Stored by relay 0.1: none.
        grants: The result of ``dump_tokens``.
        reasons: The result of ``dump_reasons``. Stored by relay 0.4: None.
        infos: The JSON of each subscription's ``info``. It is apart from the options, because MessagePack cannot
            represent every JSON value.
        restricted_wills: Like ``wills``, each with its audience, which a frame cannot hold.
        unrequested: The subscriptions without ``Subscription.is_requested``, which are usually few.
            Stored by relay 0.8: None.
        journals_histories: Whether a session journal covers its channels that have a history too.
            Stored by relay 1.1: False.
    """

    permit: Permit
    away_s: float
    subscriptions: dict[str, SubscribeOptions]
    groups: tuple[str, ...] = ()
    wills: tuple[tuple[float, float, bytes], ...] = ()
    credential: dict[str, Any] = {}
    grants: dict[str, IdentityRecord] = {}
    reasons: dict[str, GrantRecord] | None = None
    infos: dict[str, bytes] = {}
    restricted_wills: tuple[tuple[float, float, bytes, Audience], ...] = ()
    unrequested: tuple[str, ...] | None = None
    journals_histories: bool = False

    def decode_wills(self) -> Iterator[tuple[float, float, Message]]:
        """Yield all wills as ``Wills.dump`` returned them."""
        for delay_s, due_at, frame in self.wills:
            yield delay_s, due_at, decode_frame(frame)
        for delay_s, due_at, frame, audience in self.restricted_wills:
            will = decode_frame(frame)
            will.fields = {**(will.fields or {}), kinds.AUDIENCE: audience}
            yield delay_s, due_at, will

    def options_of(self, name: str) -> SubscribeOptions:
        """Return the options of a subscription, including its ``info``."""
        options = self.subscriptions[name]
        return msgspec.structs.replace(options, info=msgspec.Raw(self.infos[name])) if name in self.infos else options

    def identity(self, record: StoredSession) -> Identity:
        """Rebuild the identity of the stored session ``record``."""
        defaults = {"user": record.user, "realm": record.realm, "method": "stored"}
        return IdentityRecord(self.permit, defaults | self.credential).identity()


def credential_of(identity: Identity) -> dict[str, Any]:
    """Return the value of ``PersistedState.credential``.

    ``Identity.extra`` is left out, because it is needed only for the handshake response (the welcome).
    """
    return IdentityRecord.of(identity).said | {"extra": None}


_decode_state: Final = msgspec.msgpack.Decoder(PersistedState).decode


def decode_core_state(record: bytes) -> PersistedState:
    """Decode the part ``CORE_PART`` of a stored session, repairing it if it has JSON in its options."""
    try:
        state = _decode_state(record)
    except msgspec.DecodeError, UnicodeDecodeError:
        return _decode_repaired(record)
    # A single digit of JSON is also valid MessagePack, for another number.
    has_digit = any(options.info in range(ord("0"), ord("9") + 1) for options in state.subscriptions.values())
    return _decode_repaired(record) if has_digit else state


def _decode_repaired(record: bytes) -> PersistedState:
    repaired, infos = extract_infos(record)
    return msgspec.structs.replace(_decode_state(repaired), infos=infos)


@runtime_checkable
class StreamingSessionStore(Protocol):
    """An ``ISessionStore`` that need not have all its sessions in memory at once."""

    def take_one_by_one(self) -> Iterator[StoredSession]:
        """Yield the sessions that ``take`` would return."""


class SessionBackend(Protocol):
    """Does what differs between a node's own store and a replicated one."""

    @property
    def is_replying(self) -> bool:
        """Whether it is sending replies that have already waited for their batch, and must not wait for another."""

    def create_persistent(self, session: Session, dialect: str, number: int) -> PersistentSession:
        """Create the object that tracks the changes of ``session``."""

    def on_batch_opened(self, batch: ChangeBatch) -> None:
        """Arrange for ``SessionPersistence.submit`` to be called, no earlier than the end of this reactor iteration."""

    def write(self, batch: ChangeBatch) -> None:
        """Give a batch to the store.

        When the store answers, call these methods of ``SessionPersistence`` in order: ``record_failure`` if the write
        has failed, then ``mark_finished`` and ``release_output``.
        """


_HOLD: Final = (math.inf, ())
"""Marks a hold among the frames of a ``WriteBarrier``. It waits for a batch that never comes."""
_PING: Final = ()
"""Stands for a transport-level ping among the frames of a ``WriteBarrier``."""


class WriteBarrier:
    """Holds back a connection's output until the state that it depends on has been stored."""

    __slots__ = ("_frames", "_is_releasing", "_persistence", "awaited_batch", "bytes", "hold_count")

    def __init__(self, stored: SessionPersistence) -> None:
        self._persistence = stored
        self._frames: deque[tuple[float, tuple[Any, ...]]] = deque()
        self._is_releasing = False
        self.awaited_batch = 0
        self.bytes = 0
        """The size of the buffered frames."""
        self.hold_count = 0

    @property
    def is_idle(self) -> bool:
        """Whether the barrier has no frames, and would let a new one pass."""
        return not self._frames and self.awaited_batch <= self._persistence.last_stored_batch

    def add_hold(self) -> None:
        """Hold back all later frames, whichever batch they wait for, until the matching ``remove_hold``."""
        self._frames.append(_HOLD)
        self.hold_count += 1

    def remove_hold(self) -> None:
        """Remove the oldest hold. Call ``release`` afterwards."""
        self._frames.remove(_HOLD)
        self.hold_count -= 1

    def make_holds_permanent(self) -> None:
        """Keep the frames behind the current holds from ever being sent, even when the connection is closed."""
        self.hold_count = 0

    def buffer_if_blocked(self, *frame: Any) -> bool:
        """If ``frame`` has to wait for the store, buffer it and return True. Otherwise return False."""
        if self._is_releasing or (self.awaited_batch <= self._persistence.last_stored_batch and not self._frames):
            return False
        self._frames.append((self.awaited_batch, frame))
        self.bytes += len(frame[0]) + len(frame[1])
        return True

    def buffer_ping_if_blocked(self) -> bool:
        """Return whether a ping has to wait for earlier frames, and buffer it if so.

        A resumable WAMP session takes the pong as a receipt for those frames, so the ping must not overtake them.
        """
        if self._is_releasing or not self._frames:
            return False
        self._frames.append((0, _PING))
        return True

    def release(self, output: Any) -> None:
        """Write to ``output``, in order, the buffered frames whose batch has been stored."""
        self._is_releasing = True
        # Waiting for the store has turned these frames into a burst. If the client was keeping up, the burst must not
        # count towards the slow-consumer limit.
        pacing_flag = 0 if output.outbox.paused else LIMIT_EXEMPT
        try:
            while self._frames and self._frames[0][0] <= self._persistence.last_stored_batch:
                _, frame = self._frames.popleft()
                if frame == _PING:
                    output.ping()
                    continue
                header, body, key, flags = frame
                self.bytes -= len(header) + len(body)
                output.write(header, body, key, flags | pacing_flag)
        finally:
            self._is_releasing = False


class PersistentSession(ABC):
    """Tracks the unsaved changes of one persistent session. Each ``SessionBackend`` has a subclass.

    The attributes from ``cursor`` onwards keep their initial values unless the store is replicated.

    Attributes:
        written: The number of the last frame that has been dealt with, either by storing it or by skipping it.
        away_s: How long the session waits for its client.
        cursor: The session's place in the session journal, or None if it does not read the journal.
        is_incomplete: Whether it has missed messages, and its client's next login is to start a new session.
        adoptable: Whether the cluster may have stored a copy of the session. If this node fails, another node can adopt
            the session by restoring that copy.
        adopted: Whether this node adopted the session from a node that was unreachable.
        is_replacing_copy: Whether the session has migrated here, and the cluster still has its old node's copy.
    """

    uses_journal: ClassVar[bool] = False
    """Whether the journal carries all that the session is promised, so that a history's gap costs it nothing."""

    __slots__ = (
        "_has_core_changes",
        "_owner",
        "_parts",
        "adoptable",
        "adopted",
        "away_s",
        "cursor",
        "dialect",
        "ends_ms",
        "is_in_store",
        "is_incomplete",
        "is_replacing_copy",
        "number",
        "session",
        "written",
    )

    def __init__(self, owner: SessionPersistence, session: Session, dialect: str, number: int) -> None:
        self._owner = owner
        self.dialect = dialect
        self._parts: dict[str, bytes] = {}
        self._has_core_changes = True
        self.away_s = 0.0
        self.ends_ms = 0
        self.is_in_store = False
        """Whether the store already has this session."""
        self.number = number
        self.session = session
        self.written = session.sent
        self.adoptable = self.adopted = False
        self.is_replacing_copy = False
        self.cursor: JournalCursor | None = None
        self.is_incomplete = False

    def load_record(self, record: StoredSession, away_s: float, ends_ms: int) -> None:
        """Initialize from a stored session. Its client may have been connected when the session was last stored."""
        self.away_s = away_s
        self.ends_ms = ends_ms
        self.is_in_store = True
        self._parts = record.parts
        self._has_core_changes = False
        self._load_stored_parts(record.parts)
        if not record.ends_ms:
            self.mark_core_changed()

    def buffer_frame(self, message: Message) -> None:
        """Add a frame to the resume buffer, and schedule a write if one is needed. The caller then counts the frame."""
        session = self.session
        if self._needs_write(message):
            self._append(message)
            self.mark_changed()
            return

        if message.seq:
            self._owner.hold_for_pending_writes(session)  # A reply confirms the deliveries to other sessions too.
        if session.unacked:
            session.release_acknowledged()
        if session.unacked:
            self._append(FILLER)  # The earlier frames must keep their numbers.

    def _needs_write(self, message: Message) -> bool:
        """Return whether a client could notice, after a crash or a takeover, that a frame was sent without a write."""
        session = self.session
        is_transient = getattr(session.protocol_state, "is_transient", None)  # The method is optional.
        if session.peer is None or is_transient is None or not is_transient(message, session.sent + 1):
            return True
        return self._transient_needs_write(message)

    def _append(self, message: Message) -> None:
        """Append a frame to the resume buffer, and trim the buffer if it is over its limit."""
        session = self.session
        assert session.unacked is not None
        session.unacked.append(message)
        session.unacked_bytes += buffered_bytes(message)
        if session.unacked_bytes > self._owner.session_bytes_max:
            session.release_acknowledged(1)
            trim_resume_buffer(session, cast(PersistentSessionState, session.protocol_state))
            self.mark_changed()

    def mark_core_changed(self) -> None:
        """Record a change to the core's state, such as the subscriptions."""
        self._has_core_changes = True
        self.mark_changed()

    def rewrite(self) -> None:
        """Schedule a write that replaces the whole stored session, including its messages."""
        self.is_in_store = False
        self.mark_changed()

    def mark_changed(self) -> None:
        """Schedule a write for the end of this reactor iteration.

        Output to the client is held back until the write is done.
        """
        self._owner.add_to_batch(self)

    def write_then(self, callback: Callable[[], object]) -> None:
        """Write the session, and call ``callback`` once that has succeeded or failed."""
        self._owner.write_then(self, callback)

    def unlink_from_session(self) -> None:
        """Break the reference cycle with a session that has ended, or has moved to another node.

        This object keeps the session, so a failed removal from the store can still be retried.
        """
        if self.session.persistent is self:
            self.session.persistent = None

    def announce_gap(self, error: RelayError, *, may_discard: bool) -> None:
        """Tell the client or the operator that the session has missed messages.

        A client can be told only by a new session at its next login, which costs it the remaining messages. So
        ``may_discard`` is true only for the causes that ``stored_sessions.discard_after_gap`` is documented to cover.
        """
        self._owner.warn_of_gap(self.session, error)

    @abstractmethod
    def _transient_needs_write(self, message: Message) -> bool:
        """Answer ``_needs_write`` for a transient frame."""

    @abstractmethod
    def _load_stored_parts(self, parts: Mapping[str, bytes]) -> None:
        """Finish restoring the session, which already has its subscriptions."""

    @abstractmethod
    def _dump_parts(self) -> Mapping[str, bytes]:
        """Prepare for a write, and return the parts to store besides those of the core and the protocol adapter."""

    @abstractmethod
    def dump_for_migration(self) -> Mapping[str, bytes]:
        """Return the parts that ``load_from_migration`` needs on the session's next node."""

    @abstractmethod
    def load_from_migration(self, parts: Mapping[str, bytes]) -> None:
        """Load the result of ``dump_for_migration``."""

    @abstractmethod
    def stop_tracking(self) -> None:
        """Leave the node's tables of stored subscriptions, because the session has ended or has left the node."""

    def collect_changes(self, encode: Callable[[Message], bytes]) -> SessionChange:
        """Return the changes since the last call. ``encode`` returns the frame to store for a message.

        The change of a lost session must not reach the store.
        """
        session = self.session
        change = SessionChange(self.number, ends_ms=self.ends_ms)
        if session.ended or session.unacked is None or session.custody is Custody.LOST:
            change.ended = True
            return change

        session.release_acknowledged()
        protocol_state = cast(PersistentSessionState, session.protocol_state)  # ``isinstance`` is slow for a protocol.
        parts = {**protocol_state.dump(), **self._dump_parts()}
        if self._has_core_changes:
            parts[CORE_PART] = self._encode_core_state()
        else:
            parts[CORE_PART] = self._parts[CORE_PART]
        self._has_core_changes = False

        if not self.is_in_store:
            self.is_in_store = True
            self._parts = {}
            self.written = session.sent - len(session.unacked)
            change.owner = self.dialect, session.realm.name, session.user, session.device

        change.parts = {name: value for name, value in parts.items() if self._parts.get(name) != value}
        change.parts |= dict.fromkeys(self._parts.keys() - parts.keys(), b"")
        self._parts = parts

        if self.written < session.spilled_until:
            session.load_spilled()
        change.done = session.sent - len(session.unacked)
        unwritten_count = min(session.sent - self.written, len(session.unacked))
        newest_first = list(islice(reversed(session.unacked), unwritten_count))  # The backlog before them can be long.
        for index, message in enumerate(reversed(newest_first), start=session.sent - unwritten_count + 1):
            if message.kind == kinds.EVENT and not message.flags & kinds.UNRELIABLE:
                frame = encode(message)
                if frame:
                    change.messages.append((index, frame))
        self.written = session.sent
        return change

    def _encode_core_state(self) -> bytes:
        session = self.session
        subscriptions = {
            name: subscription.options
            for name, subscription in session.subscriptions.items()
            if not name.startswith("$")
        }
        infos = {
            name: msgspec.json.encode(options.info)
            for name, options in subscriptions.items()
            if options.info is not None
        }
        for name in infos:
            subscriptions[name] = msgspec.structs.replace(subscriptions[name], info=None)
        wills = self._owner.wills.dump(session)
        state = PersistedState(
            permit=session.identity.permissions.permit,
            away_s=self.away_s,
            subscriptions=subscriptions,
            groups=self._owner.groups.names_of(session),
            wills=tuple((delay_s, due_at, encode_frame(will)) for delay_s, due_at, will in wills),
            credential=credential_of(session.identity),
            grants=dump_tokens(session),
            reasons=dump_reasons(session),
            infos=infos,
            unrequested=tuple(name for name in subscriptions if not session.subscriptions[name].is_requested),
            journals_histories=self.uses_journal,
        )
        return msgspec.msgpack.encode(state)


class SessionPersistence:
    """Writes a node's persistent sessions to the store in batches, and restores them.

    Attributes:
        batch: The batch that takes new changes, or None if there have been none since the last ``submit``.
        last_stored_batch: The number of the last batch that was stored.
    """

    _backend: SessionBackend
    """Set together with ``_store``. Until then, no session is persistent."""

    def __init__(self, hub: Hub, sessions: SessionManager, router: Router, wills: Wills) -> None:
        self._hub = hub
        self._sessions = sessions
        self._router = router
        self.channels = router.channels
        self.groups = router.channels.shared_subscriptions
        self.histories = router.histories
        self.journal = router.channels.journal
        self.wills = wills
        self._store: ISessionStore | None = None
        self.batch: ChangeBatch | None = None
        self._barriers: dict[int, dict[WriteBarrier, DialectProtocol]] = {}
        """For each batch that is open or being written, in order, the barriers that wait for it."""
        self.replicated: ReplicatedSessions | None = None
        """The backend if it is replicated, for the logins and migrations that must consult other nodes."""
        self.will_observers: list[Callable[[Session], object]] = []
        """Functions that copy the wills of a non-persistent session to another process."""
        self._last_opened_batch = 0
        self._number = 0
        self._count = 0
        self._log_throttle = LogThrottle(hub.clock, 60.0)
        self.last_stored_batch = 0
        self._restored_messages: RestoredMessages | None = None
        self._spill_file = SpillFile(hub.config.data)
        self._spill_retry_s = 0.0

    def __len__(self) -> int:
        return self._count

    @property
    def session_bytes_max(self) -> int:
        """The maximum size of the messages buffered for one persistent session."""
        return self._hub.config.stored_sessions.session_bytes_max

    # --- sessions -------------------------------------------------------------------------------------------------

    def check_room(self, peer: IPeer, earlier: Session | None) -> None:
        """Raise ``LimitExceeded`` if the session of ``peer`` has to be stored, and no further one may be.

        Args:
            earlier: The session that the login continues or replaces.
        """
        has_place = earlier is not None and earlier.persistent is not None
        is_full = self._count >= self._hub.config.stored_sessions.sessions_max
        if has_place or not is_full or not self._should_store(peer):
            return
        text = f"{self._count} sessions are stored, the limit (stored_sessions.sessions_max)"
        if self._log_throttle.check("full") is not None:
            log.warn("{text}: further ones are refused", text=text)
        raise LimitExceeded(text)

    def _away_s(self, machine: DialectProtocol) -> float:
        """Return how long a session waits for a client of this protocol."""
        return self._hub.config.timing.resume_window_s if machine.window_s is None else machine.window_s

    def _should_store(self, peer: IPeer) -> bool:
        """Return whether the client asks for a session that outlasts a restart, and the node can provide one."""
        dialect = SPECS_BY_NAME.get(peer.dialect)
        if self._store is None or peer.machine is None or dialect is None or dialect.restored is None:
            return False
        away_s = self._away_s(peer.machine)
        return away_s > 0 and away_s >= self._hub.config.stored_sessions.away_s_min

    def attached(self, session: Session) -> None:
        """Start, update or stop persisting a session that has just been attached to a connection."""
        peer = session.peer
        assert peer is not None
        machine = peer.machine
        if self._store is None or machine is None:
            return

        stored = session.persistent
        if stored is not None and session.protocol_state is None:
            self.ended(session)  # the session now ends with its connection
            session.persistent = None
            return
        if stored is None:
            if not self._should_store(peer) or not isinstance(session.protocol_state, PersistentSessionState):
                return
            self._count += 1
            stored = session.persistent = self._backend.create_persistent(session, peer.dialect, self.allocate_number())

        machine.line.session = session
        stored.away_s = min(self._away_s(machine), FOREVER_S)
        stored.ends_ms = 0
        stored.mark_core_changed()

    def warn_of_gap(self, session: Session, error: RelayError) -> None:
        """Log that a session continues although it may have missed messages."""
        suppressed = self._log_throttle.check("gap")
        if suppressed is not None:
            log.warn(
                "the persistent session of {device!r} may have missed publications ({error}); it keeps its stored "
                "messages, and `relay node rejections` lists such sessions{more}",
                device=session.device,
                error=str(error),
                more=suppressed_suffix(suppressed),
            )

    def detached(self, session: Session, window_s: float) -> None:
        """Record that a disconnected session expires in ``window_s`` seconds.

        If that is longer than the normal resume window, the session appears offline once the normal window has passed.
        """
        normal_window_s = self._hub.config.timing.resume_window_s
        if window_s > normal_window_s:
            window = session.resume_timer

            def hide_from_presence() -> None:
                if session.resume_timer is window and not session.is_offline:
                    self._router.presence.hide(session, normal_window_s)

            self._hub.wheel.call_later(normal_window_s, hide_from_presence)

        if session.persistent is not None:
            session.persistent.ends_ms = int((self._hub.unix_time() + min(window_s, FOREVER_S)) * 1000)
            session.persistent.mark_core_changed()

    def remaining_s(self, session: Session) -> float:
        """Return how many more seconds ``session`` will wait for its client to reconnect.

        If the client is connected, return how long the session would wait after a disconnect.
        """
        stored = session.persistent
        if stored is None:
            return self._hub.config.timing.resume_window_s
        return max(0.0, stored.ends_ms / 1000 - self._hub.unix_time()) if stored.ends_ms else stored.away_s

    def take_over(self, session: Session, dialect: str, away_s: float, parts: Mapping[str, bytes]) -> None:
        """Persist a session that migrated from another node.

        Args:
            away_s: How long the session waits for its client.
            parts: The state that the old node sent, including the result of ``PersistentSession.dump_for_migration``.
        """
        if self._store is None or away_s < self._hub.config.stored_sessions.away_s_min:
            return

        self._count += 1
        stored = session.persistent = self._backend.create_persistent(session, dialect, self.allocate_number())
        stored.away_s = min(away_s, FOREVER_S)
        stored.ends_ms = int((self._hub.unix_time() + stored.away_s) * 1000)
        stored.load_from_migration(parts)
        stored.mark_core_changed()

    def will_changed(self, session: Session) -> None:
        """Report that a session's wills may have changed. A cluster stores the wills of all sessions."""
        self._sessions.local_wills.will_changed(session)
        for observer in self.will_observers:
            observer(session)

    def track_wills(self, session: Session) -> None:
        """Follow the wills that a third-party protocol supplies for a newly attached session."""
        assert session.peer is not None
        machine = session.peer.machine
        if machine is None:
            return
        self.wills.watch_birth(session, machine)
        self._sessions.local_wills.attached(session)
        if not self.will_observers and not self._sessions.local_wills.is_stored_here(session):
            return
        if machine.wills_change:
            output: Any = machine.line
            output.on_state_changed = partial(self._confirm_wills, session)
        # A resumable session that sets its wills later has them from its last connection, where they were confirmed.
        are_confirmed = machine.wills_change and session.protocol_state is not None
        if not are_confirmed and any(True for _ in machine.will_messages()):
            self._confirm_wills(session)
        else:
            self.will_changed(session)

    def _confirm_wills(self, session: Session) -> None:
        """Report a change of wills, and hold back the output that acknowledges it until it is stored."""
        self.will_changed(session)
        machine = None if session.peer is None else session.peer.machine
        is_stored = self.wills.confirmations.is_enabled or self._sessions.local_wills.is_stored_here(session)
        if machine is None or session.persistent is not None or not is_stored:
            return
        output: Any = machine.line
        output.hold(output.gate or WriteBarrier(self))
        self.wills.confirmations.add(session, output.end_hold)

    def allocate_number(self) -> int:
        """Allocate an unused session number."""
        self._number += 1
        return self._number

    def ended(self, session: Session) -> None:
        """Schedule the removal of an ended session from the store."""
        if session.persistent is not None:
            self._count -= 1
            if session.ended and session.custody is not Custody.LOST:  # Otherwise it goes on, here or on another node.
                report_undelivered(session)
            session.persistent.stop_tracking()
            session.persistent.write_then(session.persistent.unlink_from_session)

    def spill(self, session: Session) -> None:
        """Move a disconnected session's messages from memory to disk. If the disk fails, they stay in memory."""
        now_s = self._hub.clock.seconds()
        if now_s < self._spill_retry_s:
            return
        # Messages that the store has not been given yet would have to be loaded again at once.
        last_frame = session.sent if session.persistent is None else session.persistent.written
        try:
            session.spill(self._spill_file, last_frame)
        except (OSError, sqlite3.Error) as error:
            self._spill_retry_s = now_s + SPILL_RETRY_S
            self._hub.overload.record(OverloadAction.SPILL_FAILED)
            if self._log_throttle.check("spill") is not None:
                log.warn("offline messages cannot be moved to disk: {error}; check the data directory", error=error)
        else:
            self._hub.overload.record(OverloadAction.SPILLED)

    # --- batches --------------------------------------------------------------------------------------------------

    def add_to_batch(self, stored: PersistentSession) -> None:
        """Add a session to the next batch and hold back its output."""
        batch = self.batch or self.open_batch()
        batch.uncollected[stored] = None
        if stored.session.peer is not None:
            self._hold_output(stored.session, batch.number)

    def open_batch(self) -> ChangeBatch:
        """Return the open batch, after starting one if there is none."""
        if self.batch is None:
            self._last_opened_batch += 1
            batch = self.batch = ChangeBatch(self._last_opened_batch, self.encode_for_storage)
            self._barriers[batch.number] = {}
            self._backend.on_batch_opened(batch)
            self._hub.on_sent += (self._hold_reply,)
            if self._hub.migrations is not None:
                self._hub.migrations.source.when_stored = batch.callbacks.append
        return self.batch

    def write_then(self, stored: PersistentSession, then: Callable[[], object]) -> None:
        """Write a session even if it has not changed, and call ``then`` once that has succeeded or failed."""
        self.add_to_batch(stored)
        self.open_batch().callbacks.append(then)

    def _hold_reply(self, session: Session, message: Message) -> None:
        """Hold back a reply until the changes made in this reactor iteration are stored."""
        if message.seq and session.persistent is None and not self._backend.is_replying:
            self._hold_output(session, self._last_opened_batch)

    def hold_for_pending_writes(self, session: Session) -> None:
        """Hold back a session's further output until all changes so far are stored, without writing that session."""
        if self._barriers:
            self._hold_output(session, next(reversed(self._barriers)))

    def _hold_output(self, session: Session, batch_number: int) -> None:
        peer = session.peer
        if peer is None or peer.machine is None:
            return
        output: Any = peer.machine.line
        gate = output.gate or WriteBarrier(self)
        gate.awaited_batch = batch_number
        output.pass_through(gate)
        self._barriers[batch_number][gate] = peer.machine

    def submit(self) -> None:
        """Write the changes made in this reactor iteration. This is also called at shutdown."""
        batch = self.batch
        if batch is None:
            return

        self.batch = None
        self._hub.on_sent = tuple(observer for observer in self._hub.on_sent if observer != self._hold_reply)
        if self._hub.migrations is not None:
            self._hub.migrations.source.when_stored = None

        for stored in batch.uncollected:
            batch.collect(stored)
        self._backend.write(batch)

    def record_failure(self, batch: ChangeBatch, error: RelayError) -> None:
        """Log a failed write, and have each of its sessions rewritten as a whole on its next change."""
        for stored in batch.changes:
            stored.is_in_store = False
        if self._log_throttle.check("store") is not None:
            log.warn("sessions could not be stored and exist only in memory: {error}", error=error)

    def mark_finished(self, batch: ChangeBatch) -> None:
        """Stop new output from waiting for ``batch``. Output that is already held back stays so."""
        # An overloaded store rejects a batch before it has finished the earlier ones.
        self.last_stored_batch = max(self.last_stored_batch, batch.number)

    def release_output(self, batch: ChangeBatch) -> None:
        """Send the output that has waited for a finished batch, and call the batch's callbacks."""
        for barrier, adapter in self._barriers.pop(batch.number).items():
            output: Any = adapter.line
            output.release(barrier)
        for callback in batch.callbacks:
            callback()

    def encode_for_storage(self, message: Message) -> bytes:
        """Encode ``message`` for storage.

        Returns b"" if it cannot be encoded, for example because its MQTT properties are too long for relay's fields.
        The message then exists only in memory, and its publisher gets the result of ``find_encoding_error``.
        """
        try:
            return encode_frame(message)
        except RelayError as error:
            if self._log_throttle.check("form") is not None:
                name = message.name
                log.warn("a message on {name} is in memory but could not be stored: {error}", name=name, error=error)
            return b""

    # --- start-up -------------------------------------------------------------------------------------------------

    def use_store(self, store: ISessionStore, backend: SessionBackend, first: int = 0) -> None:
        """Persist sessions from now on. New sessions get numbers above ``first``."""
        self._store = store
        self._backend = backend
        self._number = first

    def take_records(self) -> Iterator[StoredSession]:
        """Yield the records that the previous run has left in the store, and reserve their numbers."""
        store = self._store
        assert store is not None
        records = store.take_one_by_one() if isinstance(store, StreamingSessionStore) else store.take()
        for record in records:
            self._number = max(self._number, record.number)
            yield record
        self._forget_restored_messages()

    def has_expired_with_wills(self, record: StoredSession) -> bool:
        """Return whether a session expired while its node was down, and has wills that are still to be published."""
        if not record.ends_ms or record.ends_ms > self._hub.unix_time() * 1000:
            return False
        try:
            return bool(decode_core_state(record.parts[CORE_PART]).wills)
        except Exception:  # noqa: BLE001 - ``restore`` meets the same error, logs it and deletes the record
            return False

    def report_expired(self, record: StoredSession) -> None:
        """Report the messages of a session that has expired while its node was down."""
        count = len(record.messages)
        self._hub.losses.report("session_ended", record.realm, count=count, user=record.user, device=record.device)

    def restored_messages(self) -> RestoredMessages:
        """Return the messages of the sessions that were restored, or that migrated to this node, recently."""
        if self._restored_messages is None:
            self._restored_messages = RestoredMessages()
            self._hub.wheel.call_later(SHARING_S, self._forget_restored_messages)
        return self._restored_messages

    def _forget_restored_messages(self) -> None:
        self._restored_messages = None

    def restore(self, record: StoredSession) -> Session | None:
        """Restore one session. If it is expired, revoked or unreadable, delete it from the store and return None."""
        decoded = self.restored_messages()
        assert self._store is not None
        session = None
        try:
            session = self._restore(record, decoded, int(self._hub.unix_time() * 1000))
        except Exception:  # noqa: BLE001 - one unreadable session must not prevent restoring the others
            log.failure("restoring the session of {device!r} of {user!r}", device=record.device, user=record.user)
        if session is None:
            self._store.change([SessionChange(record.number, ended=True)], lambda error: None)
        elif decoded.total_bytes > self._hub.buffer_bytes_max / 2:
            self.spill(session)  # The budget is not enforced during start-up.
        return session

    def _restore(self, record: StoredSession, decoded: RestoredMessages, now_ms: int) -> Session | None:
        dialect = SPECS_BY_NAME.get(record.dialect)
        if dialect is None or dialect.restored is None:
            return None

        state = decode_core_state(record.parts[CORE_PART])
        # Cap at the full expiry interval, in case the system clock has gone back since the previous run.
        remaining_s = min((record.ends_ms - now_ms) / 1000, state.away_s) if record.ends_ms else state.away_s
        identity = state.identity(record)
        if remaining_s <= 0:
            self.report_expired(record)
            return None

        protocol_state = dialect.restored({name: value for name, value in record.parts.items() if name != CORE_PART})
        received = protocol_state.received
        frames = dict(record.messages)
        messages = dict(zip(frames, decoded.share(map(decode_frame, frames.values())), strict=True))
        sent = max([protocol_state.seen, *messages])
        unacked = deque(messages.get(index, FILLER) for index in range(received + 1, sent + 1))
        session = self._sessions.restore(identity, record.device, protocol_state, sent, unacked, remaining_s)
        # Backdate it, so that a session the device has since started on another node takes precedence.
        session.started_at = (record.ends_ms or now_ms) / 1000 - state.away_s
        try:
            self._restore_contents(session, record, state, ends_ms=int(now_ms + remaining_s * 1000))
        except Exception:
            # Its client could otherwise resume it, with subscriptions whose permissions nobody has checked.
            self._sessions.rights.close(session, "its stored state is damaged")
            raise
        self._sessions.tokens.watch(session)
        return session if self._sessions.rights.review(session, is_restored=True) else None

    def _restore_contents(self, session: Session, record: StoredSession, state: PersistedState, ends_ms: int) -> None:
        """Give a restored session its subscriptions and wills. The caller must review its permissions."""
        unrequested = set(state.subscriptions if state.unrequested is None else state.unrequested)
        for name in state.subscriptions:
            self._router.channels.join(session, name, state.options_of(name))
            session.subscriptions[name].is_requested = name not in unrequested
        for name, token in state.grants.items():
            self._router.channels.grants.set(session, name, SubscriptionGrant.of(token.identity(), name))
        for name in state.groups:
            self.groups.join(session, name)
        self._sessions.rights.restore_grants(session, state.reasons)
        for delay_s, due_at, will in state.decode_wills():
            self.wills.restore(session, delay_s, due_at, will)

        self._count += 1
        session.persistent = self._backend.create_persistent(session, record.dialect, record.number)
        if self._hub.migrations is not None:
            self._hub.migrations.announce_persistent(session, record.dialect)
        session.persistent.load_record(record, state.away_s, ends_ms)
