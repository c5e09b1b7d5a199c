"""Drops messages that a stalled link delivers after a migration has stopped waiting for them.

To keep a session's messages in order, a migration waits for two responses from every node:

- A *marker*, which separates the node's messages for the session's old node from those for its new node (see
  ``incoming``).
- A confirmation that the node has processed everything that the session sent from its old node (see ``barrier``).

If a node does not respond in time, the migration completes anyway. That node's link may then deliver its backlog later.
A *fence* is a filter that discards such late messages, which would be duplicates or out of order. There are two kinds:

- A fence for messages *to* the session. If a node sent no marker, the session's old node may already have delivered
  that node's backlog. The new node therefore sends a request to the stalled node. Until the reply arrives, the session
  receives nothing from the stalled node. The reply arrives after the backlog, because it uses the same link.
- A fence for messages *from* the session. Messages that the session sent from its old node may still be in transit. The
  new node therefore sends an *announcement* to all nodes, which says that it now has the session. From then on, every
  node drops any message of the session that does not come from the new node.

Once a session has been announced, it is announced again after each later migration. The announcements are numbered, so
that a delayed announcement cannot replace a newer one.

The fence of an announcement is lifted after 60 seconds, or by the next announcement.

A session that is adopted from a lost node (see ``relay.core.sessions.stored.replication``) gets the first kind of fence
too, because that node may have delivered the backlog of any link to the client. No markers are sent in an adoption, so
the fence applies to every node until it has replied. It discards only unreliable messages. The others may have been
acknowledged, so they must not be lost. The journal or a durable history recognizes their repetitions, but one that only
subscriptions with QoS 0 receive is in neither, and can arrive twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from relay.core.internode.round_trips import PING, ask_peers
from relay.util.node_ids import NodeId, NodeMask
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry

ANNOUNCE_OWNER: Final = "migration.owner"
"""A notification that the sender now has a session. Its content is the session's ID and the announcement's number."""
FENCE_S: Final = 60.0
"""How long an announcement applies.

If a link stalls for this long, it is closed and its backlog is discarded, so no late messages can arrive afterwards.
"""
POLL_S: Final = 0.25
LOCAL: Final = 0
"""Represents this node in place of a node bitmask."""


class Owner(NamedTuple):
    """The most recent announcement that a node has a session.

    Attributes:
        node: The node that has the session, as a bitmask with one bit set.
        number: The number of the announcement.
    """

    node: NodeMask
    number: int
    expiry: TimerEntry


class MigrationFences:
    """Holds a node's fences.

    Attributes:
        owners: The latest announcement for each session, by session ID.
        receivers: For each fenced session, the bitmask of the nodes whose messages it may receive.
        announcement_numbers: For each local session that announces its migrations, the number of its latest
            announcement.
    """

    def __init__(self, migrations: MigrationManager) -> None:
        self._migrations = migrations
        self._wheel = migrations.hub.wheel
        self.owners: dict[str, Owner] = {}
        self.receivers: dict[Session, int] = {}
        self.announcement_numbers: dict[Session, int] = {}
        self._poll_scheduled = False
        self._probes_scheduled = False

    # --- filtering --------------------------------------------------------------------------------------------------

    def filter_receivers(self, sessions: Iterable[Session], message: Message) -> Iterable[Session]:
        """Return those of ``sessions`` that may receive ``message``, which has just arrived from another node."""
        source_mask = self._migrations.source.node
        if not (source_mask and self.receivers):
            return sessions
        is_reliable = not message.flags & kinds.UNRELIABLE
        return [
            session
            for session in sessions
            if self.receivers.get(session, source_mask) & source_mask or (is_reliable and _was_adopted(session))
        ]

    def is_late(self, message: Message) -> bool:
        """Return whether ``message`` has just arrived from a node that the sending session has migrated away from."""
        owner = None if message.sender is None else self.owners.get(message.sender.session)
        if owner is None or owner.node == self._migrations.source.node:
            return False
        # Once the owner is lost, another node may publish the session's will.
        return owner.node == LOCAL or bool(owner.node & self._migrations.others_mask())

    # --- messages from a session ------------------------------------------------------------------------------------

    def announce(self, session: Session, number: int) -> None:
        """Tell all nodes that a session has migrated to this node. ``number`` must increase with each migration."""
        self.announcement_numbers[session] = number
        self.record_owner(session.id, LOCAL, number)
        self._send(session, self._migrations.others_mask())

    def _send(self, session: Session, nodes_mask: NodeMask) -> None:
        self._migrations.notify(nodes_mask, ANNOUNCE_OWNER, (session.id, self.announcement_numbers[session]))

    def announcement_received(self, sender: NodeId, announcement: tuple[str, int]) -> None:
        """Handle another node's ``ANNOUNCE_OWNER``."""
        session, number = announcement
        self.record_owner(session, self._migrations.remote_nodes.mask_of(sender), number)

    def record_owner(self, session: str, node: NodeMask, number: int) -> None:
        """Record that ``node`` has a session, unless a later announcement has already arrived."""
        previous = self.owners.get(session)
        if previous is not None:
            if previous.number >= number:
                return
            previous.expiry.cancel()
        self.owners[session] = Owner(node, number, self._wheel.call_later(FENCE_S, partial(self.owners.pop, session)))

    def linked(self, node: NodeMask) -> None:
        """Handle a link to ``node`` that has just become usable.

        The recent announcements are sent to ``node`` again. If any session is fenced off from ``node``, a request is
        sent too. The reply to that request lifts the fence.
        """
        for session in self.announcement_numbers:
            if session.id in self.owners:
                self._send(session, node)
        self._probe(node)

    # --- messages to a session --------------------------------------------------------------------------------------

    def fence_receiver(self, session: Session, marked: NodeMask) -> None:
        """Stop a newly arrived session from receiving messages from the nodes that did not send a marker.

        ``marked`` is the bitmask of the nodes that did send one.
        """
        self.receivers[session] = marked
        if self._covers_all(marked):
            del self.receivers[session]
        elif not self._poll_scheduled:
            self._poll()

    def fence_adopted(self, session: Session) -> None:
        """Stop a newly adopted session from receiving the unreliable messages in the backlog of any other node."""
        # A stalled node counts as reachable until it has been silent for long, and again from its first late frame.
        self.fence_receiver(session, 0)
        # The client may connect before the next poll. Sessions that are adopted together share these requests.
        if not self._probes_scheduled:
            self._probes_scheduled = True
            self._migrations.hub.clock.callLater(0, self._probe_all)

    def forget(self, session: Session) -> None:
        """Remove a session that has ended or left this node."""
        self.receivers.pop(session, None)
        self.announcement_numbers.pop(session, None)

    def _covers_all(self, nodes_mask: NodeMask) -> bool:
        """Return whether all other nodes are reachable and included in ``nodes_mask``."""
        return all(peer.bit & nodes_mask for peer in self._migrations.remote_nodes.describe_peers())

    def _poll(self) -> None:
        complete = {nodes_mask for nodes_mask in set(self.receivers.values()) if self._covers_all(nodes_mask)}
        self.receivers = {
            session: nodes_mask for session, nodes_mask in self.receivers.items() if nodes_mask not in complete
        }
        self._poll_scheduled = bool(self.receivers)
        if self.receivers:
            self._wheel.call_later(POLL_S, self._poll)
            self._probe_all()

    def _probe_all(self) -> None:
        self._probes_scheduled = False
        for peer in self._migrations.remote_nodes.describe_peers():
            self._probe(peer.bit)

    def _probe(self, node: NodeMask) -> None:
        """Ping ``node``, and let fenced sessions receive the messages that follow its reply."""
        waiting = [session for session, nodes_mask in self.receivers.items() if not nodes_mask & node] if node else []

        def answered(results: list[object]) -> None:
            if results == [None]:
                # Part of the backlog may still be waiting for the store.
                self._migrations.unstored.when_delivered(lift_fences)

        def lift_fences(is_backlog_delivered: bool) -> None:
            if not is_backlog_delivered:
                return
            for session in waiting:
                if session in self.receivers:
                    self.receivers[session] |= node

        if waiting:
            ask_peers(self._migrations.requests, PING, None, None, node).addCallback(answered)


def _was_adopted(session: Session) -> bool:
    return session.persistent is not None and session.persistent.adopted
