"""A closed name space: the users, channels and procedures of one tenant; nothing crosses.

This is what there is. What becomes of it is decided elsewhere, by ``channels`` and ``procedures`` first of all.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, Protocol

from zope.interface import implementer

from relay.interfaces import IDirectory
from relay.wire import names
from relay.wire.names import PatternTable

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.wire.handshake import SubscribeOptions
    from relay.wire.message import Message


ALL: Final = ("",)


class RecoveryState(Protocol):
    """What sends a subscription the events that it missed (``relay.core.channels.recovery``)."""

    def offer(self, event: Message, offset: int) -> None:
        """An event came live."""

    def cancel(self) -> None:
        """The subscription ends, or begins anew."""


class SubscriptionFilter(Protocol):
    """What a subscription takes of the live events (``relay.core.channels.event_filters``)."""

    def takes(self, event: Message, policy: str | None) -> bool:
        """Whether it gets ``event`` now."""

    def flush(self) -> None:
        """What waits for its turn goes now."""

    def stop(self) -> None:
        """The subscription ends, or takes something else."""


class Subscription:
    """A session's membership in a channel. ``since``: Unix time in ms. ``id``: the member's, mostly its session's. The
    others make it selective, see ``selection``; ``behind``: events up to that offset have been sent. ``prefixes``: how
    the names begin that the client wants of a pattern; it sorts them out itself."""

    __slots__ = ("behind", "channel", "id", "options", "prefixes", "recovery", "selector", "since")

    def __init__(self, channel: Channel, options: SubscribeOptions, since: int, id_: str) -> None:
        self.channel = channel
        self.id = id_
        self.options = options
        self.since = since
        self.prefixes: tuple[str, ...] = ALL
        self.recovery: RecoveryState | None = None
        self.behind = 0
        self.selector: SubscriptionFilter | None = None


class Channel:
    """``watchers``: the members that want to be told of joins and leaves (None: nobody). ``selective``: those that do
    not take every event (None: nobody). ``asleep``: how many of the members are so."""

    __slots__ = ("asleep", "members", "name", "pattern", "selective", "watchers")

    def __init__(self, name: str) -> None:
        self.name = name
        self.pattern = names.is_pattern(name)
        self.asleep = 0
        self.members: dict[Session, Subscription] = {}
        self.watchers: dict[Session, None] | None = None
        self.selective: dict[Session, Subscription] | None = None


class Registration:
    """A session's offer to answer. ``pending``: pulls that it has not answered yet. ``current``: for ``weighted``.
    ``since_ms``: for ``first`` and ``last`` among several nodes. ``pending_max``: with so
    many it gets no further one. ``labels``, ``keys`` (with since when, in ms): as in
    ``relay.core.rpc.sticky_routes``."""

    __slots__ = ("current", "keys", "labels", "pending", "pending_max", "procedure", "session", "since_ms", "weight")

    def __init__(
        self, procedure: Procedure, session: Session, weight: int, since_ms: int, concurrency: int = 0,
        labels: tuple[str, ...] = (),
    ) -> None:  # fmt: skip
        self.keys: dict[str, int] = {}
        self.labels = labels
        self.procedure = procedure
        self.session = session
        self.weight = weight
        self.since_ms = since_ms
        self.pending_max = concurrency or sys.maxsize
        self.pending = 0
        self.current = 0


class Procedure:
    """A name with one or more providers and the policy of the first of them. ``prefix``: of the names that its pattern
    stands for only those that begin so; ``key``: what it is found by in the tables of realm and session."""

    __slots__ = ("bound", "cursor", "key", "name", "pattern", "policy", "prefix", "providers")

    def __init__(self, name: str, policy: str, prefix: str = "") -> None:
        self.name = name
        self.prefix = prefix
        self.key = key_of(name, prefix)
        self.policy = policy
        self.pattern = names.is_pattern(name)
        self.providers: list[Registration] = []
        self.bound: dict[str, Registration] = {}
        self.cursor = 0


class IRealmObserver(Protocol):
    """What hears of all that comes and goes (``relay.core.wamp.meta_events``)."""

    def session(self, session: Session, begins: bool) -> None:
        """A session begins, or ends."""

    def interest(self, session: Session, what: Channel | Procedure, prefix: str, begins: bool) -> None:
        """So does a subscription or a registration; ``prefix``: how the names begin that it is about, '' for any."""


class Realm:
    """``users``: the sessions of each user, oldest first. ``channels``: literal names and patterns with members.

    ``patterns`` and ``procedure_patterns`` find the patterns among them that match a name. Empty ones are dropped at
    once, so that a realm holds what is in use and nothing else.
    """

    __slots__ = (
        "channels", "devices", "directory", "name", "patterns", "procedure_patterns", "procedures", "selective",
        "sessions", "users",
    )  # fmt: skip

    def __init__(self, name: str, directory: IDirectory) -> None:
        self.name = name
        self.directory = directory
        self.sessions: dict[Session, None] = {}
        self.users: dict[str, dict[Session, None]] = {}
        self.devices: dict[tuple[str, str], Session] = {}
        self.channels: dict[str, Channel] = {}
        self.patterns: PatternTable[Channel] = PatternTable()
        self.selective = 0
        """Subscriptions that do not take every event (``relay.core.channels.event_filters``)."""
        self.procedures: dict[str, Procedure] = {}
        self.procedure_patterns: PatternTable[Procedure] = PatternTable()

    def enter(self, session: Session) -> bool:
        """A session speaks for its user from now on; True when it is the user's first that is awake."""
        self.sessions[session] = None
        user = session.user
        if session.device and (user or session.placed):
            self.devices[user, session.device] = session
        if not user:
            return False
        sessions = self.users.get(user)
        if sessions is None:
            sessions = self.users[user] = {}
            self.directory.user_interest(self.name, user, True)
        sessions[session] = None
        return not session.asleep and (len(sessions) == 1 or self.awake(user) == 1)

    def leave(self, session: Session) -> bool:
        """A session speaks for its user no longer, True when it was the last that is awake; it enters again when it was
        bound to another."""
        self.sessions.pop(session, None)
        user = session.user
        sessions = self.users.get(user)
        if sessions is not None and session in sessions:
            del sessions[session]
            if not sessions:
                del self.users[user]
                self.directory.user_interest(self.name, user, False)
        if self.devices.get((user, session.device)) is session:
            del self.devices[user, session.device]
        return user != "" and not session.asleep and (user not in self.users or not self.awake(user))

    def awake(self, user: str) -> int:
        """How many sessions of ``user`` are here in the eyes of others."""
        return sum(not each.asleep for each in self.users.get(user, ()))


@implementer(IDirectory)
class LocalDirectory:
    """``IDirectory`` of a node on its own: nobody is to be told."""

    def channel_interest(self, realm: str, name: str, interested: bool) -> None:
        """Nobody to tell."""

    def user_interest(self, realm: str, user: str, interested: bool) -> None:
        """Nobody to tell."""

    def providers_changed(self, realm: str, procedure: str, providers: int, policy: str) -> None:
        """Nobody to tell."""


def key_of(name: str, prefix: str) -> str:
    """What a procedure is found by; no name has a line break."""
    return f"{name}\n{prefix}" if prefix else name
