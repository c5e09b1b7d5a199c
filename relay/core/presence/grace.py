"""The presence grace period, which suppresses leave and join events for members that reconnect quickly.

    left ─▶ absent ──grace expires───▶ gone (watchers get ``left``)
              │
              └──returns in time─────▶ a member again (no events)

A member can return with the same session. If that session has ended, it can return with another session of the same
user and device. Either way, it keeps its member ``id``, so that watchers' lists stay correct. No two members of a
channel ever share an ID. ``handover`` moves absent members to the process where their client returns.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from relay.util.timer_wheel import TimerEntry
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.wire.handshake import Member
    from relay.wire.message import Sender

ExpiryCallback = Callable[["AbsentMember"], None]
Owner = tuple[str, str]


def away_s_for(reason: int) -> float:
    """Convert a close reason to the ``away_s`` argument of ``Presence.left``.

    ``away_s`` is deducted from the member's grace period. Return 0, which leaves the whole period, if the client may
    reconnect or its session was replaced. Otherwise return infinity, which leaves no grace period.
    """
    _, may_reconnect = kinds.CLOSE_REASONS.get(reason, ("", False))
    return 0.0 if may_reconnect or reason == kinds.REPLACED else math.inf


def owner_of(member: Member) -> Owner:
    """Return a member's user and device. If it has no user, its session ID is used instead."""
    return (member.user, member.device) if member.user else ("", member.session)


def listed_name(user: str, device: str) -> str:
    """Return the user name under which other processes find a device's absent members. No real user can have it."""
    return f"\0{user}\0{device}"


class AbsentMember(TimerEntry):
    """A channel member in its grace period. ``member`` and ``sender`` describe it as it was when it left.

    Attributes:
        session: Its session, or None if that has ended in another process.
        ends_at_s: The reactor's time at which the grace period ends.
        is_handed_over: Whether another process may have adopted it, so that no other session here may take its ID.
    """

    __slots__ = ("_on_expired", "channel", "ends_at_s", "is_handed_over", "member", "sender", "session")

    def __init__(
        self,
        channel: str,
        session: Session | None,
        member: Member,
        sender: Sender,
        ends_at_s: float,
        on_expired: ExpiryCallback,
    ) -> None:
        super().__init__()
        self.channel = channel
        self.session = session
        self.member = member
        self.sender = sender
        self.ends_at_s = ends_at_s
        self.is_handed_over = False
        self._on_expired = on_expired

    @property
    def has_ended(self) -> bool:
        """Whether its session has ended. Until then, that session could still return with the same member ID."""
        return self.session is None or self.session.ended

    def expire(self) -> None:
        """Report that the member did not return in time."""
        self._on_expired(self)


class _Channel:
    """One channel's absent members, indexed by session ID and by owner, in the order in which they left."""

    __slots__ = ("owners", "sessions")

    def __init__(self) -> None:
        self.sessions: dict[str, AbsentMember] = {}
        self.owners: dict[Owner, dict[AbsentMember, None]] = {}


class PresenceGrace:
    """Tracks the channel members on this node that are in their grace period.

    If a member does not return in time, it is removed and then passed to the ``on_expired`` callback.
    """

    def __init__(self, hub: Hub, on_expired: ExpiryCallback) -> None:
        self._hub = hub
        self._on_expired = on_expired
        self._count = 0
        self._channels: dict[tuple[str, str], _Channel] = {}
        self._owners: dict[tuple[str, Owner], dict[AbsentMember, None]] = {}

    def __len__(self) -> int:
        return self._count

    def __contains__(self, absence: AbsentMember) -> bool:
        return absence in self._owners.get((absence.sender.realm, owner_of(absence.member)), ())

    def add(self, channel: str, session: Session | None, member: Member, sender: Sender, grace_s: float) -> None:
        """Start a grace period of ``grace_s`` seconds for a member that left ``channel``."""
        ends_at_s = self._hub.clock.seconds() + grace_s
        absence = AbsentMember(channel, session, member, sender, ends_at_s, self._expired)
        owner = owner_of(member)
        absent = self._channels.setdefault((sender.realm, channel), _Channel())
        assert member.session not in absent.sessions
        absent.sessions[member.session] = absence
        absent.owners.setdefault(owner, {})[absence] = None

        of_owner = self._owners.setdefault((sender.realm, owner), {})
        if not of_owner:
            self._list_owner(absence, is_present=True)
        of_owner[absence] = None
        self._count += 1
        self._hub.wheel.add(absence, grace_s)

    def remaining_s(self, absence: AbsentMember) -> float:
        """Return how much of a member's grace period is left."""
        return max(0.0, absence.ends_at_s - self._hub.clock.seconds())

    def restart_timer(self, absence: AbsentMember) -> None:
        """Let a member whose timer was cancelled expire at its original time."""
        self._hub.wheel.add(absence, self.remaining_s(absence))

    def rejoin(self, channel: str, session: Session) -> AbsentMember | None:
        """Handle ``session`` joining a channel. Remove and return the absent member that it replaces, if any.

        If the session was bound to a different user when it left the channel, it does not replace its own absent
        member. The grace period of that member ends at once.
        """
        absent = self._channels.get((session.realm.name, channel))
        if absent is None:
            return None

        absence = absent.sessions.get(session.id)
        if absence is not None:
            self.remove(absence)
            if absence.member.user == session.user:
                return absence
            self._on_expired(absence)

        if session.user:
            for other in absent.owners.get((session.user, session.device), ()):
                if other.has_ended and not other.is_handed_over:
                    self.remove(other)
                    return other
        return None

    def has_member(self, realm: str, channel: str, member: Member) -> bool:
        """Return whether a channel has an absent member with the session or the ID of ``member``."""
        absent = self._channels.get((realm, channel))
        if absent is None:
            return False
        same_owner = absent.owners.get(owner_of(member), ())
        return member.session in absent.sessions or any(other.member.key == member.key for other in same_owner)

    def of_owner(self, realm: str, owner: Owner) -> list[AbsentMember]:
        """Return an owner's absent members in all channels, in the order in which they left."""
        return list(self._owners.get((realm, owner), ()))

    def channels(self, realm: str) -> list[str]:
        """Return the channels that have absent members."""
        return [channel for realm_name, channel in self._channels if realm_name == realm]

    def count(self, realm: str, channel: str) -> int:
        """Return the number of a channel's absent members."""
        absent = self._channels.get((realm, channel))
        return 0 if absent is None else len(absent.sessions)

    def members(self, realm: str, channel: str) -> Iterable[Member]:
        """Return a channel's absent members."""
        absent = self._channels.get((realm, channel))
        return () if absent is None else (absence.member for absence in absent.sessions.values())

    def _expired(self, absence: AbsentMember) -> None:
        self.remove(absence)
        self._on_expired(absence)

    def remove(self, absence: AbsentMember) -> None:
        """Stop listing a member, without any event."""
        absence.cancel()
        self._count -= 1
        realm = absence.sender.realm
        owner = owner_of(absence.member)

        absent = self._channels[realm, absence.channel]
        del absent.sessions[absence.member.session]
        del absent.owners[owner][absence]
        if not absent.owners[owner]:
            del absent.owners[owner]
        if not absent.sessions:
            del self._channels[realm, absence.channel]

        del self._owners[realm, owner][absence]
        if not self._owners[realm, owner]:
            del self._owners[realm, owner]
            self._list_owner(absence, is_present=False)

    def _list_owner(self, absence: AbsentMember, *, is_present: bool) -> None:
        """Let a login in another process find a device's absent members."""
        member = absence.member
        if member.user:
            name = listed_name(member.user, member.device)
            self._hub.directory.user_interest(absence.sender.realm, name, is_present)
