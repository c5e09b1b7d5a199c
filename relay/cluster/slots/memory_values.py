"""Keeps a process's table complete in the last values of the cluster's in-memory histories.

Those values are in no log, so the table of each group's leader decides. A process copies it whenever the leader or the
link to it has changed. The leader's history cannot decide, because a crash loses it, and patterns still find the values
afterwards. For the same reason, a leader that has just started first collects the values that its peers have.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from relay.core.internode.interfaces import NO_DEADLINE
from relay.core.last_values.copies import Page, TablePages, TablePart, read_pages
from relay.errors import RelayError, Unavailable
from relay.interfaces.records import LastValue

if TYPE_CHECKING:
    from relay.cluster.slots.memory_history import LeaderLookup
    from relay.cluster.slots.memory_leader import MemoryLeader
    from relay.core.hub import Hub
    from relay.core.last_values.table import LastValueTable
    from relay.internode.peer_rpc import PeerRpc

READ: Final = "last values"
"""The request for a page. It has a group, its leader's term, and the page's token or None for a mere confirmation."""
ANY_TERM: Final = -1
"""In a request, this asks for a process's copy although it does not lead."""
SEARCHES_MAX: Final = 3
"""How often a leader that has just started looks for a copy on the other nodes, whose links may still be coming up."""


class MemoryValues:
    """The ``Authority`` for the last values of the in-memory histories.

    Args:
        node: This process's number on ``rpc``.
        leader: None in a secondary worker, which never leads.
        peer_nodes: Returns the other processes that can be reached.
    """

    def __init__(
        self,
        hub: Hub,
        table: LastValueTable,
        leaders: LeaderLookup,
        rpc: PeerRpc,
        node: int,
        leader: MemoryLeader | None,
        peer_nodes: Callable[[], Sequence[int]],
    ) -> None:
        self._hub = hub
        self._table = table
        self._leaders = leaders
        self._rpc = rpc
        self._node = node
        self._leader = leader
        self._peer_nodes = peer_nodes
        self._pages = TablePages(hub, table)
        self._parts: dict[int, TablePart] = {}
        self._leader_by_group: dict[int, tuple[int, int]] = {}
        self._searches: Counter[int] = Counter()
        table.completeness.add(self)
        rpc.register(READ, tuple[int, int, str | None], lambda request: self._serve(*request))

    def follow_leaders(self, groups: Iterable[int]) -> None:
        """Copy the values of each of ``groups`` that has another leader or term than at the previous call."""
        for group in set(groups):
            if group not in self._parts:
                covers = partial(self._covers, group)
                self._parts[group] = TablePart(self._hub, self._table, covers, partial(self._read, group))
            leader = self._leaders.leader(group)
            if self._leader_by_group.get(group) != leader:
                self._leader_by_group[group] = leader
                self._parts[group].invalidate()

    def link_changed(self, node: int) -> None:
        """Copy the values of the groups that ``node`` leads, because its publications may have been lost."""
        for group, (leader, _) in self._leader_by_group.items():
            if leader == node:
                self._parts[group].invalidate()

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the table has every value that the leaders have acknowledged so far."""
        if not self._is_used:
            return
        if not self._parts:
            raise Unavailable("this node does not know the cluster's leaders yet")
        for group, part in list(self._parts.items()):
            await self._ask_leader(group, None)  # The link delivers the leader's publications before its answer.
            part.check()

    @property
    def _is_used(self) -> bool:
        return any(rule.history is not None and rule.history.kind == "memory" for rule in self._hub.config.channels)

    def _covers(self, group: int, realm: str, channel: str) -> bool:
        return self._table.history_kind(channel) == "memory" and self._leaders.group(realm, channel) == group

    async def _read(self, group: int) -> Sequence[LastValue]:
        if not self._is_used:
            return ()
        leader, term = self._leaders.leader(group)
        if self._leader is None or leader != self._node:
            return await read_pages(partial(self._ask_leader, group))

        if self._parts[group].has_loaded:
            values = await read_pages(partial(self._ask, self._node, group, ANY_TERM))
        else:
            values = await self._collect_from_peers(group)
        # A history that was handed over can have values that the table has missed. Of two values, the later counts.
        return [*values, *self._leader.served_store(group, term).list_last_values()]

    async def _collect_from_peers(self, group: int) -> list[LastValue]:
        """Return the values that any process has, oldest first. Otherwise an empty leader would empty them all."""
        values = []
        for node in (self._node, *self._peer_nodes()):
            with suppress(RelayError):  # That process has gone.
                values += await read_pages(partial(self._ask, node, group, ANY_TERM))
        self._searches[group] += 1
        if not values and self._searches[group] < SEARCHES_MAX:
            raise Unavailable("no node has a copy of the last values yet")
        return sorted(values, key=attrgetter("at_ms"))

    async def _ask_leader(self, group: int, token: str | None) -> Page:
        leader, term = self._leaders.leader(group)
        return await self._ask(leader, group, term, token)

    async def _ask(self, node: int, group: int, term: int, token: str | None) -> Page:
        # A leader that gave up on a slow peer would lack that peer's values, and all nodes would then delete them.
        page: Page = await self._rpc.call(node, READ, (group, term, token), Page, NO_DEADLINE)
        return page

    def _serve(self, group: int, term: int, token: str | None) -> Page:
        if term != ANY_TERM:
            if self._leader is None or group not in self._parts:
                raise Unavailable("this process does not lead the group")
            self._leader.served_store(group, term)  # This raises if another node has taken over.
            self._parts[group].check()

        self._hub.fan_out.finish()  # The table must have what the other processes have been sent.
        return ([], "") if token is None else self._pages.next_page(token, partial(self._covers, group))
