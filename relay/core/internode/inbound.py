"""Handles messages, calls and presence queries that other nodes send to this one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay import errors
from relay.core.channels.event_filters import deliver_locally
from relay.core.internode.outbound import (
    POSSIBLE_COPY,
    POSSIBLE_COPY_REPLY,
    able_to_receive,
    age_of,
    is_replicated,
    may_be_copy,
    receivers_of_broadcast,
    report_rival,
    resolve_remote_target,
    run_commands,
)
from relay.core.presence.matches import list_matches
from relay.core.queues.inbox_events import count_local_receipts
from relay.core.realm import Realm
from relay.core.rpc.rival_providers import RivalProviders
from relay.core.sessions.migration.manager import MigrationManager
from relay.interfaces import ILocalNode
from relay.wire import internode, kinds
from relay.wire.handshake import Member, read
from relay.wire.internode import DeliveryTally, Device, DeviceLogin, MessageOrigin, PresenceQuery, RivalSession, Target
from relay.wire.message import Message
from relay.wire.runs import alone

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.util.node_ids import NodeMask

HANDLED_LOCALLY: Final = frozenset(
    (
        internode.GROUP,
        internode.PROCEDURE,
        internode.COMMANDS,
        internode.FRAME_OF,
        internode.DEVICE_SESSION,
    )
)
"""The kinds of target that the receiving node handles on its own behalf.

If handling such a target causes further messages, those messages are treated as coming from this node, not from the
node that sent the original message.
"""
CLAIM_MARGIN_S: Final = 0.05
"""The tolerance for deciding whether a device connected to this node after it connected to another node.

The local connection counts as newer only if it opened more than this many seconds after the other node's last frame.
"""
SESSION_TARGETS: Final = frozenset((internode.USER, internode.SESSION, internode.ALL))
"""Kinds of target that address sessions directly."""
HOPS_MAX: Final = 3
"""The limit for ``Target.hops``.

A message is forwarded when its receiver has just migrated. The limit prevents nodes with stale
directories from forwarding it forever.
"""

Outcome = tuple[int, int] | Deferred[int] | Deferred[tuple[int, int]]
"""The result of a delivery: the number of sessions addressed and the number reached.

The result may instead be a Deferred that fires with both numbers, or with one that stands for both.
"""


@implementer(ILocalNode)
class LocalNode:
    """Executes requests from other nodes on this node's sessions. This node's session IDs start with ``prefix``."""

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager, prefix: str) -> None:
        self.source = MessageOrigin()
        self.migrations = MigrationManager(hub, router, sessions, self.source, prefix)
        self._fences = self.migrations.fences
        self._rivals = RivalProviders(hub, router.procedures)
        self._hub = hub
        self._router = router
        self._sessions = sessions

    def serve(self, requests: PeerRequests) -> None:
        """Start exchanging requests about migrating sessions and absent members. Call this before any link is up."""
        self.migrations.serve(requests)
        self._router.presence.handover.serve(requests)

    def publish(self, realm: str, event: Message) -> int:
        """Deliver an event to the local subscribers and return the number reached."""
        local_realm = self._hub.realms.get(realm)
        if local_realm is None:
            return 0
        fences = self._fences
        if fences.owners and fences.is_late(event):
            return 0
        slow = self._hub.channel_rule(event.name).slow
        return deliver_locally(self._hub, local_realm, event, None, slow, fences=fences)

    def linked(self, node: int) -> None:
        """Tell the migration manager that the link to ``node`` has become usable."""
        self.migrations.linked(node)

    def reconcile(self) -> None:
        """Resolve conflicts in which two nodes have a provider for a procedure with the ``single`` policy."""
        self._rivals.resolve()

    def tell(self, realm: str, target: Target, message: Message) -> Outcome:
        """Handle a one-way message from another node, according to the kind of ``target``. Raises ``RelayError``."""
        kind = target.what
        if kind in HANDLED_LOCALLY:
            self.source.node = 0
        elif self._fences.owners and kind in SESSION_TARGETS and self._fences.is_late(message):
            return 0, 0

        if target.audience is not None and kind != internode.ROOM:
            message.fields = {**(message.fields or {}), kinds.AUDIENCE: target.audience}
        handler = _HANDLERS.get(kind, LocalNode._push_sessions)
        return handler(self, realm, target, message)

    # --- one method for each kind of target -------------------------------------------------------------------------

    def _push_sessions(self, realm: str, target: Target, message: Message) -> Outcome:
        if target.only_receipts:
            return count_local_receipts(self._hub, realm, target.name, message)
        if target.withdrawn_offer:
            self._router.queues.away.withdraw_offer(target.withdrawn_offer)
            return 0, 0

        local_realm = self._hub.realms.get(realm)
        if local_realm is None:
            return 0, 0
        sessions = able_to_receive(resolve_remote_target(self._hub, local_realm, target, "push", message.name), message)
        if target.budget_name:
            self._hub.budgets.charge_backlogs(target.budget_name, sessions, message)
        receivers = self._fences.filter_receivers(sessions, message)
        if not target.offer:
            return len(sessions), self._hub.deliver(message, receivers)
        confirmed = self._router.queues.away.deliver_offer(target.offer, message, list(receivers))
        return confirmed.addCallback(lambda receipt_count: (len(sessions), receipt_count))

    def _push_all(self, realm: str, target: Target, message: Message) -> Outcome:
        local_realm = self._hub.realms.get(realm)
        if local_realm is None:
            return 0, 0
        sessions = receivers_of_broadcast(local_realm, target, message)
        return len(sessions), self._hub.deliver(message, self._fences.filter_receivers(sessions, message))

    def _publish_to_audience(self, realm: str, target: Target, message: Message) -> Outcome:
        if target.journal_entry:
            return self._deliver_journal_copy(realm, target, message)
        reached = self.publish(realm, message)
        return reached, reached

    def _deliver_journal_copy(self, realm: str, target: Target, message: Message) -> Outcome:
        if self._fences.is_late(message):
            return 0, 0
        is_retained = target.what == internode.KEPT
        channels = self._router.channels
        reached = channels.deliver_journal_copy(realm, message, target.journal_entry, is_retained=is_retained)
        return reached, reached

    def _publish_to_group(self, realm: str, target: Target, message: Message) -> Outcome:
        if target.was_retained:
            message.fields = {**(message.fields or {}), kinds.KEPT: True}
        groups = self._router.channels.shared_subscriptions
        if groups.deliver_from_remote(realm, target.name, message):
            return 1, 1
        node_mask = groups.choose_remote_node(realm, target.name, message)
        return self._forward(realm, target, message, node_mask) or (0, 0)

    def _store_and_publish(self, realm: str, target: Target, message: Message) -> Outcome:
        if target.journal_entry:
            return self._deliver_journal_copy(realm, target, message)
        history = self._hub.channel_rule(message.name).history
        if history is not None and not self._hub.stores.history(history.kind).accepts_forwarded:
            # The sender has a store of its own, but the receivers share theirs, and each would add another copy.
            return self._publish_to_audience(realm, target, message)
        # A node-local history must store the publication even if it is late, because it may have been acknowledged.
        if self._fences.is_late(message) and history is None:
            return 0, 0
        reached = self._router.channels.publish_in_realm(realm, message, arrived=True)
        return (reached, reached) if isinstance(reached, int) else reached

    def _notify_watchers(self, realm: str, target: Target, message: Message) -> Outcome:
        local_realm = self._hub.realms.get(realm)
        if local_realm is None:
            return 0, 0
        presence = self._router.presence
        if self._is_local_session(message) or presence.is_local_member(message):
            return 0, 0
        is_move = target.migrated and message.kind == kinds.LEFT
        if is_move and not presence.may_report_vacancy(local_realm, message.name):
            # Race with the new node's ``joined``, which comes over another link.
            assert self._hub.remote_nodes is not None
            if self._hub.remote_nodes.hold_member(realm, message.name, read(message, Member)):
                return 0, 0
        presence.notify_watchers(local_realm, message)
        return 0, 0

    def _notify_room(self, realm: str, target: Target, message: Message) -> Outcome:
        origin_mask = self.source.node
        if not target.event_copies:  # A migrating session selects one copy by its source.
            self.source.node = 0
        if self._hub.rooms is not None:
            self._hub.rooms.told(origin_mask, realm, target, message)
        return 0, 0

    def _run_commands(self, realm: str, target: Target, message: Message) -> Outcome:
        accepted = int(run_commands(self._hub, realm, target, message.body))
        return accepted, accepted

    def _handle_migrated_frame(self, realm: str, target: Target, message: Message) -> Outcome:
        departed = self.migrations.departed.get(target.name, {}).get(target.move)
        if departed is not None:
            self._router.handle(departed.session, alone(message))
        return 0, 0

    def _yield_device(self, realm: str, target: Target, message: Message) -> Outcome:
        """Handle a device claim. The members of a session that it replaces continue on the claiming node."""
        origin_mask = self.source.node
        self.source.node = 0  # any resulting messages originate from this node
        login = read(message, DeviceLogin)
        addressed, reached = self._replace_device(realm, target, login)
        if login.check_only:
            return addressed, reached
        sent = self._router.presence.handover.send_device(realm, target.name, target.device or "", origin_mask)
        return (addressed, reached) if sent is None else sent.addCallback(lambda _: reached)

    def _compare_with_rival(self, realm: str, target: Target, message: Message) -> Outcome:
        return self._replace_device(realm, target, read(message, RivalSession))

    def _replace_device(self, realm: str, target: Target, other: DeviceLogin | RivalSession) -> tuple[int, int]:
        """Close a device's local session if the device has started a newer session on another node."""
        local_realm = self._hub.realms.get(realm)
        if local_realm is None:
            return 0, 0
        session = local_realm.devices.get((target.name, target.device or ""))
        if session is None:
            return 0, 0

        connection = self._sessions.connections.get(session)
        if self._sessions.wills.is_placeholder(session):
            keep_existing = False  # The device has been back since this node crashed, so its will is outdated.
        elif isinstance(other, RivalSession):
            if age_of(session) == other.age:
                return 0, 0  # it is the same session, which is migrating
            if may_be_copy(session) and other.age in (POSSIBLE_COPY, POSSIBLE_COPY_REPLY):
                self._check_copy(session, other)
                return 0, 0
            is_in_use = _is_in_use(session)
            keep_existing = is_in_use if is_in_use != other.connected else age_of(session) > other.age
        elif other.check_only:
            return (1, 1) if session.peer is not None else (0, 0)
        else:
            # The other node may have claimed the device before the local connection was opened. The local session then
            # stays. If the other node's connection is still open, that node repeats its claim.
            keep_existing = connection is not None and connection.opened_s > self.source.sent_after + CLAIM_MARGIN_S

        if keep_existing:
            # The remote session must close. Its node may not know that there was a partition.
            instance = "" if connection is None else connection.instance
            rival = RivalSession(age_of(session), connected=_is_in_use(session), instance=instance)
            report_rival(self.migrations.remote_nodes, realm, session.user, session.device, rival)
            return 0, 0

        self._sessions.note_successor(session, other.instance)
        self._sessions.close(session, kinds.REPLACED, "the same device connected to another node")
        return 1, 1

    def _check_copy(self, session: Session, copy: RivalSession) -> None:
        """Have the store decide between ``session`` and its copy on another node."""
        replicated = self._sessions.persistence.replicated
        if replicated is None or not is_replicated(session):
            return  # It is migrating, and makes a claim of its own when it has arrived.
        replicated.check_ownership(session)
        if copy.age == POSSIBLE_COPY:
            reply = RivalSession(POSSIBLE_COPY_REPLY)
            report_rival(self.migrations.remote_nodes, session.realm.name, session.user, session.device, reply)

    def _push_procedure(self, realm: str, target: Target, message: Message) -> Outcome:
        local_realm = self._hub.realms.get(realm)
        registration = (
            None if local_realm is None else self._router.procedures.find_provider(local_realm, target.name, message)[1]
        )
        if registration is not None:
            if target.budget_name:
                self._hub.budgets.charge_backlogs(target.budget_name, (registration.session,), message)
            return 1, self._hub.deliver(message, (registration.session,))

        node_mask = self.migrations.remote_nodes.choose_provider(realm, target.name, None, message, 0)
        forwarded = self._forward(realm, target, message, node_mask)
        if forwarded is None:
            raise errors.NoProvider(f"no provider is registered for procedure {target.name}")
        return forwarded

    def _forward(self, realm: str, target: Target, message: Message, node_mask: NodeMask) -> Deferred[int] | None:
        """Forward a message to another node because its intended receiver has just left this one.

        Returns:
            A Deferred for the number of sessions reached, or None if there is no node or the hop limit is reached.
        """
        if not node_mask or target.hops >= HOPS_MAX:
            return None
        reached: Deferred[int] = Deferred()

        def counted(tally: DeliveryTally) -> None:
            if tally.error is not None:
                reached.errback(tally.error)
            elif tally.unsure:
                reached.errback(errors.ProviderLost("the node that the provider has moved to was lost"))
            else:
                reached.callback(tally.reached)

        next_target = msgspec.structs.replace(target, node=node_mask, hops=target.hops + 1)
        return (
            reached if self.migrations.remote_nodes.send_message(realm, next_target, message, None, counted) else None
        )

    def _is_local_session(self, message: Message) -> bool:
        """Return whether a presence event from another node is about a session that is subscribed on this node.

        If so, the session has migrated here, or is about to.
        """
        session = None if message.sender is None else self._hub.sessions.get(message.sender.session)
        return session is not None and message.name in session.subscriptions

    def devices(self) -> Iterator[tuple[Device, RivalSession]]:
        """Yield each device that has a session here, with what to report to nodes that may have another one."""
        for realm in list(self._hub.realms.values()):
            for (user, device), session in list(realm.devices.items()):
                if self._sessions.wills.is_placeholder(session):
                    continue  # It must never replace a real session.
                if may_be_copy(session):
                    rival = RivalSession(POSSIBLE_COPY)
                else:
                    rival = RivalSession(age_of(session), connected=_is_in_use(session))
                yield (realm.name, user, device), rival

    def pull(
        self, realm: str, target: Target, message: Message, reply: Callable[[Message], object]
    ) -> Callable[..., None]:
        """Handle a call from another node. Raises ``RelayError``.

        Returns:
            A function that sends the call's next chunk, or cancels the call if given no argument.
        """
        origin_mask = self.source.node
        self.source.node = 0  # any resulting messages originate from this node

        if target.what == internode.TAKE:
            return self.migrations.handle_request(origin_mask, message, reply)
        if target.what == internode.OPERATE:
            if self._hub.remote_admin is None:
                raise errors.Unavailable("the node is starting")
            return self._hub.remote_admin.pull(message, reply)
        if target.what == internode.ROOM:
            if self._hub.rooms is None:
                raise errors.Unsupported("a node has no rooms: rooms.classes has to be the same on all nodes")
            self._hub.rooms.asked(realm, message, reply)
            return lambda *part: None
        if target.what == internode.DIRECT and self._hub.signaling is not None:
            return self._hub.signaling.pull(realm, target.session_id, message, reply)

        local_realm = self._hub.realms.get(realm)
        if local_realm is None:
            raise errors.NoProvider(f"this node has no sessions in realm {realm}")
        return self._router.procedures.remote.serve(local_realm, target, message, reply)

    # --- presence -------------------------------------------------------------------------------------------------

    def ask(self, question: PresenceQuery, done: Callable[[Any], None]) -> None:
        """Answer a query for a channel's local members or a user's local presence."""
        presence = self._router.presence
        # A realm without sessions can still have members in their grace period.
        local_realm = self._hub.realms.get(question.realm) or Realm(question.realm, self._hub.directory)
        if question.what == internode.MEMBERS:
            done(presence.members(local_realm, question.name, question.limit > 0))
        elif question.what == internode.MATCHES:
            done(list_matches(presence, local_realm, question.name))
        elif question.what == internode.USERS:
            done(presence.user_counter.list_for_peer(question.realm, question.name))
        elif question.what == internode.PRESENCE:
            presence.users.find(question.realm, question.name, done)
        else:
            raise errors.Unsupported(f"unsupported query {question.what!r} from another node")

    def occupied(self, realm: str, name: str, occupied: bool) -> None:
        """Notify local watchers that a channel, or a user's presence channel, has become occupied or empty."""
        self._router.presence.notify_occupancy(realm, name, occupied)


def _is_in_use(session: Session) -> bool:
    """Return whether a session's client is connected, or is resuming the session on another node.

    A session that this node has adopted from an unreachable node also counts as in use. Its client may still be
    connected to the outdated copy of the session on that node, and the outdated copy must not replace the adopted one.
    A session that has migrated here does not count until it is stored, because it may itself be such a copy.
    """
    if session.persistent is not None and session.persistent.is_replacing_copy:
        return False
    if session.persistent is not None and session.persistent.adopted:
        return True
    if session.peer is None:
        return session.migration is not None
    return not session.peer.hung_up()


_HANDLERS: Final[dict[int, Callable[[LocalNode, str, Target, Message], Outcome]]] = {
    internode.ALL: LocalNode._push_all,
    internode.PROCEDURE: LocalNode._push_procedure,
    internode.CHOSEN: LocalNode._publish_to_audience,
    internode.GROUP: LocalNode._publish_to_group,
    internode.KEPT: LocalNode._store_and_publish,
    internode.WATCHERS: LocalNode._notify_watchers,
    internode.ROOM: LocalNode._notify_room,
    internode.COMMANDS: LocalNode._run_commands,
    internode.DEVICE: LocalNode._yield_device,
    internode.DEVICE_SESSION: LocalNode._compare_with_rival,
    internode.FRAME_OF: LocalNode._handle_migrated_frame,
}
"""The method for each kind of ``Target``. Kinds that are not listed address the sessions of a user, or one session."""
