"""Admin operations on the cluster: status, leadership transfer and membership changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Literal, Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import cluster as table
from relay.admin.schema.cluster import ChangeMember, ClusterShown, HandedOver, HandOver, MembersChanged, ShowCluster
from relay.admin.schema.status import STATUS, AskStatus, ClusterStatus, NodeHealth, View
from relay.errors import Unsupported

Change = Literal["add", "promote", "remove"]


class ClusterBackend(Protocol):
    """The interface through which the admin operations use the cluster service."""

    def describe_cluster(self) -> ClusterShown:
        """Return the current state of the cluster as this node sees it."""

    def members(self) -> Iterable[int]:
        """Return the numbers of all nodes that are expected to be up, as far as they are known."""

    def leader(self) -> int:
        """Return the leader's node number, or 0 if it is unknown."""

    def transfer_leadership(self, node: int, number: int) -> Awaitable[int]:
        """Transfer leadership of Raft group ``number`` to ``node``, or to the best candidate if ``node`` is 0.

        Return the new leader's number, or raise ``RelayError``.
        """

    def change(self, change: Change, node: int) -> Awaitable[MembersChanged]:
        """Add, promote or remove ``node``. This must run on the leader. Raise ``RelayError`` on failure."""


class ClusterOperations:
    """Handles the ``cluster.*`` operations. ``member`` is the node's cluster service, or None on a standalone node."""

    def __init__(
        self, dispatcher: AdminDispatcher, member: ClusterBackend | None, health: Callable[[], NodeHealth]
    ) -> None:
        self._health = health
        self._member = member
        dispatcher.register(table.SHOW_CLUSTER, self._show)
        dispatcher.register(STATUS, self._status)
        dispatcher.register(table.TRANSFER, self._transfer)
        dispatcher.register(table.ADD_MEMBER, partial(self._change, "add"))
        dispatcher.register(table.PROMOTE_MEMBER, partial(self._change, "promote"))
        dispatcher.register(table.REMOVE_MEMBER, partial(self._change, "remove"))

    def _show(self, request: ShowCluster, caller: Caller) -> ClusterShown:
        caller.require_node_wide()
        return ClusterShown(by="alone") if self._member is None else self._member.describe_cluster()

    def _status(self, request: AskStatus, caller: Caller) -> ClusterStatus:
        return ClusterStatus(views=(View(sees=self._show(ShowCluster(), caller), health=self._health()),))

    async def _transfer(self, request: HandOver, caller: Caller) -> HandedOver:
        return HandedOver(
            leader=str(await self._require_cluster(caller).transfer_leadership(request.node, request.group))
        )

    async def _change(self, change: Change, request: ChangeMember, caller: Caller) -> MembersChanged:
        return await self._require_cluster(caller).change(change, request.node)

    def _require_cluster(self, caller: Caller) -> ClusterBackend:
        caller.require_node_wide()
        if self._member is None:
            raise Unsupported("this node is not in a cluster (cluster is not configured)")
        return self._member
