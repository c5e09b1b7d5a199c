"""Builds the cluster status for the admin API from the running services."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal

import msgspec
from twisted.internet.defer import Deferred, fail

from relay.admin.schema.cluster import ClusterShown, GroupSeen, Lag, MembersChanged, NodeSeen
from relay.config.cluster import MEMBERS
from relay.errors import Unsupported
from relay.interfaces.raft import MemberChange
from relay.util.node_ids import NodeId
from relay.wire.internode import worker_of

if TYPE_CHECKING:
    from relay.cluster.coordination.service import CoordinationService
    from relay.cluster.multiraft.group import GroupStatus
    from relay.cluster.service import ClusterService
    from relay.internode.exchange import MessageExchange
    from relay.internode.multihop.router import MultiHopRouter


def describe_peers(
    exchange: MessageExchange, routes: MultiHopRouter | None = None, *, omit_expired: bool = False
) -> list[NodeSeen]:
    """Describe the peer nodes and the state of their message links.

    Args:
        omit_expired: Whether to leave out all nodes that have been lost for longer than ``forget_s``. Use it where a
            node gets a new number at each start, because its former number would stay listed as down.
    """
    peers = exchange.peers
    descriptions = [
        NodeSeen(
            node=str(peer.node),
            up=bool(peer.interest.bit & peers.usable_mask),
            sent=peer.sent,
            dropped=peer.dropped,
            waiting_bytes=peers.batcher.waiting_bytes(peer),
            names=len(peer.interest.flags_by_key),
        )
        for peer in peers.all
        if not worker_of(peer.node)
        if not (peer.is_expired and (omit_expired or peer.node in MEMBERS))
    ]
    if routes is None:
        return descriptions
    return [_with_route(description, routes) for description in descriptions]


def _with_route(description: NodeSeen, routes: MultiHopRouter) -> NodeSeen:
    cost_us, hops = routes.route(int(description.node))
    address = routes.address(int(description.node))
    return msgspec.structs.replace(description, address=address, round_trip_us=cost_us, via=_node_names(hops[:-1]))


class LeaderlessStatus:
    """A mixin that implements the cluster admin operations for nodes that do not run Raft."""

    relation_phrase: str
    """A phrase such as "share a Redis", which follows the words "nodes that" in error messages."""

    def members(self) -> tuple[int, ...]:
        """Return no nodes, because there is no fixed membership."""
        return ()

    def leader(self) -> int:
        """Return 0, because there is no leader."""
        return 0

    def transfer_leadership(self, node: NodeId, number: int) -> Deferred[int]:
        """Fail with ``Unsupported``, because there is no leader."""
        return fail(Unsupported(f"nodes that {self.relation_phrase} have no leader"))

    def change(self, change: MemberChange, node: NodeId, force: bool = False) -> Deferred[MembersChanged]:
        """Fail with ``Unsupported``, because there is no fixed membership."""
        return fail(
            Unsupported(f"nodes that {self.relation_phrase} join and leave automatically: only a cluster has members")
        )


class MeshStatus(LeaderlessStatus):
    """The backend of ``relay.admin.handlers.cluster`` for nodes that only exchange messages.

    Args:
        kind: The way in which the nodes are linked, such as ``workers``.
    """

    relation_phrase = "are linked directly"

    def __init__(
        self,
        kind: Literal["mesh", "workers"],
        name: str,
        exchange: MessageExchange,
        routes: MultiHopRouter | None = None,
    ) -> None:
        self._routes = routes
        self._kind = kind
        self._name = name
        self._exchange = exchange

    def describe_cluster(self) -> ClusterShown:
        """Describe this node and its peers."""
        this_node = NodeSeen(node=str(self._exchange.remote_nodes.node_id), up=True, here=True)
        return ClusterShown(
            by=self._kind, name=self._name, nodes=(this_node, *describe_peers(self._exchange, self._routes))
        )


def describe_raft_cluster(
    service: ClusterService, coordination: CoordinationService, exchange: MessageExchange, routes: MultiHopRouter
) -> ClusterShown:
    """Describe the cluster's nodes, links and replicated state."""
    config = service.config
    local_node = service.identity.node
    peers = {int(peer.node): peer for peer in describe_peers(exchange, routes)}
    addresses = {node: peer.address for node, peer in peers.items() if peer.up}
    addresses |= {peer.node: peer.address for peer in config.peers}
    addresses |= {node: dialer.address for node, dialer in service.transport.dialers.items()}

    status = None if coordination.keys is None else coordination.keys.group.status()
    numbers = set(addresses)
    if status is not None:
        numbers.update(status.voters, status.learners)

    nodes = []
    for node in (local_node, *sorted(numbers - {local_node})):
        is_local = node == local_node
        description = peers.get(node) or NodeSeen(node=str(node), up=is_local)
        description = msgspec.structs.replace(description, address=addresses.get(node, ""), here=is_local)
        if status is not None:
            description = _with_raft_status(description, status)
        nodes.append(description)

    cluster = ClusterShown(by="cluster", name=config.name, nodes=tuple(nodes), begun=status is not None)
    if status is None:
        return cluster
    state = coordination.machine.state
    return msgspec.structs.replace(
        cluster,
        term=status.term,
        committed=status.committed,
        applied=status.applied,
        keys=len(state.keys),
        bytes=state.keys.bytes,
        groups=_describe_groups(service, coordination),
    )


def _with_raft_status(description: NodeSeen, status: GroupStatus) -> NodeSeen:
    node = int(description.node)
    if node not in (*status.voters, *status.learners):
        role = ""
    elif node in MEMBERS:
        role = "member"
    elif node in status.voters:
        role = "voter"
    else:
        role = "learner"

    match_index = next((progress.match for progress in status.progress if progress.node == node), status.last)
    lag = max(0, status.last - match_index)
    return msgspec.structs.replace(description, member=role, leads=node == status.leader, behind=lag)


def _describe_groups(service: ClusterService, coordination: CoordinationService) -> tuple[GroupSeen, ...]:
    # These are only needed in a cluster.
    from relay.cluster.coordination.raft_key_groups import registered_groups
    from relay.cluster.slots.manager import SLOT_MAP_KEY, SlotMap

    assert service.groups is not None
    pair = coordination.machine.state.keys.get(SLOT_MAP_KEY)
    slots = () if pair is None else msgspec.json.decode(pair.value, type=SlotMap).groups
    names = {entry.number: name for name, entry in registered_groups(coordination.machine.state).items()}
    return tuple(
        _describe_group(group.status(), slots.count(number), names.get(number, ""))
        for number, group in sorted(service.groups.groups.items())
    )


def _describe_group(status: GroupStatus, slots: int, key_group: str) -> GroupSeen:
    lags = (Lag(of=str(progress.node), entries=status.last - progress.match) for progress in status.progress)
    return GroupSeen(
        group=status.number,
        slots=slots,
        key_group=key_group,
        leader=str(status.leader or ""),
        term=status.term,
        committed=status.committed,
        applied=status.applied,
        voters=_node_names(status.voters),
        learners=_node_names(status.learners),
        outgoing=_node_names(status.outgoing),
        behind=tuple(lag for lag in lags if lag.entries > 0 and lag.of != str(status.node)),
    )


def _node_names(nodes: Iterable[int]) -> tuple[str, ...]:
    return tuple(map(str, nodes))
