"""The state that every part of the core shares, and the one path by which messages leave it.

    accepted ─▶ (a part of the router) ─▶ deliver(message, receivers) ─▶ session ─▶ peer
                                     └─▶ answer / refuse ─▶ the session that asked

Every outgoing message goes through ``Hub.deliver`` (many receivers) or ``Session.send`` (one). It is encoded once per
encoding, and all receivers of that encoding get the same bytes.

The ``on_…`` attributes are observers, which come and go while the node runs and are None when there is none.
``MessageObservers`` sets ``on_accepted``, ``on_stored``, ``on_delivered`` and ``on_sent`` for tracing; ``on_refused``
feeds the rejection log, and ``on_occurrence`` the webhooks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.interfaces import IReactorTime

from relay import errors
from relay.config import ChannelRule, Config
from relay.core.collaborators import HubCollaborators
from relay.core.fastpath.extension import spread
from relay.core.metrics import Metrics
from relay.core.observers import MessageObservers
from relay.core.sessions.outbox import (
    DISCONNECT,
    DROPPABLE,
    EACH,
    LOOSE_SHIFT,
    POLICIES,
    POLICY_MASK,
    UNTIL_SHIFT,
    Flusher,
)
from relay.core.sessions.session import Session, kept_bytes
from relay.interfaces import ILocalProvider
from relay.util.clock_watch import ClockWatch
from relay.util.timer_wheel import TimerWheel
from relay.wire import kinds, names
from relay.wire.contracts import DISCLOSE, Frame
from relay.wire.filters import unwrap
from relay.wire.message import Fields, Message, latest_key, place_of

if TYPE_CHECKING:
    from relay.core.lifecycle_events import LifecycleEvent
    from relay.core.realm import IRealmObserver, Realm
    from relay.hooks import Hooks

NAMES_KNOWN_MAX: Final = 10_000
"""Names whose grammar and rule are remembered; the memory is emptied when it is full."""

SPREAD_MIN: Final = 3
"""For fewer receivers the compiled loop costs more than it saves."""

FORWARDED: Final = frozenset(
    (
        kinds.CHANNEL, kinds.ROLE, kinds.TTL_MS, kinds.DEADLINE_MS, kinds.ORDERING_KEY, kinds.CONFLATION_KEY,
        kinds.PRIORITY, kinds.TRACEPARENT, kinds.TRACESTATE, kinds.METADATA, kinds.FILTERS, kinds.TAGS,
        kinds.MESSAGE_ID, kinds.LABEL, kinds.AUDIENCE, kinds.FOLLOWED,
    )
)  # fmt: skip
FORWARDED_IN_EVENTS: Final = FORWARDED | {kinds.LEVEL}
FORWARDED_IN_REPLIES: Final = FORWARDED - {kinds.AUDIENCE, kinds.FOLLOWED} | {
    kinds.ERROR_CODE, kinds.ERROR_NAME, kinds.TEMPORARY, kinds.OUTCOME,
}  # fmt: skip
APART: Final = kinds.UNRELIABLE | kinds.INDEPENDENT
"""A transport may carry messages with these apart from the session's frames (``IPeer.apart``)."""
FORWARDED_FLAGS: Final = kinds.UNORDERED | kinds.UNRELIABLE | kinds.LATEST | kinds.INDEPENDENT

NO_RULE: Final = ChannelRule(pattern="**")

Accepted = Callable[["Session", Message, Callable[["Session", Message], object]], None]


class Hub:
    """Holds the configuration, clocks, counters, sessions and realms of one node, and delivers its messages.

    Args:
        clock: Provides monotonic time and timers.
        wall: Returns Unix time in seconds.
        collaborators: Returns the objects outside the core that the hub calls. They need the hub themselves, so it is
            called by ``start``; until then, reading one of the attributes that it fills raises ``AttributeError``.
    """

    # More attributes than the interpreter keeps fast in a dict, and each message looks at some.
    __slots__ = (
        "__weakref__",
        "_collaborators",
        "_rules",
        "apart",
        "calls",
        "clock",
        "clock_watch",
        "config",
        "directory",
        "doors",
        "elsewhere",
        "features",
        "flusher",
        "grouped",
        "hooks",
        "inlets",
        "local",
        "local_unknown",
        "metrics",
        "moves",
        "on_accepted",
        "on_delivered",
        "on_occurrence",
        "on_refused",
        "on_sent",
        "on_stored",
        "operators",
        "realms",
        "rooms",
        "sessions",
        "shared",
        "topics",
        "wall",
        "wanted",
        "watch",
        "wheel",
        "witnesses",
    )  # fmt: skip

    def __init__(
        self, config: Config, clock: IReactorTime, flusher: Flusher, hooks: Hooks, wall: Callable[[], float],
        collaborators: Callable[[], HubCollaborators] = HubCollaborators,
    ) -> None:  # fmt: skip
        self.config = config
        self.clock = clock
        self.wheel = TimerWheel(clock)
        self.flusher = flusher
        self._collaborators = collaborators
        self.hooks = hooks
        self.wall = wall
        self.clock_watch = ClockWatch(clock, wall)
        self.metrics = Metrics(hooks.seconds, hooks.errors)
        self.realms: dict[str, Realm] = {}
        self.sessions: dict[str, Session] = {}
        self.local: dict[str, ILocalProvider] = {}
        """Procedures that are code in this node, in every realm."""
        self.doors: dict[str, Callable[[Session, str], None]] = {}
        """By the first segment of names that begin with $: who may call those procedures; raises ``Denied``."""
        self.inlets: dict[str, Callable[[Session, Message], None]] = {}
        """By their whole name, which begins with $: who takes pushes to the server; raises ``RelayError``."""
        self.local_unknown: ILocalProvider | None = None
        self.witnesses = MessageObservers(self)
        self.on_accepted: Accepted | None = None
        """Told of what a session sends, and carries it out …"""
        self.wanted: Callable[[Message], bool] | None = None
        """… if this says so, or is None."""
        self.on_stored: Callable[[Message], None] | None = None
        """Told of events that a history has, before they are delivered."""
        self.on_delivered: Callable[[Message, Iterable[Session], int], None] | None = None
        """Told who was to get a message, and how many it reached."""
        self.on_sent: tuple[Callable[[Session, Message], None], ...] = ()
        """Told of what goes to one session alone, before it is written: answers, calls, messages of queues."""
        self.on_refused: Callable[[Session, Message, errors.RelayError], None] | None = None
        self.on_occurrence: Callable[[LifecycleEvent], None] | None = None
        self.watch: IRealmObserver | None = None
        """Told of what comes and goes in the realms, while clients want to hear of it."""
        self.topics: dict[str, Callable[[Session, bool], None]] = {}
        """The node's own channels, whose names begin with $: who subscribes (True) or not; raises ``Denied``."""
        self.apart = False
        """Some transport here has carried messages apart (``IPeer.apart``)."""
        self.grouped = False
        """There may be groups: each publication goes to them, too."""
        self._rules: dict[str, ChannelRule] = {}

    def start(self) -> None:
        """Look up the collaborators and start the timers. Call this before the first session begins."""
        self.resolve_collaborators()
        self.wheel.start()

    def resolve_collaborators(self) -> None:
        """Copy the collaborators into slots, where the fast path reads them for every message."""
        found = self._collaborators()
        self.directory = found.directory
        self.elsewhere = found.remote_nodes
        self.moves = found.migrations
        self.shared = found.shared_tables
        self.features = found.features
        self.operators = found.remote_admin
        self.calls = found.signaling
        self.rooms = found.rooms
        self.grouped |= found.remote_nodes is not None

    def reconfigure(self, config: Config) -> None:
        """Use other limits and rules from now on."""
        self.config = config
        self._rules.clear()

    def provide(self, local: Mapping[str, ILocalProvider], unknown: ILocalProvider | None = None) -> None:
        """Have these procedures, too; ``unknown`` takes the names that nobody provides."""
        self.local.update(local)
        self.local_unknown = unknown or self.local_unknown

    # --- names ----------------------------------------------------------------------------------------------------

    def rule(self, name: str) -> ChannelRule:
        """The rule of the channel ``name``. Raises ``BadName`` when that is no name."""
        rule = self._rules.get(name)
        if rule is None:
            names.check_name(name)
            names.refuse_own(name)
            rule = next((each for each in self.config.channels if names.matches(each.pattern, name)), NO_RULE)
            if len(self._rules) >= NAMES_KNOWN_MAX:
                self._rules.clear()
            self._rules[name] = rule
        return rule

    def forwarded(
        self, fields: Fields | None, which: frozenset[int] = FORWARDED, by: Session | None = None
    ) -> Fields | None:
        """What of a client's fields goes on to the receiver. ``by``: its session, whose role nobody else can say.
        Raises ``BadBody`` for metadata it may not send."""
        # Fast path: nothing of it goes on; mostly the target of a push alone.
        if fields is None or which.isdisjoint(fields):
            return None
        # Fast path: a deadline alone, as the calls of other protocols have it.
        if len(fields) == 1 and kinds.DEADLINE_MS in fields:
            return fields
        metadata = fields.get(kinds.METADATA)
        if metadata is not None and any(key.startswith("relay.") for key in metadata):
            raise errors.BadBody("metadata keys that begin with relay. are reserved for the server")
        if by is not None and metadata is not None and DISCLOSE in metadata:
            # In the message itself: it goes to other nodes and into histories, too.
            fields[kinds.METADATA] = metadata = {**metadata, DISCLOSE: by.identity.known_as}
        kept = {number: value for number, value in fields.items() if number in which}
        if sum(map(_field_bytes, kept.values())) > self.config.limits.metadata_bytes_max:
            raise errors.LimitExceeded(
                f"metadata and fields have more than {self.config.limits.metadata_bytes_max} bytes "
                "(limits.metadata_bytes_max)"
            )
        return kept or None

    # --- out ------------------------------------------------------------------------------------------------------

    def deliver(
        self, message: Message, receivers: Iterable[Session], skip: Session | None = None, policy: str | None = None
    ) -> int:
        """Send ``message`` to each of ``receivers`` but ``skip``; returns how many sessions it reached.

        ``policy``: for slow receivers, instead of the listener's. Links call this too, for what came from other nodes.
        """
        loosely = reached = bytes_out = 0
        frames: dict[int, Frame] = {}
        key, flags = None, DROPPABLE | (message.flags & kinds.UNRELIABLE) << LOOSE_SHIFT
        fields: Any = message.fields
        # Fast path: no fields, or only the place in a history.
        special = fields is not None and (len(fields) != 2 or kinds.OFFSET not in fields)
        if special and kinds.FILTERS in fields and (parts := self._parts(message, receivers := list(receivers))):
            return sum(self.deliver(*each, skip, policy) for each in parts)
        if special or policy is not None or message.flags & kinds.LATEST:
            receivers, key, flags = self._worth(message, receivers, policy)
        if message.flags & APART and self.apart and not message.seq:
            loosely, receivers = self._loosely(message, receivers, skip)
        # Neighbours mostly share an encoding: the dict is asked only where it changes.
        encoding, size = -1, 0
        frame: Frame = None
        unable: errors.RelayError | None = None
        others = receivers
        if spread is not None and type(receivers) is dict and len(receivers) >= SPREAD_MIN:
            most, others = self.config.timing.resume_bytes_max, []
            reached, bytes_out = spread(message, receivers, skip, key, flags, kept_bytes, most, frames, others)
        for session in (left := iter(others)):
            if session is skip:
                continue
            peer = session.peer
            if peer is None:
                reached += session.missed(message, encoding < 0 and not frames)
                continue
            if peer.encoding != encoding:
                if encoding >= 0:
                    frames[encoding] = frame
                frame = frames.get(peer.encoding) if frames else None
                if frame is None:
                    try:
                        frame = peer.encode(message)  # before anything is counted: what fails must not be
                    except errors.RelayError as error:
                        unable = error
                        break
                encoding, size = peer.encoding, len(frame)
            if session.unacked is not None:
                session.keep(message)
            session.sent += 1
            peer.send(frame, key, flags)
            bytes_out += size
            reached += 1
        metrics = self.metrics
        metrics.delivered += reached
        metrics.frames_out[message.kind] += reached
        metrics.bytes_out[message.kind] += bytes_out
        if self.on_delivered is not None:
            self.on_delivered(message, receivers, reached + loosely)
        reached += loosely
        return reached if unable is None else self._without(session, message, left, skip, policy, reached, unable)

    def _without(
        self, unable: Session, message: Message, left: Iterable[Session], skip: Session | None, policy: str | None,
        reached: int, error: errors.RelayError,
    ) -> int:  # fmt: skip
        """``deliver`` goes on, without those who speak as ``unable`` does, for which ``message`` has no form: it costs
        the others nothing. Raises ``error`` when there are none."""
        assert unable.peer is not None
        encoding = unable.peer.encoding
        others = [each for each in left if each.peer is None or each.peer.encoding != encoding]
        self.metrics.unwritten += 1
        with suppress(errors.RelayError):
            reached += self.deliver(message, others, skip, policy)
        if not reached:
            raise error
        return reached

    def deliver_accepted(
        self, message: Message, receivers: Iterable[Session], skip: Session | None, policy: str | None
    ) -> int:
        """``deliver`` for what was accepted before, as a history has it: there is nobody to refuse it to."""
        try:
            return self.deliver(message, receivers, skip, policy)
        except errors.RelayError:
            return 0

    def _worth(
        self, message: Message, receivers: Iterable[Session], policy: str | None
    ) -> tuple[Iterable[Session], str | None, int]:
        """Whom of ``receivers`` it is for; key and flags for their outboxes: when it may be left out, having waited."""
        fields = message.fields or {}
        if kinds.AUDIENCE in fields:
            receivers = list(filter(fields[kinds.AUDIENCE], receivers))
        flags = DROPPABLE | (message.flags & kinds.UNRELIABLE) << LOOSE_SHIFT
        if policy is not None:
            flags |= POLICIES[policy]
        key = None
        if kinds.TTL_MS in fields:
            # Only once: what waited for its turn in a subscription with ``max_rate`` has grown older there.
            until_s = fields.setdefault(kinds.WORTH_UNTIL, self.clock.seconds() + fields[kinds.TTL_MS] / 1000)
            flags |= int(until_s * 1000) << UNTIL_SHIFT
        if not message.seq and (kinds.CONFLATION_KEY in fields or message.flags & kinds.LATEST):
            key = place_of(message)
            if kinds.OFFSET in fields:
                flags |= EACH
        if key is not None or kinds.TTL_MS in fields or flags & POLICY_MASK > DISCONNECT:
            _freshen(receivers)
        return receivers, key, flags

    def _loosely(
        self, message: Message, receivers: Iterable[Session], skip: Session | None
    ) -> tuple[int, list[Session]]:
        """Send it to those of ``receivers`` whose transport carries it apart; how many, and who is left.

        Such transports speak one form alone.
        """
        left: list[Session] = []
        lossy: list[Session] = []
        large: list[Session] = []
        for session in receivers:
            if session.peer is None or not message.flags & session.peer.apart:
                left.append(session)
            elif session is not skip:
                lossy.append(session)
        able, unable = self._by_filters(message, lossy) if message.get(kinds.FILTERS) else (lossy, [])
        plain = self.plain(message) if unable else message  # before anybody gets anything: it may be refused
        metrics = self.metrics
        key = latest_key(message)
        for version, sessions in ((message, able), (plain, unable)):
            frame = b""
            for session in sessions:
                peer = session.peer
                assert peer is not None and peer.loose is not None
                frame = frame or peer.encode(version)
                if peer.loose(frame, key) is False:
                    large.append(session)  # as one that counts: then the client is told of a gap
            metrics.bytes_out[message.kind] += len(frame) * len(sessions)
        carried = len(lossy) - len(large)
        metrics.delivered += carried
        metrics.frames_out[message.kind] += carried
        return carried, left + large

    def _parts(self, message: Message, receivers: list[Session]) -> list[tuple[Message, list[Session]]]:
        """It for those who undo its filters, and without them for the others; nothing where there are no others.
        Raises ``FilterError``, before anybody gets it."""
        able, unable = self._by_filters(message, receivers)
        return [(message, able), (self.plain(message), unable)] if unable else []

    def _by_filters(self, message: Message, receivers: Iterable[Session]) -> tuple[list[Session], list[Session]]:
        """Who can undo the filters on ``message`` itself, and who cannot."""
        wrapped = set(message.get(kinds.FILTERS))
        able: list[Session] = []
        unable: list[Session] = []
        for session in receivers:
            (able if wrapped <= session.filters else unable).append(session)
        return able, unable

    def plain(self, message: Message) -> Message:
        """``message`` with its transfer filters undone. Raises ``FilterError``."""
        assert message.fields is not None
        fields = dict(message.fields)
        limits = self.config.limits
        body = unwrap(message.body, fields.pop(kinds.FILTERS), limits.inflate_ratio_max, limits.frame_bytes_max)
        return msgspec.structs.replace(message, body=body, fields=fields or None)

    def fit(self, message: Message, session: Session) -> Message:
        """``message`` as ``session`` can read it: unwrapped when it did not negotiate the filters."""
        if message.fields is None or kinds.FILTERS not in message.fields:
            return message
        return message if session.filters.issuperset(message.fields[kinds.FILTERS]) else self.plain(message)

    def check_made(self, message: Message) -> Message:
        """``message``, made by code in this node. Raises ``LimitExceeded`` when it is larger than a client's may be."""
        if len(message.body) > self.config.limits.frame_bytes_max:
            raise too_large(message.body, self.config.limits.frame_bytes_max)
        return message

    def for_handler(self, message: Message) -> Message:
        """``message`` as a handler in this node gets it: unwrapped. Raises ``FilterError`` and as ``forwarded``."""
        if message.fields is None:
            return message
        self.forwarded(message.fields)
        return self.plain(message) if kinds.FILTERS in message.fields else message

    def answer(self, session: Session, seq: int, fields: Fields | None = None) -> None:
        """The reply to a request; none when it has no ``seq``."""
        if seq:
            session.send(Message(kinds.REPLY, seq=seq, fields=fields))

    def refuse(self, session: Session, message: Message, error: errors.RelayError) -> None:
        """The error reply to a request, also to one without ``seq``: denied is never silence."""
        self.metrics.errors[error.label] += 1
        if self.on_refused is not None:
            self.on_refused(session, message, error)
        session.send(error_message(error, message.seq, message.name if not message.seq else ""))


def _freshen(receivers: Iterable[Session]) -> None:
    """Something is sent to them that may be left out when it is not taken at once."""
    for session in receivers:
        peer: Any = session.peer
        if not getattr(peer, "fresh", True):
            peer.freshen()


def too_large(body: bytes, frame_bytes_max: int, outcome: errors.Outcome = "not_done") -> errors.LimitExceeded:
    """The error for a body that no client can be expected to take."""
    size = len(body)
    text = f"the body has {size} bytes; at most {frame_bytes_max} are allowed (limits.frame_bytes_max)"
    return errors.LimitExceeded(text, outcome=outcome)


def error_message(error: errors.RelayError, seq: int, name: str = "") -> Message:
    """``error`` as a frame."""
    fields: Fields = {kinds.ERROR_CODE: errors.number_of(error), kinds.ERROR_NAME: error.label}
    if error.temporary:
        fields[kinds.TEMPORARY] = True
    fields[kinds.OUTCOME] = error.outcome
    if isinstance(error, errors.ApplicationError) and error.data is not None:
        from relay.wire.bodies import encode_body

        body = encode_body({"message": str(error), "data": error.data}, kinds.JSON)
        return Message(kinds.ERROR, name, body, kinds.JSON, 0, seq, fields)
    return Message(kinds.ERROR, name, str(error).encode(), kinds.TEXT, 0, seq, fields)


def _field_bytes(value: object) -> int:
    """About what a field takes on the wire, never less: with the server's own fields it must fit into a frame's."""
    if isinstance(value, str):
        return len(value.encode()) + 3
    if isinstance(value, dict):
        return sum(len(key.encode()) + len(each.encode()) + 3 for key, each in value.items()) + 3
    return 11
