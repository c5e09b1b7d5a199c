"""Repairs the changes of occupancy that were lost with a link, for local watchers and for webhooks."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from twisted.internet.interfaces import IReactorTime

from relay.core.internode.lookups import Listings, SharedNameTable
from relay.errors import RelayError
from relay.internode.codec import ASK, numbered_record
from relay.internode.interest import CHANNEL, OCCUPIED, Key
from relay.internode.lookups.hosts import lists_members
from relay.internode.queries import PendingQuery
from relay.util.node_ids import NodeMask
from relay.wire.internode import MEMBERS, PresenceQuery

if TYPE_CHECKING:
    from relay.internode.lookups.exchange import LookupExchange

NAMES_PER_ROUND: Final = 250
REPORTS_PER_POLL: Final = 2000
SETTLE_S: Final = 1.5
"""The time in which peers that meet exchange their open webhook events, by which they recognize a repeated report."""


class OccupancyReconciler:
    """Compares what watchers were told with the table. Call ``poll`` about once a second."""

    def __init__(self, exchange: LookupExchange, table: SharedNameTable, clock: IReactorTime) -> None:
        self._exchange = exchange
        self._occupancy = exchange.occupancy
        self._table = table
        self._clock = clock
        self._needs_check = False
        self._needs_search = False
        self._needs_final_search = False
        self._undecided: set[Key] = set()
        self._differing: set[Key] = set()
        self._differed_before: set[Key] = set()
        self._settled_at_s = 0.0

    def request(self, *, search: bool) -> None:
        """Have all watched names checked. With ``search``, also look for new channels under the watched patterns."""
        self._needs_check = True
        self._needs_search |= search
        self._needs_final_search |= search
        self._settled_at_s = self._clock.seconds() + SETTLE_S

    async def poll(self) -> None:
        """Do what is due. Raises ``RelayError``."""
        self._confirm_reports()
        if not self._exchange.rounds.is_listed:
            return  # The process would miss changes after the check, and is about to rewrite its names.
        if self._clock.seconds() >= self._settled_at_s and not self._exchange.hosts.is_partitioned:
            self._occupancy.repeat_reports(REPORTS_PER_POLL)

        keys = self._undecided | self._differing
        self._differed_before = self._differing
        self._differing = set()
        self._undecided = set()
        if self._needs_check:
            self._needs_check = False
            keys |= self._occupancy.watched.names()
        await self._check(keys)
        # Race with a returning peer, whose new channels may reach the table only after the first search.
        if self._needs_final_search and self._have_peers_settled():
            self._needs_final_search = False
            self._needs_search = True
        if self._needs_search:
            await self._search(checked=keys)

    def _have_peers_settled(self) -> bool:
        unlisted_mask = self._exchange.directory.unlisted_mask & self._exchange.peers.usable_mask
        return not unlisted_mask and self._clock.seconds() >= self._settled_at_s

    async def _search(self, checked: set[Key]) -> None:
        self._needs_search = False
        if not self._exchange.remote_presence.has_watched_patterns:
            return
        try:
            async for page in self._table.scan(CHANNEL):
                await self._check(key for key in page if key not in checked)
        except RelayError:
            self._needs_search = True
            raise

    async def _check(self, keys: Iterable[Key]) -> None:
        watched = filter(self._occupancy.watched.is_watched, keys)
        while page := list(islice(watched, NAMES_PER_ROUND)):
            for key in page:
                self._occupancy.read_in_order(key, partial(self._compare, key))
            await self._exchange.finish_rounds()

    def _compare(self, key: Key, listings: Listings) -> None:
        exchange = self._exchange
        hosts = exchange.hosts
        # The entries of an unlisted, unreachable or lost process are about to be rewritten or removed.
        node_mask = hosts.find_known(listings, key, OCCUPIED) & ~exchange.directory.unlisted_mask
        is_occupied = bool(node_mask) or self._occupancy.is_occupied_here(key)
        may_be_occupied = lists_members(listings, key) or hosts.find_possible(listings, key, OCCUPIED)
        if not listings.is_certain(key) or (may_be_occupied and not is_occupied):
            self._undecided.add(key)
            return

        if not self._occupancy.watched.is_shown_as(key, is_occupied=is_occupied):
            if key not in self._differed_before:
                self._differing.add(key)  # The change may still be on its way, and would then arrive twice.
                return
            self._occupancy.correct_watchers(key, is_occupied=is_occupied)
        kind, realm, name = key
        if kind == CHANNEL:
            exchange.remote_nodes.presence_resync.resync_channel(node_mask, realm, name)

    def _confirm_reports(self) -> None:
        """Send a query after the latest reports. A link keeps its order, so any answer proves that they arrived."""
        peers = self._exchange.peers
        queries = self._exchange.remote_nodes.queries
        for peer in peers.in_mask(peers.usable_mask):
            bit = peer.interest.bit
            keys = self._occupancy.sent_reports.pop(bit, None)
            if keys:
                _, realm, _ = keys[0]
                number = queries.next_number()
                queries.begin(number, bit, partial(self._query_finished, bit, keys), expires=False)
                peers.batcher.send(peer, numbered_record(ASK, number, PresenceQuery(MEMBERS, realm, name="")))

    def _query_finished(self, bit: NodeMask, keys: list[Key], query: PendingQuery) -> None:
        if bit not in query.answers:
            self._occupancy.report_later(keys)
