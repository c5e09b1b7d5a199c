"""Groups: members that share a channel's or pattern's messages, each of which one member gets.

    subscribe $group.workers.jobs.*   ─▶ a member of the group ``workers`` of ``jobs.*``
    publish   jobs.7                  ─▶ everybody who subscribed to it, and one member of each of its groups

The node that takes a publication also chooses: among its own members, or the node of another cluster node's. It takes
turns, but passes over members who are away, and over slow ones while others are not. What was certainly not sent to a
member whose session ends goes to another. Nothing is kept for a group without members: for that there are queues.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.wire import internode, kinds, names
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.names import PatternTable

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

BUSY_BYTES: Final = 65_536
"""A member for whom more waits to be sent is passed over while another has less."""
TURNS_MAX: Final = 10_000
"""Groups of which it is remembered which node's turn it is."""


class SharedSubscription:
    """``members`` in the order of their turns, the next one first."""

    __slots__ = ("members", "name", "pattern")

    def __init__(self, name: str, pattern: str) -> None:
        self.name = name
        self.pattern = pattern
        self.members: deque[Session] = deque()

    def next(self, skip: Session | None, audience: Callable[[Session], bool] | None) -> Session | None:
        """Whose turn it is; None: there is nobody but ``skip``, or nobody of ``audience``."""
        chosen, best = None, 4
        for session in self.members:
            if session is skip or (audience is not None and not audience(session)):
                continue
            peer = session.peer
            if peer is None:
                rank = 3 if session.unacked is None else 2
            else:
                rank = int(peer.queued_bytes() > BUSY_BYTES or (peer.machine is not None and peer.machine.busy))
            if rank < best:
                chosen, best = session, rank
                if not rank:
                    break
        if chosen is not None:
            self.members.remove(chosen)
            self.members.append(chosen)
        return chosen


class SharedSubscriptions:
    """One per node. ``len``: groups with members here."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._groups: dict[tuple[str, str], SharedSubscription] = {}
        self._patterns: dict[str, PatternTable[SharedSubscription]] = {}
        self._sessions: dict[Session, dict[str, SharedSubscription]] = {}
        self._turns: dict[str, int] = {}
        self._unfinished: dict[Session, Callable[[], Iterable[Message]]] = {}
        """Of members whose connection is gone: what they have not taken."""
        self._taps: list[Callable[[str, Message], None]] = []

    def __len__(self) -> int:
        return len(self._groups)

    # --- members --------------------------------------------------------------------------------------------------

    def join(self, session: Session, name: str) -> None:
        """Be a member of the group ``name``. Raises ``RelayError``."""
        _, pattern = names.group_parts(name)
        allows = session.identity.permissions.allows
        if not allows("subscribe", pattern):
            raise session.identity.permissions.denied("subscribe", f"no permission `subscribe` for channel {pattern}")
        mine = self._sessions.get(session, {})
        if name in mine:
            return
        limits = self._hub.config.limits
        if len(session.subscriptions) + len(mine) >= limits.subscriptions_max or len(mine) >= limits.patterns_max:
            raise errors.LimitExceeded(
                f"at most {min(limits.subscriptions_max, limits.patterns_max)} groups per session (limits.patterns_max)"
            )
        realm = session.realm
        group = self._groups.get((realm.name, name))
        if group is None:
            if len(self._groups) >= limits.channels_max:
                raise errors.LimitExceeded(
                    f"the node's limit of {limits.channels_max} groups is reached (limits.channels_max)"
                )
            group = self._groups[realm.name, name] = SharedSubscription(name, pattern)
            self._patterns.setdefault(realm.name, PatternTable()).add(pattern, group)
            realm.directory.channel_interest(realm.name, name, True)
        elif len(group.members) >= limits.channel_members_max:
            raise errors.LimitExceeded(
                f"group {name} has {limits.channel_members_max} members, its limit (limits.channel_members_max)"
            )
        self._hub.grouped = True
        self._sessions.setdefault(session, mine)[name] = group
        group.members.append(session)
        if session.stored is not None:
            session.stored.names_changed()

    def of(self, session: Session) -> tuple[str, ...]:
        """The groups that ``session`` is in."""
        return tuple(self._sessions.get(session, ()))

    def part(self, session: Session, name: str) -> bool:
        """Be no member any longer; False when it was none."""
        mine = self._sessions.get(session, {})
        group = mine.pop(name, None)
        if group is None:
            return False
        if not mine:
            del self._sessions[session]
        group.members.remove(session)
        if session.stored is not None:
            session.stored.names_changed()
        if not group.members:
            realm = session.realm
            del self._groups[realm.name, name]
            patterns = self._patterns[realm.name]
            patterns.remove(group.pattern, group)
            if not len(patterns):
                del self._patterns[realm.name]
            realm.directory.channel_interest(realm.name, name, False)
        return True

    def lost(self, session: Session, peer: IPeer) -> None:
        """The connection of ``session`` over ``peer`` is gone."""
        if session in self._sessions and peer.machine is not None:
            self._unfinished[session] = peer.machine.unfinished

    def ended(self, session: Session) -> None:
        """A session ends; ``handed`` and ``unacked`` say what never left, its dialect what was not acknowledged."""
        unfinished = self._unfinished.pop(session, tuple)
        if session not in self._sessions:
            return
        for name in list(self._sessions[session]):
            self.part(session, name)
        left = list(unfinished())
        unsent = session.sent - session.handed
        if session.unacked and unsent > 0:
            left += list(session.unacked)[-unsent:]
        for message in left:
            name = message.get(kinds.GROUP)
            group = self._groups.get((session.realm.name, name)) if name is not None else None
            if group is not None:
                self._deliver(group, message, None)

    # --- messages -------------------------------------------------------------------------------------------------

    def tap(self, take: Callable[[str, Message], None]) -> None:
        """``take(realm, event)`` gets what is published on this node, once and when it is stored, as a group does."""
        self._taps.append(take)
        self._hub.grouped = True

    def publish(self, realm: str, event: Message, skip: Session | None) -> int:
        """``event``, which was published on this node, to one member of each of its groups, here or on another node;
        how many that are. What is for chosen receivers stays here."""
        for take in self._taps:
            take(realm, event)
        elsewhere = self._hub.elsewhere
        patterns = self._patterns.get(realm)
        here = patterns.match(event.name) if patterns is not None else ()
        far: dict[str, tuple[int, ...]] = {}
        if elsewhere is not None and elsewhere.grouped and event.get(kinds.AUDIENCE) is None:
            far = elsewhere.groups(realm, event.name)
        reached = 0
        chosen: list[tuple[str, int]] = []
        for group in here:
            nodes = far.pop(group.name, ())
            turn = self._turn(group.name, 1 + len(nodes)) if nodes else 0
            if turn:
                chosen.append((group.name, nodes[turn - 1]))
            else:
                reached += self._deliver(group, event, skip)
        chosen += [(name, nodes[self._turn(name, len(nodes))]) for name, nodes in far.items()]
        for name, node in chosen:
            assert elsewhere is not None
            reached += elsewhere.tell(realm, Target(internode.GROUP, name, node=node), event, None, None)
        return reached

    def arrived(self, realm: str, name: str, event: Message) -> int:
        """Another node has chosen this one."""
        group = self._groups.get((realm, name))
        return 0 if group is None else self._deliver(group, event, None)

    def _turn(self, name: str, count: int) -> int:
        """Whose turn it is of ``count`` nodes."""
        if len(self._turns) >= TURNS_MAX:
            self._turns.clear()
        turn = self._turns[name] = self._turns.get(name, -1) + 1
        return turn % count

    def _deliver(self, group: SharedSubscription, event: Message, skip: Session | None) -> int:
        audience = event.get(kinds.AUDIENCE)
        session = group.next(skip, audience)
        if session is None:
            return 0
        fields = {kinds.GROUP: group.name} if event.fields is None else {**event.fields, kinds.GROUP: group.name}
        return self._hub.deliver(msgspec.structs.replace(event, fields=fields), (session,))
