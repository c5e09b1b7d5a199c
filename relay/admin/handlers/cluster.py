"""Admin operations on the cluster: status, leadership transfer and membership changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import cluster as schema
from relay.admin.schema.cluster import ChangeMember, ClusterShown, HandedOver, HandOver, MembersChanged, ShowCluster
from relay.admin.schema.status import STATUS, AskStatus, ClusterStatus, NodeHealth, View
from relay.errors import Unsupported
from relay.interfaces.raft import MemberChange
from relay.util.node_ids import NodeId


class ClusterBackend(Protocol):
    """The interface through which the admin operations use the cluster service."""

    def describe_cluster(self) -> ClusterShown:
        """Return the current state of the cluster as this node sees it."""

    def members(self) -> Iterable[NodeId]:
        """Return the numbers of all nodes that are expected to be up, as far as they are known."""

    def leader(self) -> NodeId:
        """Return the leader's node number, or 0 if it is unknown."""

    def transfer_leadership(self, node: NodeId, number: int) -> Awaitable[NodeId]:
        """Transfer leadership of Raft group ``number`` to ``node``, or to the best candidate if ``node`` is 0.

        Return the new leader's number, or raise ``RelayError``.
        """

    def change(self, change: MemberChange, node: NodeId, force: bool = False) -> Awaitable[MembersChanged]:
        """Add, promote or remove ``node`` in every Raft group. This must run on the leader. Raises ``RelayError``.

        ``force`` allows a removal that would lose the majority.
        """


class ClusterOperations:
    """Handles the ``cluster.*`` operations. ``member`` is the node's cluster service, or None on a standalone node."""

    def __init__(
        self, dispatcher: AdminDispatcher, member: ClusterBackend | None, health: Callable[[], NodeHealth]
    ) -> None:
        self._health = health
        self._cluster = member
        dispatcher.register(schema.SHOW_CLUSTER, self._show)
        dispatcher.register(STATUS, self._status)
        dispatcher.register(schema.TRANSFER, self._transfer)
        dispatcher.register(schema.ADD_MEMBER, partial(self._change, "add"))
        dispatcher.register(schema.PROMOTE_MEMBER, partial(self._change, "promote"))
        dispatcher.register(schema.REMOVE_MEMBER, partial(self._change, "remove"))

    def _show(self, request: ShowCluster, caller: Caller) -> ClusterShown:
        caller.require_node_wide()
        return ClusterShown(by="alone") if self._cluster is None else self._cluster.describe_cluster()

    def _status(self, request: AskStatus, caller: Caller) -> ClusterStatus:
        view = View(sees=self._show(ShowCluster(), caller), health=self._health())
        return ClusterStatus(views=(view,))

    async def _transfer(self, request: HandOver, caller: Caller) -> HandedOver:
        leader = await self._require_cluster(caller).transfer_leadership(request.node, request.group)
        return HandedOver(leader=str(leader))

    async def _change(self, change: MemberChange, request: ChangeMember, caller: Caller) -> MembersChanged:
        return await self._require_cluster(caller).change(change, request.node, request.force)

    def _require_cluster(self, caller: Caller) -> ClusterBackend:
        caller.require_node_wide()
        if self._cluster is None:
            raise Unsupported("this node is not in a cluster (cluster is not configured)")
        return self._cluster
