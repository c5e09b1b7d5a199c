"""Drops messages that a stalled link delivers after a migration has stopped waiting for them.

Markers and the barrier keep a migrating session's messages in order, but only if every node responds in time. If one
does not, the migration completes anyway, and that node's link may deliver its backlog later. Two fences then discard
the messages that would be duplicates or out of order:

- Messages *to* the session. The old node may already have delivered the backlog of a node that sent no marker. The
  session receives nothing from that node until the node has answered a request, which comes after the backlog.
- Messages *from* the session. Its earlier messages may still be on their way to some node. The new node announces to
  all nodes that it has the session, and they drop what other nodes still send in the session's name.

A session that needed such an announcement repeats it after each later migration, with a higher number.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from relay.wire.internode import FENCES, OFFER, DeliveryTally, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry

FENCE_S: Final = 60.0
"""How long an announcement applies. A link that stalls for this long has been closed, and its backlog discarded."""
POLL_S: Final = 0.25
HERE: Final = 0
"""Represents this node in place of a node bitmask."""


class Owner(NamedTuple):
    """The node that has most recently announced a session, as a one-bit mask, and the number of its announcement."""

    node: int
    number: int
    expiry: TimerEntry


class MigrationFences:
    """Holds a node's fences.

    Attributes:
        owners: The announced sessions, by ID.
        receivers: For each fenced session, the bitmask of the nodes whose messages it may receive.
        numbers: For each local session that announces its migrations, the number of its latest announcement.
    """

    def __init__(self, migrations: MigrationManager) -> None:
        self._migrations = migrations
        self._wheel = migrations.hub.wheel
        self.owners: dict[str, Owner] = {}
        self.receivers: dict[Session, int] = {}
        self.numbers: dict[Session, int] = {}
        self._poll_scheduled = False

    # --- filtering --------------------------------------------------------------------------------------------------

    def allowed(self, sessions: Iterable[Session]) -> Iterable[Session]:
        """Return those of ``sessions`` that may receive the message that has just arrived from another node."""
        source = self._migrations.source.node
        if not (source and self.receivers):
            return sessions
        return [each for each in sessions if self.receivers.get(each, source) & source]

    def is_late(self, message: Message) -> bool:
        """Return whether a message has just arrived from a node that its sender has since left."""
        owner = None if message.sender is None else self.owners.get(message.sender.session)
        if owner is None or owner.node == self._migrations.source.node:
            return False
        # Once the owner is lost, another node may publish the session's will.
        return owner.node == HERE or bool(owner.node & self._migrations.others())

    # --- messages from a session ------------------------------------------------------------------------------------

    def announce(self, session: Session, number: int) -> None:
        """Tell all nodes that an arrived session now sends from this node. ``number`` orders its announcements."""
        # An older node would not announce the session's arrival there, so its messages would be dropped.
        if number > 1 or all(FENCES in each.knows for each in self._migrations.remote_nodes.others()):
            self.numbers[session] = number
            self.announced(session.id, HERE, number)
            self._send(session, self._migrations.others())

    def _send(self, session: Session, nodes: int) -> None:
        remote_nodes = self._migrations.remote_nodes
        nodes &= sum(each.bit for each in remote_nodes.others() if FENCES in each.knows)
        if nodes:
            remote_nodes.tell("-", Target.for_owner(session.id, self.numbers[session], nodes), Message(0), None, None)

    def announced(self, session: str, node: int, number: int) -> None:
        """Record that ``node`` has a session, unless a later announcement has already arrived."""
        known = self.owners.get(session)
        if known is not None:
            if known.number >= number:
                return
            known.expiry.cancel()
        self.owners[session] = Owner(node, number, self._wheel.after(FENCE_S, partial(self.owners.pop, session)))

    def linked(self, node: int) -> None:
        """Repeat the recent announcements to a node that has become usable, and start lifting the fences against it."""
        for session in self.numbers:
            if session.id in self.owners:
                self._send(session, node)
        self._probe(node)

    # --- messages to a session --------------------------------------------------------------------------------------

    def shield(self, session: Session, marked: int) -> None:
        """Fence an arrived session against the nodes that are not in the bitmask ``marked``, if there are any."""
        self.receivers[session] = marked
        if self._covers_all(marked):
            del self.receivers[session]
        elif not self._poll_scheduled:
            self._poll()

    def forget(self, session: Session) -> None:
        """Remove a session that has ended or left this node."""
        self.receivers.pop(session, None)
        self.numbers.pop(session, None)

    def _covers_all(self, nodes: int) -> bool:
        """Return whether a bitmask includes every peer, and none of them is unreachable."""
        return all(each.bit & nodes for each in self._migrations.remote_nodes.others())

    def _poll(self) -> None:
        complete = {nodes for nodes in set(self.receivers.values()) if self._covers_all(nodes)}
        self.receivers = {session: nodes for session, nodes in self.receivers.items() if nodes not in complete}
        self._poll_scheduled = bool(self.receivers)
        if self.receivers:
            self._wheel.after(POLL_S, self._poll)
            for each in self._migrations.remote_nodes.others():
                self._probe(each.bit)

    def _probe(self, node: int) -> None:
        """Ask ``node`` whether it is running, and let fenced sessions receive the messages that follow its reply."""
        waiting = [session for session, nodes in self.receivers.items() if not nodes & node] if node else []

        def answered(tally: DeliveryTally) -> None:
            for session in () if tally.unsure or not tally.addressed else waiting:
                if session in self.receivers:
                    self.receivers[session] |= node

        if waiting:
            self._migrations.remote_nodes.tell("-", Target(OFFER, node=node), Message(0), None, answered)
