"""Builds the cluster status for the admin API from the running services."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from twisted.internet.defer import Deferred, fail

from relay.admin.handlers.cluster import Change
from relay.admin.schema.cluster import ClusterShown, GroupSeen, Lag, MembersChanged, NodeSeen
from relay.config.cluster import MEMBERS
from relay.errors import Unsupported
from relay.wire.internode import worker_of

if TYPE_CHECKING:
    from relay.cluster.coordination.service import CoordinationService
    from relay.cluster.multiraft.group import GroupStatus
    from relay.cluster.routing.exchange import MessageExchange
    from relay.cluster.routing.multihop.router import MultiHopRouter
    from relay.cluster.service import ClusterService


def describe_peers(exchange: MessageExchange, routes: MultiHopRouter | None = None) -> list[NodeSeen]:
    """Describe the peer nodes and the state of their message links."""
    peers = exchange.peers
    found = [
        NodeSeen(
            node=str(each.node),
            up=bool(each.interest.bit & peers.usable),
            sent=each.sent,
            dropped=each.dropped,
            waiting_bytes=peers.batcher.waiting_bytes(each),
            names=len(each.interest.bits),
        )
        for each in peers.all
        if not worker_of(each.node)
        if not (each.is_expired and each.node in MEMBERS)
    ]
    return found if routes is None else [_with_route(each, routes) for each in found]


def _with_route(seen: NodeSeen, routes: MultiHopRouter) -> NodeSeen:
    cost_us, hops = routes.route(int(seen.node))
    address = routes.address(int(seen.node))
    return msgspec.structs.replace(seen, address=address, round_trip_us=cost_us, via=_texts(hops[:-1]))


class MeshStatus:
    """The backend of ``relay.admin.handlers.cluster`` for nodes that only exchange messages.

    Args:
        kind: The way in which the nodes are linked, such as ``workers``.
    """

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
        this_node = NodeSeen(node=str(self._exchange.delivery.node), up=True, here=True)
        return ClusterShown(
            by=self._kind, name=self._name, nodes=(this_node, *describe_peers(self._exchange, self._routes))
        )

    def members(self) -> tuple[int, ...]:
        """Return no nodes, because there is no fixed membership."""
        return ()

    def leader(self) -> int:
        """Return 0, because there is no leader."""
        return 0

    def transfer_leadership(self, node: int, number: int) -> Deferred[int]:
        """Fail with ``Unsupported``, because there is no leader."""
        return fail(Unsupported("these nodes have no leader: only a cluster has one"))

    def change(self, change: Change, node: int) -> Deferred[MembersChanged]:
        """Fail with ``Unsupported``, because there is no fixed membership."""
        return fail(Unsupported("these nodes join and leave automatically: only a cluster has members"))


def describe_raft_cluster(
    service: ClusterService, api: CoordinationService, exchange: MessageExchange, routes: MultiHopRouter
) -> ClusterShown:
    """Describe the cluster's nodes, links and replicated state."""
    config, local_node = service.config, service.identity.node
    addresses = {each.node: each.address for each in config.peers}
    addresses |= {node: dialer.address for node, dialer in service.transport.dialers.items()}
    known = {each.node: each for each in describe_peers(exchange, routes)}
    addresses |= {int(node): each.address for node, each in known.items() if each.up and int(node) not in addresses}
    status = None if api.keys is None else api.keys.group.status()
    numbers = sorted({*addresses, *(() if status is None else (*status.voters, *status.learners)), local_node})
    nodes = []
    for node in sorted(numbers, key=lambda each: each != local_node):
        seen = known.get(str(node)) or NodeSeen(node=str(node), up=node == local_node)
        more: dict[str, Any] = {"address": addresses.get(node, ""), "here": node == local_node}
        if status is not None:
            more["member"] = "voter" if node in status.voters else "learner" if node in status.learners else ""
            if more["member"] and node in MEMBERS:
                more["member"] = "member"
            more["leads"] = node == status.leader
            match = next((each.match for each in status.progress if each.node == node), None)
            more["behind"] = 0 if match is None else max(0, status.last - match)
        nodes.append(msgspec.structs.replace(seen, **more))
    found = ClusterShown(by="cluster", name=config.name, nodes=tuple(nodes), begun=status is not None)
    if status is None:
        return found
    state = api.machine.state
    return msgspec.structs.replace(
        found,
        term=status.term,
        committed=status.committed,
        applied=status.applied,
        keys=len(state.keys),
        bytes=state.keys.bytes,
        groups=_groups(service, api),
    )


def _groups(service: ClusterService, api: CoordinationService) -> tuple[GroupSeen, ...]:
    from relay.cluster.slots.manager import KEY, SlotMap  # only needed in a cluster

    assert service.groups is not None
    pair = api.machine.state.keys.get(KEY)
    slots = () if pair is None else msgspec.json.decode(pair.value, type=SlotMap).groups
    return tuple(_group(each.status(), slots.count(number)) for number, each in sorted(service.groups.groups.items()))


def _group(status: GroupStatus, slots: int) -> GroupSeen:
    lags = (Lag(of=str(each.node), entries=status.last - each.match) for each in status.progress)
    return GroupSeen(
        group=status.number,
        slots=slots,
        leader=str(status.leader or ""),
        term=status.term,
        committed=status.committed,
        applied=status.applied,
        voters=_texts(status.voters),
        learners=_texts(status.learners),
        outgoing=_texts(status.outgoing),
        behind=tuple(each for each in lags if each.entries > 0 and each.of != str(status.node)),
    )


def _texts(nodes: Iterable[int]) -> tuple[str, ...]:
    return tuple(map(str, nodes))


class LeaderlessStatus:
    """A mixin that implements the cluster admin operations for nodes linked through Redis or a broker."""

    relation_phrase: str
    """A phrase such as "share a Redis", which follows the words "nodes that" in error messages."""

    def members(self) -> tuple[int, ...]:
        """Return no nodes, because there is no fixed membership."""
        return ()

    def leader(self) -> int:
        """Return 0, because there is no leader."""
        return 0

    def transfer_leadership(self, node: int, number: int) -> Deferred[int]:
        """Fail with ``Unsupported``, because there is no leader."""
        return fail(Unsupported(f"nodes that {self.relation_phrase} have no leader"))

    def change(self, change: Change, node: int) -> Deferred[MembersChanged]:
        """Fail with ``Unsupported``, because there is no fixed membership."""
        return fail(
            Unsupported(f"nodes that {self.relation_phrase} join and leave automatically: only a cluster has members")
        )
