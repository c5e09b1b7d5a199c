"""Sends local clients' publications, pushes, calls and presence queries to other nodes.

    publish, tell ─▶ the interested nodes (``InterestDirectory``) ─▶ one record, encoded once ─▶ each ``PeerNode``
                              │ a response is wanted
                              ▼
                          ``PendingQueries`` ─▶ the sum of the nodes' delivery counts

If a peer's queue is full, events for it are dropped, and pushes that want a response fail (see ``backpressure``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from zope.interface import implementer

from relay import errors
from relay.cluster.routing.backpressure import PeerBackpressure
from relay.cluster.routing.codec import ASK, EVENT, PULL, TARGETED, encode, message_record, numbered_record
from relay.cluster.routing.device_claims import DeviceClaims, FinishClaim
from relay.cluster.routing.directory import InterestDirectory
from relay.cluster.routing.interest import CHANNEL, HERE, OCCUPIED, SESSION, WATCHED
from relay.cluster.routing.interest_announcer import InterestAnnouncer
from relay.cluster.routing.peers import PeerNode, PeerNodes
from relay.cluster.routing.presence_resync import PresenceResync
from relay.cluster.routing.provider_selection import ProviderSelector
from relay.cluster.routing.queries import PendingQueries, PendingQuery
from relay.cluster.routing.remote_calls import RemoteCalls
from relay.cluster.routing.remote_presence import RemotePresence
from relay.cluster.routing.startup_sync import StartupSync
from relay.interfaces import ILocalNode, IRemoteNodes
from relay.interfaces.links import ANY_SIZE, CallRoute, LinkRoute, LoadKey
from relay.util.timer_wheel import TimerWheel
from relay.wire import internode
from relay.wire.internode import DeliveryTally, Done, NodeInfo, Target
from relay.wire.kinds import MORE, PUSH
from relay.wire.message import Fields, Message
from relay.wire.names import is_pattern

REALMS_KNOWN_MAX: Final = 10_000
NOTHING: Final = Message(0)
"""An empty message, used in records whose ``target`` field carries all the information."""


@implementer(IRemoteNodes)
class RemoteNodes:
    """The interface through which the local message router (the core) sends to other nodes.

    ``node`` is this node's number. A set of nodes is represented as a bitmask, with one bit for each peer.
    """

    def __init__(
        self,
        node: int,
        local_node: ILocalNode,
        peers: PeerNodes,
        announcements: InterestAnnouncer,
        directory: InterestDirectory,
        mirror: RemotePresence,
        wheel: TimerWheel,
        random: Callable[[], float],
    ) -> None:
        self.node = node
        self.members = mirror.members
        self.was_paused = peers.was_paused
        self.when_told = announcements.when_acked
        self.meeting = StartupSync(
            peers, wheel.clock, partial(self.tell, "-", Target(internode.ARRIVED), NOTHING, None)
        )
        self.providers = ProviderSelector(node, directory, peers, random)
        self.choose = self.providers.choose
        self.candidates = self.providers.candidates
        self.policy = self.providers.policy
        self.prevails = self.providers.prevails
        self.claims = DeviceClaims(
            node,
            lambda realm, target, done: self.tell(realm, target, NOTHING, None, done),
            wheel,
            peers.options.ack_wait_s,
        )
        self.calls = RemoteCalls(local_node, peers.batcher, self.providers.in_flight)
        self.queries = PendingQueries(wheel, peers.options.answer_s)
        self.comparisons = PresenceResync(peers, self.queries, mirror)
        self.others = partial(_describe_peers, peers, self.comparisons)
        self.backpressure = PeerBackpressure(peers.batcher, peers.options.queue_bytes_max, wheel)
        self._peers = peers
        self._batcher = peers.batcher
        self._announcements = announcements
        self._directory = directory
        self._presence = mirror
        self._wheel = wheel
        self._realms: dict[str, bytes] = {}

    # --- messages -------------------------------------------------------------------------------------------------

    def publish(self, realm: str, event: Message, sender: Any, done: Done | None, mark: str = "") -> int:
        """Send ``event`` to the nodes with subscribers of its channel, and return how many nodes there are."""
        table = self._directory.realms.get(realm)
        if table is None:
            return 0
        nodes = table.members.find(event.name) & self._peers.usable
        return self._send(nodes, realm, event, mark.encode(), sender, done, EVENT) if nodes else 0

    def tell(self, realm: str, target: Target, message: Message, sender: Any, done: Done | None) -> int:
        """Send ``message`` to the nodes that host ``target``, and return how many nodes there are."""
        if target.what == internode.WATCHERS:
            nodes = self._directory.watchers(realm, message.name) & self._peers.usable
        elif target.what == internode.SESSION:
            # Include the node in the session's ID: a migrating session is on both, and each handles its own part.
            nodes = self._directory.sessions.get(target.name) & self._peers.usable
            nodes |= self._peers.owner(target.name)
        else:
            nodes = self.find(realm, target)
        return self._send(nodes, realm, message, encode(target), sender, done) if nodes else 0

    @property
    def grouped(self) -> bool:
        """Whether any other node has subscribers of a shared subscription."""
        return self._directory.groups > 0

    def groups(self, realm: str, name: str) -> dict[str, tuple[int, ...]]:
        """Return the shared subscriptions on other nodes that match the channel ``name``.

        The result maps each subscription to the nodes that have subscribers, each given as a one-bit mask.
        """
        table = self._directory.realms.get(realm)
        result: dict[str, tuple[int, ...]] = {}
        for group, bit in () if table is None else table.groups.match(name):
            if bit & self._peers.usable:
                result[group] = (*result.get(group, ()), bit)
        return result

    def find(self, realm: str, target: Target, passed: int = 0) -> int:
        """Return the bitmask of the nodes that host ``target``, excluding those in ``passed``."""
        nodes = self._peers.usable & ~passed
        if target.what in (internode.SESSION, internode.COMMANDS):
            moved = self._directory.sessions.get(target.name) & nodes
            return moved & -moved or self._peers.owner(target.name) & nodes
        if target.what in (internode.USER, internode.OLDER):
            nodes &= self._directory.users(realm, target.name)
        elif target.what in internode.TO_NODES or target.node:
            nodes &= target.node
        elif target.what == internode.CHOSEN:
            table = self._directory.realms.get(realm)
            nodes &= 0 if table is None else table.members.find(target.name)
        return nodes

    def _send(
        self,
        nodes: int,
        realm: str,
        message: Message,
        target: bytes,
        sender: Any,
        done: Done | None,
        op: int = TARGETED,
    ) -> int:
        name = self._realm(realm)
        number = 0 if done is None else self.queries.next_number()
        record = message_record(name, message, target, number, op)
        if done is not None:
            self.queries.begin(number, nodes, lambda found: done(_tally(found)))
        recipients = self._peers.in_mask(nodes)
        for each in recipients:
            # Fast path: a peer with an empty queue needs no backpressure check.
            if len(record) < each.frame_bytes_max and (
                not each.busy or self.backpressure.has_room(each, message, record, sender, realm, target)
            ):
                self._batcher.send(each, record)
            else:
                each.dropped += 1
                if number:
                    self._wheel.after(0, partial(self._refuse, each, number, message.kind == PUSH))
        return len(recipients)

    def _realm(self, realm: str) -> bytes:
        name = self._realms.get(realm)
        if name is None:
            if len(self._realms) >= REALMS_KNOWN_MAX:
                self._realms.clear()
            name = self._realms[realm] = realm.encode()
        return name

    def _refuse(self, peer: PeerNode, number: int, push: bool) -> None:
        """Account for a message that was dropped instead of being sent to a node.

        A push fails with an error. A publication is counted as having no recipients on that node.
        """
        if push:
            error = errors.Unavailable(f"node {peer.node} cannot accept more messages now; try again later")
            self.queries.answer_received(peer.interest.bit, number, error)
        else:
            self.queries.counts_received(peer.interest.bit, number, 0, 0)

    # --- calls ----------------------------------------------------------------------------------------------------

    def pull(
        self, node: int, realm: str, target: Target, message: Message, sender: Any, on_reply: Callable[..., object]
    ) -> Callable[..., None]:
        """Send an RPC call to the node whose bit is set in ``node``.

        ``on_reply`` is called with each reply, or with None if the node is lost.
        """
        (peer,) = self._peers.in_mask(node & -node)
        if peer.busy:
            self.backpressure.has_room(peer, message, b"", sender)  # only pauses the sender; calls are never dropped
        key = self.providers.key_of(realm, target.name)
        send_further = self.calls.call(peer, self._realm(realm), key, encode(target), message, on_reply)
        if not message.flags & MORE:
            return send_further

        def slowly(part: Message | None = None) -> None:
            if part is not None and peer.busy:
                self.backpressure.has_room(peer, part, b"", sender)
            send_further(part)

        return slowly

    # --- routes for the C fast path -------------------------------------------------------------------------------

    def event_route(self, realm: str, channel: str) -> LinkRoute | None:
        """Return the route that ``publish`` would use, or None if no other node has subscribers.

        The C fast path uses routes to send messages without calling ``publish``.
        """
        nodes = self._directory.members(realm, channel) & self._peers.usable
        return self._route(EVENT, realm, b"", nodes) if nodes else None

    def push_route(self, realm: str, user: str) -> LinkRoute | None:
        """Return the route that ``tell`` would use for ``user``, or None if the user is on no other node."""
        nodes = self._directory.users(realm, user) & self._peers.usable
        return self._route(TARGETED, realm, encode(Target(internode.USER, user)), nodes) if nodes else None

    def call_route(
        self, node: int, realm: str, target: Target, sender: Any, plan: object, fields: Fields | None, is_only: bool
    ) -> CallRoute:
        """Return the route that ``pull`` would use.

        ``plan``, ``fields`` and ``is_only`` are stored unchanged in the result, for use by the C fast path.
        """
        (peer,) = self._peers.in_mask(node)
        load = node, self.providers.key_of(realm, target.name)
        send = partial(self._send_calls, peer, load, sender)
        return CallRoute(
            PULL,
            self._realm(realm),
            encode(target),
            node,
            ANY_SIZE,
            send,
            self.calls.link_to(peer),
            load,
            plan,
            fields,
            is_only,
        )

    def await_counts(self, nodes: int, done: Done) -> int:
        """Prepare to receive delivery counts from ``nodes`` for a record that the caller is about to send.

        Return the request number that the caller must put in the record.
        """
        number = self.queries.next_number()
        self.queries.begin(number, nodes, lambda found: done(_tally(found)))
        return number

    def _route(self, op: int, realm: str, target: bytes, nodes: int) -> LinkRoute:
        peers = self._peers.in_mask(nodes)
        if len(peers) == 1:
            space, send = self.backpressure.space(peers[0]), partial(self._batcher.send, peers[0])
        else:
            space, send = min(map(self.backpressure.space, peers)), partial(self._send_to_all, peers)
        return LinkRoute(op, self._realm(realm), target, nodes, space, send)

    def _send_to_all(self, peers: Sequence[PeerNode], records: bytes, count: int) -> None:
        for peer in peers:
            self._batcher.send(peer, records, count)

    def _send_calls(self, peer: PeerNode, load: LoadKey, sender: Any, records: bytes, count: int) -> None:
        self.providers.in_flight[load] += count
        if peer.busy:
            self.backpressure.has_room(peer, NOTHING, b"", sender)
        self._batcher.send(peer, records, count)

    # --- presence queries -----------------------------------------------------------------------------------------

    def ask(self, question: internode.PresenceQuery, done: Callable[[Callable[[], Sequence[Any]], int], object]) -> int:
        """Send a presence query, and return the number of nodes from which results will come.

        If that number is 0, ``done`` is never called. Otherwise ``done`` receives two arguments: a function that
        returns the results, and the number of nodes that did not respond.
        """
        nodes = self._peers.usable
        if question.what == internode.MEMBERS:
            nodes &= self._directory.occupied(question.realm, question.name)
        known = self._presence.cached_members(question.realm, question.name, nodes) if question.watch else {}
        if not nodes:
            if known:
                # Read the members only when the list is built, because their node may be removed before then.
                self._wheel.after(0, lambda: done(partial(self._presence.members, question.realm, question.name), 0))
            return len(known)
        number = self.queries.next_number()
        if question.what == internode.MEMBERS:
            self._query_members(number, nodes, question, done)
        else:
            self.queries.begin(number, nodes, lambda found: done(lambda: list(found.answers.values()), found.unsure))
        record = numbered_record(ASK, number, question)
        recipients = self._peers.in_mask(nodes)
        for each in recipients:
            self._batcher.send(each, record)
        return len(recipients)

    def _query_members(
        self,
        number: int,
        nodes: int,
        question: internode.PresenceQuery,
        done: Callable[[Callable[[], Sequence[Any]], int], object],
    ) -> None:
        mirror, realm, name = self._presence, question.realm, question.name

        def members_received(bit: int, answer: Any) -> None:
            mirror.replace_members(bit, realm, name, answer)

        def answers(found: PendingQuery) -> Sequence[Any]:
            known = mirror.cached_members(realm, name, sum(found.answers)) if question.watch else {}
            return [*known.values(), *(mirror.now(bit, realm, name, each) for bit, each in found.answers.items())]

        def answered(found: PendingQuery) -> None:
            done(lambda: answers(found), found.unsure)
            if question.watch and found.waiting:
                self.comparisons.begin(found.waiting, realm, name)

        self.queries.begin(number, nodes, answered, members_received)

    # --- sessions -------------------------------------------------------------------------------------------------

    def moved(self, session: str, here: bool) -> None:
        """Announce that this node hosts a migrated session. If ``here`` is false, withdraw the announcement."""
        self._announcements.set((SESSION, "", session), HERE, here)

    def knows(self, what: str) -> bool:
        """Return whether all reachable peers support the feature ``what``."""
        others = self._peers.in_mask(self._peers.usable)
        return all(each.info is not None and what in each.info.knows for each in others)

    def crowded(self, node: int) -> bool:
        """Return whether the queue for ``node`` is more than half full, so that non-urgent sends should wait."""
        return any(
            self._batcher.waiting_bytes(each) * 2 > self._peers.options.queue_bytes_max
            for each in self._peers.in_mask(node)
        )

    def expect(
        self, realm: str, user: str, device: str, refuse: bool, function: Callable[[errors.RelayError | None], object]
    ) -> None:
        """Prepare the other nodes for a new session of ``user``.

        This announces the user, and ensures that the device has no session elsewhere (see ``device_claims``). It then
        calls ``function`` with an error if the session must not start, or with None.
        """
        announced: list[Callable[[], None]] = []
        claimed: list[FinishClaim] = []

        def both() -> None:
            if announced and claimed:
                try:
                    function(claimed[0]())
                finally:
                    announced[0]()

        def acked(release: Callable[[], None]) -> None:
            announced.append(release)
            both()

        def on_claimed(release: FinishClaim) -> None:
            claimed.append(release)
            both()

        self._announcements.expect(realm, user, acked)
        if device:
            self.claims.begin((realm, user, device), refuse, on_claimed)
        else:
            on_claimed(lambda: None)

    # --- presence -------------------------------------------------------------------------------------------------

    def watched(self, realm: str, name: str, watched: bool) -> None:
        """Start or stop receiving the ``joined`` and ``left`` events of a channel or pattern."""
        self._announcements.set((CHANNEL, realm, name), WATCHED, watched)
        self._presence.watch(realm, name, watched)
        if watched and not is_pattern(name):
            self.when_told(partial(self.comparisons.query_unacked, self._announcements.version, realm, name))

    def occupied(self, realm: str, name: str, occupied: bool) -> bool:
        """Announce that a channel got its first local member or lost its last.

        Return False if the channel has members on other nodes.
        """
        self._announcements.set((CHANNEL, realm, name), OCCUPIED, occupied)
        return not self._directory.occupied(realm, name)

    @property
    def reports(self) -> bool:
        """Whether this node should report cluster-wide events.

        The task falls to the lowest-numbered node that has event reporting enabled.
        """
        others = self._peers.in_mask(self._peers.usable)
        return not any(each.node < self.node and each.info is not None and each.info.reports for each in others)


def _describe_peers(peers: PeerNodes, comparisons: PresenceResync) -> list[NodeInfo]:
    """Describe the peers that are connected or were recently lost."""
    return [
        NodeInfo(
            each.node,
            each.interest.bit & peers.usable,
            () if each.info is None else each.info.knows,
            comparisons.waits_for(each.interest.bit),
        )
        for each in peers.all
        if not each.is_expired
    ]


def _tally(query: PendingQuery) -> DeliveryTally:
    return DeliveryTally(query.addressed, query.reached, query.unsure, query.error)
