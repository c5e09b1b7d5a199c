"""The presence grace period, which suppresses leave and join events for members that reconnect quickly.

    left ─▶ absent ──grace expires───▶ gone (watchers get ``left``)
              │
              └──returns in time─────▶ a member again (no events)

A member can return with the same session. If that session has ended, it can return with another session of the same
user and device. Either way, it keeps its member ``id``, so that watchers' lists stay correct. No two members of a
channel ever share an ID.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from relay.util.timer_wheel import TimerEntry
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerWheel
    from relay.wire.handshake import Member
    from relay.wire.message import Sender

ExpiryCallback = Callable[["AbsentMember"], None]


def away_s_for(reason: int) -> float:
    """Convert a close reason to the ``away_s`` argument of ``Presence.left``.

    ``away_s`` is deducted from the member's grace period. Return 0, which leaves the whole period, if the client may
    reconnect or its session was replaced. Otherwise return infinity, which leaves no grace period.
    """
    _, may_reconnect = kinds.CLOSE_REASONS.get(reason, ("", False))
    return 0.0 if may_reconnect or reason == kinds.REPLACED else math.inf


class AbsentMember(TimerEntry):
    """A channel member in its grace period. ``member`` and ``sender`` describe it as it was when it left."""

    __slots__ = ("_on_expired", "channel", "member", "sender", "session")

    def __init__(self, channel: str, session: Session, member: Member, on_expired: ExpiryCallback) -> None:
        super().__init__()
        self.channel = channel
        self.session = session
        self.member = member
        self.sender: Sender = session.sender
        self._on_expired = on_expired

    @property
    def owner(self) -> tuple[str, str]:
        """The member's user and device. If the session has no user, its session ID is used instead."""
        member = self.member
        return (member.user, member.device) if member.user else ("", member.session)

    def expire(self) -> None:
        """Report that the member did not return in time."""
        self._on_expired(self)


class _Channel:
    """One channel's absent members, indexed by session and by owner, in the order in which they left."""

    __slots__ = ("owners", "sessions")

    def __init__(self) -> None:
        self.sessions: dict[Session, AbsentMember] = {}
        self.owners: dict[tuple[str, str], dict[AbsentMember, None]] = {}


class PresenceGrace:
    """Tracks the channel members on this node that are in their grace period.

    If a member does not return in time, it is removed and then passed to the ``on_expired`` callback.
    """

    def __init__(self, wheel: TimerWheel, on_expired: ExpiryCallback) -> None:
        self._wheel = wheel
        self._on_expired = on_expired
        self._count = 0
        self._channels: dict[tuple[str, str], _Channel] = {}

    def __len__(self) -> int:
        return self._count

    def add(self, channel: str, session: Session, member: Member, grace_s: float) -> None:
        """Start a grace period of ``grace_s`` seconds for a member that left ``channel``."""
        absence = AbsentMember(channel, session, member, self._expired)
        absent = self._channels.setdefault((session.realm.name, channel), _Channel())
        assert session not in absent.sessions
        absent.sessions[session] = absence
        absent.owners.setdefault(absence.owner, {})[absence] = None
        self._count += 1
        self._wheel.add(absence, grace_s)

    def rejoin(self, channel: str, session: Session) -> AbsentMember | None:
        """Handle ``session`` joining a channel. Remove and return the absent member that it replaces, if any.

        If the session was bound to a different user when it left the channel, it does not replace its own absent
        member. The grace period of that member ends at once.
        """
        absent = self._channels.get((session.realm.name, channel))
        if absent is None:
            return None

        absence = absent.sessions.get(session)
        if absence is not None:
            self._remove(absence)
            if absence.member.user == session.user:
                return absence
            self._on_expired(absence)

        if session.user:
            for other in absent.owners.get((session.user, session.device), ()):
                # A session that has not ended could still return with the same member ID.
                if other.session.ended:
                    self._remove(other)
                    return other
        return None

    def count(self, realm: str, channel: str) -> int:
        """Return the number of a channel's absent members."""
        absent = self._channels.get((realm, channel))
        return 0 if absent is None else len(absent.sessions)

    def members(self, realm: str, channel: str) -> Iterable[Member]:
        """Return a channel's absent members."""
        absent = self._channels.get((realm, channel))
        return () if absent is None else (absence.member for absence in absent.sessions.values())

    def _expired(self, absence: AbsentMember) -> None:
        self._remove(absence)
        self._on_expired(absence)

    def _remove(self, absence: AbsentMember) -> None:
        absence.cancel()
        self._count -= 1
        key = (absence.session.realm.name, absence.channel)
        absent = self._channels[key]
        del absent.sessions[absence.session]
        same_owner = absent.owners[absence.owner]
        del same_owner[absence]
        if not same_owner:
            del absent.owners[absence.owner]
        if not absent.sessions:
            del self._channels[key]
