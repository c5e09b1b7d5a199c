"""Sends local clients' publications, pushes, calls and presence queries to other nodes.

    a message ─▶ the interested nodes (``InterestDirectory``) ─▶ one record, encoded once ─▶ each ``PeerNode``
                              │ a response is wanted
                              ▼
                          ``PendingQueries`` ─▶ the sum of the nodes' delivery counts

If a peer's queue is full, events for it are dropped, and pushes that want a response fail (see ``backpressure``).
A sender that needs no counts is answered by ``uncounted`` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, succeed

from relay import errors
from relay.core.authorization import USER_CHANNEL_PREFIX
from relay.core.internode.peers import Hosts, OnPresence, OnRouted
from relay.core.internode.round_trips import PING
from relay.core.sessions.migration.barrier import AWAIT_ARRIVALS
from relay.core.sessions.receipts import RECEIPT_S_MAX
from relay.interfaces import ILocalNode
from relay.interfaces.links import OnReply
from relay.internode.backpressure import PeerBackpressure
from relay.internode.codec import ASK, EVENT, TARGETED, encode, message_record, numbered_record
from relay.internode.device_claims import DeviceClaims, FinishClaim
from relay.internode.directory import InterestDirectory
from relay.internode.interest import CHANNEL, DISCONNECTED, HERE, OCCUPIED, SESSION, WATCHED
from relay.internode.interest_announcer import InterestAnnouncer
from relay.internode.peers import PeerNode, PeerNodes
from relay.internode.presence_resync import PresenceResync
from relay.internode.provider_selection import ProviderSelector
from relay.internode.queries import PendingQueries, PendingQuery
from relay.internode.remote_calls import RemoteCalls
from relay.internode.remote_presence import RemoteMembers, RemotePresence
from relay.internode.startup_sync import StartupSync
from relay.internode.uncounted import UncountedMessages, tally_without_counts
from relay.util.node_ids import NodeId, NodeMask
from relay.util.timer_wheel import TimerWheel
from relay.wire import internode
from relay.wire.handshake import UserPresence
from relay.wire.internode import DeliveryTally, Done, NodeInfo, NotHandedOn, Target
from relay.wire.kinds import MORE, PUSH
from relay.wire.message import Message
from relay.wire.names import is_pattern

CACHED_REALMS_MAX: Final = 10_000
ENCODABLE_MASK_MAX: Final = 2**64 - 1


class RemoteNodes:
    """Implements ``Peers`` for processes that announce all their names to each other."""

    knows_all_names = True

    def __init__(
        self,
        node: NodeId,
        local_node: ILocalNode,
        peers: PeerNodes,
        announcements: InterestAnnouncer,
        directory: InterestDirectory,
        presence: RemotePresence,
        wheel: TimerWheel,
        random: Callable[[], float],
        round_trip: Callable[[str], Deferred[bool]],
    ) -> None:
        self.node_id = node
        self.cached_members = presence.members
        self.hold_member = presence.hold_member
        self.release_member = presence.release_member
        self.record_departure = presence.record_departure
        self.end_holds = presence.end_holds
        self.was_paused = peers.was_paused
        self.when_announced = self.when_findable = announcements.when_acked
        self.startup = StartupSync(peers, wheel.clock, partial(round_trip, AWAIT_ARRIVALS))
        self._uncounted = UncountedMessages(peers.batcher, peers.options.queue_bytes_max, partial(round_trip, PING))

        self.providers = ProviderSelector(node, directory, peers, random)
        self.choose_provider = self.providers.choose
        self.provider_policy = self.providers.policy
        self.provider_nodes = self.providers.nodes
        self.has_provider_on_higher_node = self.providers.has_provider_on_higher_node

        self.claims = DeviceClaims(
            node,
            lambda realm, target, message, done: self.send_message(realm, target, message, None, done),
            wheel,
            peers.options.ack_wait_s,
        )
        self.calls = RemoteCalls(local_node, peers.batcher, self.providers.in_flight)
        self.queries = PendingQueries(wheel, peers.options.answer_s)
        self.presence_resync = PresenceResync(peers, self.queries, presence)
        self.describe_peers = partial(_describe_peers, peers, self.presence_resync)
        self.backpressure = PeerBackpressure(peers.batcher, peers.options.queue_bytes_max, wheel)

        self._local_node = local_node
        self._peers = peers
        self._batcher = peers.batcher
        self._announcements = announcements
        self._directory = directory
        self._presence = presence
        self._wheel = wheel
        self._encoded_realms: dict[str, bytes] = {}

    # --- messages -------------------------------------------------------------------------------------------------

    def send_event(
        self,
        realm: str,
        event: Message,
        sender: Any,
        done: Done | None,
        on_routed: OnRouted | None = None,
        trace_id: str = "",
        count: bool = True,
    ) -> bool:
        """Send ``event`` to the nodes with subscribers of its channel. Return False if there are none."""
        table = self._directory.realms.get(realm)
        node_mask = 0 if table is None else table.subscribers.find(event.name) & self._peers.usable_mask
        if node_mask:
            self._send(node_mask, realm, event, trace_id.encode(), sender, done, on_routed, count, EVENT)
        return node_mask != 0

    def send_message(
        self,
        realm: str,
        target: Target,
        message: Message,
        sender: Any,
        done: Done | None,
        on_routed: OnRouted | None = None,
        count: bool = True,
    ) -> bool:
        """Send ``message`` to the nodes that host ``target``. Return False if there are none."""
        if target.what == internode.WATCHERS:
            node_mask = self._directory.nodes_with_watchers(realm, message.name) & self._peers.usable_mask
        elif target.what == internode.SESSION:
            # Include the node in the session's ID: a migrating session is on both, and each handles its own part.
            node_mask = self._directory.migrated_sessions.get(target.name) & self._peers.usable_mask
            node_mask |= self._peers.find_session_issuer(target.name)
        else:
            node_mask = self.find_known(realm, target)
        if node_mask:
            packed = _encode_target(target)
            self._send(node_mask, realm, message, packed, sender, done, on_routed, count, TARGETED, wait_of(target))
        return node_mask != 0

    def when_routed(self, function: Callable[[], object]) -> None:
        """Call ``function`` now, because messages are routed as they are sent."""
        function()

    @property
    def has_peers(self) -> bool:
        """Whether any other process is reachable."""
        return bool(self._peers.usable_mask)

    def mask_of(self, sender: NodeId) -> NodeMask:
        """Return the bit of the peer whose request is being handled."""
        return self._peers.by_node[sender].interest.bit

    @property
    def has_shared_subscriptions(self) -> bool:
        """Whether any other node has subscribers of a shared subscription."""
        return self._directory.shared_subscription_count > 0

    def find_shared_subscriptions(self, realm: str, name: str) -> dict[str, tuple[int, ...]]:
        """Return the shared subscriptions on other nodes that match the channel ``name``.

        The result maps each subscription to the nodes that have subscribers, each given as a one-bit mask.
        """
        table = self._directory.realms.get(realm)
        if table is None:
            return {}

        nodes_by_group: dict[str, tuple[NodeMask, ...]] = {}
        for group, bit in table.shared_subscriptions.match(name):
            if bit & self._peers.usable_mask:
                nodes_by_group[group] = (*nodes_by_group.get(group, ()), bit)
        return nodes_by_group

    def find_disconnected_members(self, realm: str, group: str) -> NodeMask:
        """Return the nodes that have members of a shared subscription, but no connected one."""
        table = self._directory.realms.get(realm)
        return 0 if table is None else table.disconnected_groups.get(group)

    def set_members_disconnected(self, realm: str, group: str, are_disconnected: bool) -> None:
        """Announce whether this node has members of a shared subscription, but no connected one."""
        self._announcements.set((CHANNEL, realm, group), DISCONNECTED, are_disconnected)

    def find_known(self, realm: str, target: Target, excluded: NodeMask = 0) -> NodeMask:
        """Return the bitmask of the nodes that host ``target``, excluding those in ``excluded``."""
        node_mask = self._peers.usable_mask & ~excluded
        if target.what in (internode.SESSION, internode.COMMANDS):
            migrated_mask = self._directory.migrated_sessions.get(target.name) & node_mask
            if migrated_mask:
                return migrated_mask & -migrated_mask  # the lowest set bit
            return self._peers.find_session_issuer(target.name) & node_mask

        # Anonymous devices are not announced, so a DEVICE_SESSION target without a user goes to all nodes.
        if target.what == internode.USER or (target.what == internode.DEVICE_SESSION and target.name):
            node_mask &= self._directory.nodes_with_user(realm, target.name)
        elif target.what in internode.TO_NODES or target.node:
            node_mask &= target.node
        elif target.what == internode.CHOSEN:
            table = self._directory.realms.get(realm)
            node_mask &= 0 if table is None else table.subscribers.find(target.name)
        return node_mask

    find_possible = find_known

    def locate(self, realm: str, target: Target) -> Deferred[Hosts]:
        """Return the nodes that have announced ``target``."""
        node_mask = self.find_known(realm, target)
        return succeed(Hosts(known=node_mask, possible=node_mask))

    def _send(
        self,
        node_mask: NodeMask,
        realm: str,
        message: Message,
        target: bytes,
        sender: Any,
        done: Done | None,
        on_routed: OnRouted | None,
        count: bool,
        op: int = TARGETED,
        wait_s: float = 0.0,
    ) -> None:
        number = 0 if done is None else self._next_number(count)
        record = message_record(self._encode_realm(realm), message, target, number, op)
        if on_routed is not None:
            on_routed(node_mask.bit_count())
        send = self._batcher.send
        self._send_record(send, node_mask, record, number, realm, message, target, sender, done, count, wait_s)

    def _next_number(self, count: bool) -> int:
        """Return the query number for a message whose sender waits, or 0 if the peers need not answer it."""
        return 0 if not count and self._uncounted.admit() else self.queries.next_number()

    def _send_record(
        self,
        send: Callable[[PeerNode, bytes], None],
        node_mask: NodeMask,
        record: bytes,
        number: int,
        realm: str,
        message: Message,
        target: bytes,
        sender: Any,
        done: Done | None,
        count: bool,
        wait_s: float,
    ) -> None:
        if done is not None and number:
            self.queries.begin(number, node_mask, partial(report_tally, done), extra_s=wait_s)

        is_dropped = False
        for peer in self._peers.in_mask(node_mask):
            # Fast path: a peer with an empty queue needs no backpressure check.
            if len(record) < peer.frame_bytes_max and (
                not peer.has_backlog or self.backpressure.admit_record(peer, message, record, sender, realm, target)
            ):
                send(peer, record)
            else:
                peer.dropped += 1
                peer.has_missed = True
                is_dropped = True
                if number:
                    # Not at once: ``done`` must not run before the caller knows that it has to wait for it.
                    self._wheel.call_later(0, partial(self._report_dropped, peer, number, message.kind == PUSH, count))

        if done is None or number:
            return
        if is_dropped:
            self._wheel.call_later(0, partial(done, tally_without_counts(None)))
        else:
            self._uncounted.when_handed_on(node_mask, done)

    def _encode_realm(self, realm: str) -> bytes:
        encoded = self._encoded_realms.get(realm)
        if encoded is None:
            if len(self._encoded_realms) >= CACHED_REALMS_MAX:
                self._encoded_realms.clear()
            encoded = self._encoded_realms[realm] = realm.encode()
        return encoded

    def _report_dropped(self, peer: PeerNode, number: int, is_push: bool, count: bool) -> None:
        """Account for a message that was dropped instead of being sent to a node.

        A push fails with an error. For a publication, the node is counted as unsure, unless its sender needs no count
        and would take that for success.
        """
        if not count:
            self.queries.answer_received(peer.interest.bit, number, NotHandedOn())
        elif is_push:
            error = errors.Unavailable(f"node {peer.node} cannot accept more messages now; try again later")
            self.queries.answer_received(peer.interest.bit, number, error)
        else:
            self.queries.give_up(peer.interest.bit, number)

    # --- calls ----------------------------------------------------------------------------------------------------

    def choose_host(self, realm: str, target: Target) -> NodeMask | None:
        """Return one node that hosts a user or session, or None."""
        node_mask = self.find_known(realm, target)
        return (node_mask & -node_mask) or None  # the lowest set bit

    def send_call(
        self,
        node_mask: NodeMask,
        realm: str,
        target: Target,
        message: Message,
        sender: Any,
        on_reply: OnReply,
        on_routed: OnRouted | None = None,
    ) -> Callable[..., None]:
        """Send an RPC call to the node whose bit is set in ``node_mask``.

        ``on_reply`` is called with each reply, or with None if the node is lost.
        """
        if on_routed is not None:
            on_routed(1)
        (peer,) = self._peers.in_mask(node_mask & -node_mask)  # the lowest set bit
        if peer.has_backlog:
            self.backpressure.admit_record(
                peer, message, b"", sender
            )  # only pauses the sender; calls are never dropped
        key = self.providers.procedure_key(realm, target.name)
        send_further = self.calls.call(peer, self._encode_realm(realm), key, _encode_target(target), message, on_reply)
        if not message.flags & MORE:
            return send_further

        def send_with_backpressure(part: Message | None = None) -> None:
            if part is not None and peer.has_backlog:
                self.backpressure.admit_record(peer, part, b"", sender)
            send_further(part)

        return send_with_backpressure

    # --- presence queries -----------------------------------------------------------------------------------------

    def query_presence(self, question: internode.PresenceQuery, done: OnPresence) -> None:
        """Send a presence query to the nodes on which the channel has members, or else to all nodes."""
        node_mask = self._peers.usable_mask
        if question.what in (internode.MEMBERS, internode.USERS):
            node_mask &= self._directory.nodes_with_members(question.realm, question.name)
        elif question.what == internode.PRESENCE and question.watch:
            done = partial(self._add_announced_status, question, done)
        self._ask_nodes(node_mask, question, done)

    def _add_announced_status(
        self, question: internode.PresenceQuery, done: OnPresence, answers: Callable[[], Sequence[Any]], unanswered: int
    ) -> None:
        """Make a watcher's initial status agree with the directory, from which its later events are derived.

        A lost node does not answer, but its users stay in the directory until it is forgotten.
        """

        def all_answers() -> Sequence[Any]:
            node_mask = self._directory.nodes_with_members(question.realm, USER_CHANNEL_PREFIX + question.name)
            return [*answers(), UserPresence(bool(node_mask), 0)]

        done(all_answers, unanswered)

    def _ask_nodes(self, node_mask: NodeMask, question: internode.PresenceQuery, done: OnPresence) -> None:
        watches_members = question.watch and question.what == internode.MEMBERS
        cached = self._presence.cached_members(question.realm, question.name, node_mask) if watches_members else {}
        if not node_mask:
            if cached:
                # Read the members only when the list is built, because their node may be removed before then.
                self._wheel.call_later(
                    0, lambda: done(partial(self._presence.members, question.realm, question.name), 0)
                )
            else:
                done(tuple, 0)
            return

        number = self.queries.next_number()
        if question.what == internode.MEMBERS:
            self._query_members(number, node_mask, question, done)
        else:
            caches_matches = question.what == internode.MATCHES and question.watch
            self.queries.begin(
                number,
                node_mask,
                lambda query: done(lambda: list(query.answers.values()), query.unsure),
                partial(self._presence.add_matches, question.realm) if caches_matches else None,
            )

        record = numbered_record(ASK, number, question)
        for peer in self._peers.in_mask(node_mask):
            self._batcher.send(peer, record)

    def _query_members(
        self, number: int, node_mask: NodeMask, question: internode.PresenceQuery, done: OnPresence
    ) -> None:
        presence = self._presence
        realm = question.realm
        channel = question.name
        entries: dict[NodeMask, RemoteMembers | None] = {}

        def members_received(bit: NodeMask, answer: Any) -> None:
            entries[bit] = presence.replace_members(bit, realm, channel, answer)

        def list_members(answers: dict[int, Any]) -> Sequence[Any]:
            cached = presence.cached_members(realm, channel, sum(answers)) if question.watch else {}
            received = [
                presence.current_members(bit, realm, channel, members, entries.get(bit))
                for bit, members in answers.items()
            ]
            return [*cached.values(), *received]

        def answered(query: PendingQuery) -> None:
            # The caller may keep this function, so it must not refer to the query, which refers to the caller.
            done(partial(list_members, query.answers), query.unsure)
            if question.watch and query.waiting_mask:
                self.presence_resync.resync_channel(query.waiting_mask, realm, channel)

        self.queries.begin(number, node_mask, answered, members_received)

    # --- sessions -------------------------------------------------------------------------------------------------

    def set_session_hosted(self, name: str, is_hosted: bool) -> None:
        """Announce that this node hosts a migrated session. If ``is_hosted`` is false, withdraw the announcement."""
        self._announcements.set((SESSION, "", name), HERE, is_hosted)

    def announce_session(self, session_id: str, *, is_announced: bool) -> None:
        """Do nothing, because ``set_session_hosted`` announces every session."""

    def set_anonymous_device(self, realm: str, device: str, *, is_present: bool) -> None:
        """Do nothing, because device claims go to all nodes."""

    def may_be_logging_in(self, realm: str, user: str) -> bool:
        """Return whether a node has announced the user, but none their presence, which follows the welcome."""
        is_announced = self._directory.nodes_with_user(realm, user) & self._peers.usable_mask
        return bool(is_announced) and not self._directory.nodes_with_members(realm, USER_CHANNEL_PREFIX + user)

    def is_congested(self, node_mask: NodeMask) -> bool:
        """Return whether the queue for a peer is more than half full, so that non-urgent sends should wait."""
        return any(
            self._batcher.waiting_bytes(peer) * 2 > self._peers.options.queue_bytes_max
            for peer in self._peers.in_mask(node_mask)
        )

    def announce_login(
        self,
        realm: str,
        user: str,
        device: str,
        refuse: bool,
        function: Callable[[errors.RelayError | None], object],
        instance: str = "",
    ) -> None:
        """Prepare the other nodes for a new session of ``user``.

        This announces the user, and ensures that the device has no session elsewhere (see ``device_claims``). It then
        calls ``function`` with an error if the session must not start, or with None.
        """
        release_announcement: Callable[[], None] | None = None
        finish_claim: FinishClaim | None = None

        def continue_if_ready() -> None:
            if release_announcement is not None and finish_claim is not None:
                try:
                    error = finish_claim()
                    function(error)
                finally:
                    # Only now that the session holds the user. Otherwise peers could see the user vanish in between.
                    release_announcement()

        def on_announced(release: Callable[[], None]) -> None:
            nonlocal release_announcement
            release_announcement = release
            continue_if_ready()

        def on_claimed(finish: FinishClaim) -> None:
            nonlocal finish_claim
            finish_claim = finish
            continue_if_ready()

        self._announcements.expect_user(realm, user, on_announced)
        if device:
            self.claims.begin((realm, user, device), instance, refuse, on_claimed)
        else:
            on_claimed(lambda: None)

    # --- presence -------------------------------------------------------------------------------------------------

    def set_watched(self, realm: str, name: str, watched: bool) -> None:
        """Start or stop receiving the ``joined`` and ``left`` events of a channel or pattern."""
        self._announcements.set((CHANNEL, realm, name), WATCHED, watched)
        self._presence.set_watched(realm, name, watched)
        if watched and not is_pattern(name):
            # Race with joins on a slow peer, which sends no events until it has seen this announcement.
            self.when_announced(partial(self.presence_resync.query_unacked, self._announcements.version, realm, name))

    def occupied_channels(self, realm: str) -> set[str]:
        """Return the channels that other nodes have announced as occupied."""
        table = self._directory.realms.get(realm)
        return set() if table is None else {name for name, _ in table.occupied.items()}

    def is_awaiting_members(self, realm: str, name: str) -> bool:
        """Return whether a slow node's member list for a watched channel is still to come."""
        return self.presence_resync.is_waiting_for_channel(realm, name)

    def set_occupied(self, realm: str, name: str, occupied: bool) -> None:
        """Announce a channel's first or last local member. Each node then notifies its own watchers."""
        self._announcements.set((CHANNEL, realm, name), OCCUPIED, occupied)
        if not self._directory.nodes_with_members(realm, name):
            self._local_node.occupied(realm, name, occupied)

    def is_occupancy_pending(self, realm: str, channel: str) -> bool:
        """Return False, because ``set_occupied`` notifies the local watchers at once."""
        return False

    def after_occupancy(self, realm: str, channel: str, function: Callable[[], object]) -> None:
        """Call ``function`` now, because no notification is ever pending."""
        function()

    def is_partitioned(self) -> bool:
        """Return False, because only the links show which peers are running."""
        return False

    def reporting_nodes(self) -> tuple[NodeId, ...]:
        """Return no nodes, because one node reports all events."""
        return ()

    @property
    def reports_shared_events(self) -> bool:
        """Whether this node should report cluster-wide events.

        The task falls to the lowest-numbered node that has event reporting enabled.
        """
        peers = self._peers.in_mask(self._peers.usable_mask)
        return not any(peer.node < self.node_id and peer.info is not None and peer.info.reports for peer in peers)


def wait_of(target: Target) -> float:
    """Return how many seconds the peers may wait for their clients before they answer a message for ``target``."""
    return RECEIPT_S_MAX if target.offer or target.only_receipts else 0.0


def _encode_target(target: Target) -> bytes:
    """Encode a target. Only the sender uses its node mask, which can be too large for a MessagePack integer."""
    if target.node > ENCODABLE_MASK_MAX:
        target = msgspec.structs.replace(target, node=0)
    return encode(target)


def _describe_peers(peers: PeerNodes, resync: PresenceResync) -> list[NodeInfo]:
    """Describe the peers that are connected or were recently lost."""
    return [
        NodeInfo(
            peer.node,
            peer.interest.bit & peers.usable_mask,
            resync.is_waiting_for(peer.interest.bit),
            "" if peer.info is None else peer.info.prefix,
        )
        for peer in peers.all
        if not peer.is_expired
    ]


def report_tally(done: Done, query: PendingQuery) -> None:
    """Pass the sum of the counts that a query has collected to ``done``."""
    done(DeliveryTally(query.addressed, query.reached, query.unsure, query.error))
