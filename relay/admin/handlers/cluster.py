"""Operations on the cluster. What is known of it comes from the part of the node that is its member."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from functools import partial
from typing import Literal, Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import cluster as table
from relay.admin.schema.cluster import ChangeMember, ClusterShown, HandedOver, HandOver, MembersChanged, ShowCluster
from relay.admin.schema.status import STATUS, AskStatus, ClusterStatus, View
from relay.errors import Unsupported

Change = Literal["add", "promote", "remove"]


class ClusterBackend(Protocol):
    """This node's part in a cluster."""

    def seen(self) -> ClusterShown:
        """The cluster as it is now."""

    def members(self) -> Iterable[int]:
        """The numbers of the nodes that should be there, as far as that is known."""

    def leader(self) -> int:
        """The number of the node that leads; 0: none is known."""

    def hand_over(self, node: int, number: int) -> Awaitable[int]:
        """Have ``node`` (0: the best of the others) lead the group ``number``; who does then. Raises ``RelayError``."""

    def change(self, change: Change, node: int) -> Awaitable[MembersChanged]:
        """Add ``node``, give it a vote, or remove it: on the node that leads. Raises ``RelayError``."""


class ClusterOperations:
    """Takes the operations whose names begin with ``cluster.``. ``member`` None: the node is on its own."""

    def __init__(self, desk: AdminDispatcher, member: ClusterBackend | None) -> None:
        self._member = member
        desk.take(table.SHOW_CLUSTER, self._show)
        desk.take(STATUS, self._status)
        desk.take(table.TRANSFER, self._transfer)
        desk.take(table.ADD_MEMBER, partial(self._change, "add"))
        desk.take(table.PROMOTE_MEMBER, partial(self._change, "promote"))
        desk.take(table.REMOVE_MEMBER, partial(self._change, "remove"))

    def _show(self, wanted: ShowCluster, caller: Caller) -> ClusterShown:
        caller.check_of_node()
        return ClusterShown(by="alone") if self._member is None else self._member.seen()

    def _status(self, wanted: AskStatus, caller: Caller) -> ClusterStatus:
        return ClusterStatus(views=(View(sees=self._show(ShowCluster(), caller)),))

    async def _transfer(self, wanted: HandOver, caller: Caller) -> HandedOver:
        return HandedOver(leader=str(await self._in_cluster(caller).hand_over(wanted.node, wanted.group)))

    async def _change(self, change: Change, wanted: ChangeMember, caller: Caller) -> MembersChanged:
        return await self._in_cluster(caller).change(change, wanted.node)

    def _in_cluster(self, caller: Caller) -> ClusterBackend:
        caller.check_of_node()
        if self._member is None:
            raise Unsupported("this node is in no cluster (cluster is not configured)")
        return self._member
