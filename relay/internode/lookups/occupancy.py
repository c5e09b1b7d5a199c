"""Reports that a channel got its first member or lost its last, and that a user came online or went offline.

The process that causes a change learns from its write whether any other has members. If none has, it notifies the
processes with watchers, and the one that sends the webhooks for that name.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

import msgspec
from twisted.internet.interfaces import IReactorTime

from relay.core.internode.lookups import Listings
from relay.core.internode.reporters import choose_reporters
from relay.errors import RemoteProtocolError
from relay.internode.codec import OCCUPANCY, numbered_record
from relay.internode.interest import OCCUPIED, WATCHED, Key
from relay.internode.lookups.announcer import ListingAnnouncer
from relay.internode.lookups.hosts import HostResolver, channel_of_key, lists_members
from relay.internode.lookups.rounds import LookupRounds, OnListings
from relay.internode.lookups.watched import WatchedOccupancy
from relay.internode.peers import PeerNodes
from relay.util.bounded_table import BoundedTable
from relay.util.node_ids import NodeId, NodeMask
from relay.wire.internode import worker_of

LOCAL: Final = 0
"""Stands for this process among the bits of the peers."""
REORDER_S: Final = 5.0
"""How long a change is remembered, in order to drop an earlier one that arrives after it."""
RECENT_CHANGES_MAX: Final = 10_000
VACANCIES_MAX: Final = 100_000
DOUBTFUL_REPORTS_MAX: Final = 100_000
RETRIES_PER_CALL: Final = 2000

OnOccupancy = Callable[[str, str, bool, bool], object]
"""Receives the realm, the channel, whether it is occupied, and whether to report that to the webhooks."""


class OccupancyChange(msgspec.Struct, array_like=True, frozen=True):
    """The content of an OCCUPANCY record. ``at_us`` is the table's time, or 0 if the write failed."""

    key: Key
    is_occupied: bool
    at_us: int
    should_report: bool


class OccupancyReporter:
    """Decides and delivers changes of occupancy. ``reports`` returns whether this process has webhooks.

    Attributes:
        sent_reports: For each peer, the names that it was asked to report as occupied since the reconciler last polled.
    """

    def __init__(
        self,
        node: NodeId,
        peers: PeerNodes,
        rounds: LookupRounds,
        hosts: HostResolver,
        announcer: ListingAnnouncer,
        clock: IReactorTime,
        reports: Callable[[], bool],
        deliver: OnOccupancy,
        watched: WatchedOccupancy,
    ) -> None:
        self.watched = watched
        self.sent_reports: dict[NodeMask, list[Key]] = {}
        self._doubtful_reports: set[Key] = set()
        self._node = node
        self._peers = peers
        self._rounds = rounds
        self._hosts = hosts
        self._announcer = announcer
        self._clock = clock
        self._reports = reports
        self._deliver = deliver
        self._pending_counts: Counter[Key] = Counter()
        self._undecided_vacancies: dict[Key, bool] = {}
        """The names that may have lost their last member during a failure, and whether webhooks should know."""
        self._recent_changes: BoundedTable[Key, tuple[int, float]] = BoundedTable(RECENT_CHANGES_MAX)
        """The table's time and the local time of each name's latest change."""

    def set_occupied(self, key: Key, is_occupied: bool) -> None:
        """Record whether this process has members, and report it if no other process has any."""
        if is_occupied == self.is_occupied_here(key):
            return
        self._announcer.set(key, OCCUPIED, is_occupied)
        if key in self._undecided_vacancies:
            del self._undecided_vacancies[key]
        self._decide(key, is_occupied=is_occupied, to_webhooks=True)

    def check_vacancy(self, key: Key, *, to_webhooks: bool) -> None:
        """Report a name as vacated, unless some process has members."""
        if not self.is_occupied_here(key):
            self._decide(key, is_occupied=False, to_webhooks=to_webhooks)

    def retry_vacancies(self) -> None:
        """Check some of the names again whose vacancy could not be decided."""
        for key in list(islice(self._undecided_vacancies, RETRIES_PER_CALL)):
            self.check_vacancy(key, to_webhooks=self._undecided_vacancies.pop(key))

    def report_if_restored(self, key: Key, listings: Listings, *, to_webhooks: bool) -> None:
        """Report a rewritten name as occupied if the table had no members."""
        if key not in listings.entries or not self.is_occupied_here(key):
            return
        if not lists_members(listings, key):
            self._notify(key, listings, is_occupied=True, to_webhooks=to_webhooks)

    def report_later(self, keys: Iterable[Key]) -> None:
        """Record that the webhooks may not have learned that some names are occupied."""
        self._doubtful_reports.update(islice(keys, DOUBTFUL_REPORTS_MAX - len(self._doubtful_reports)))

    def repeat_reports(self, count_max: int) -> None:
        """Report some of those names again, if they are still occupied."""

        def looked_up(key: Key, listings: Listings) -> None:
            if not listings.is_certain(key):
                self.report_later([key])
            elif self.is_occupied_here(key) or self._hosts.find_known(listings, key, OCCUPIED):
                self._notify(key, listings, is_occupied=True, to_webhooks=True)

        for key in list(islice(self._doubtful_reports, count_max)):
            self._doubtful_reports.remove(key)
            self._read_with_time(key, partial(looked_up, key))

    def correct_watchers(self, key: Key, *, is_occupied: bool) -> None:
        """Tell the local watchers a name's state."""
        self._apply(OccupancyChange(key, is_occupied, at_us=0, should_report=False))

    def read_in_order(self, key: Key, callback: OnListings) -> None:
        """Look a name up, and hold back the changes that arrive meanwhile, which may be newer than the result."""

        def looked_up(listings: Listings) -> None:
            self._end_pending(key)
            callback(listings)

        self._pending_counts[key] += 1
        self._rounds.read(key, looked_up)

    def is_pending(self, key: Key) -> bool:
        """Return whether ``after_pending`` would have to wait."""
        return key in self._pending_counts

    def after_pending(self, key: Key, function: Callable[[], object]) -> None:
        """Call ``function`` once the name's pending changes have been delivered."""

        def run() -> None:
            self._end_pending(key)
            function()

        if key in self._pending_counts:
            self._pending_counts[key] += 1  # Later functions must not overtake this one.
            self._rounds.when_finished(run)
        else:
            function()

    def record_received(self, node: NodeId, number: int, content: memoryview) -> None:
        """Handle an OCCUPANCY record. Raises ``RemoteProtocolError``."""
        try:
            change = msgspec.msgpack.decode(content, type=OccupancyChange)
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(f"an occupancy record cannot be read: {error}") from None
        if change.should_report and change.is_occupied and self._peers.was_paused():
            # The sender may have turned to another process meanwhile, whose event is not known here yet.
            self.report_later([change.key])
            change = msgspec.structs.replace(change, should_report=False)
        # Race with a local change that the table has ordered earlier, but whose answer has not arrived yet.
        self.after_pending(change.key, partial(self._apply, change))

    def is_occupied_here(self, key: Key) -> bool:
        """Return whether this process has members."""
        return bool(self._announcer.listed_flags.get(key, 0) & OCCUPIED)

    def _end_pending(self, key: Key) -> None:
        self._pending_counts[key] -= 1
        if not self._pending_counts[key]:
            self._pending_counts.pop(key)

    def _decide(self, key: Key, *, is_occupied: bool, to_webhooks: bool) -> None:
        def looked_up(listings: Listings) -> None:
            if self._hosts.has_remote_members(listings, key):
                return
            has_peers = self._hosts.bits_by_process or self._hosts.live_processes
            may_have_members = has_peers and not listings.is_certain(key)
            if is_occupied or not (may_have_members or self._hosts.find_possible(listings, key, OCCUPIED)):
                self._notify(key, listings, is_occupied=is_occupied, to_webhooks=to_webhooks)
            elif len(self._undecided_vacancies) < VACANCIES_MAX:
                self._undecided_vacancies[key] = to_webhooks

        self._read_with_time(key, looked_up)

    def _read_with_time(self, key: Key, callback: OnListings) -> None:
        # Only a write returns the table's time.
        self._rounds.write(key, self._announcer.listed_flags.get(key, 0))
        self.read_in_order(key, callback)

    def _notify(self, key: Key, listings: Listings, *, is_occupied: bool, to_webhooks: bool) -> None:
        at_us = listings.written_at_us.get(key, 0)
        reporter = self._choose_reporter(key) if to_webhooks else None
        if reporter and is_occupied:  # A lost vacancy is found by the webhooks' audit.
            self.sent_reports.setdefault(reporter, []).append(key)
        node_mask = self._hosts.find_possible(listings, key, WATCHED) | (reporter or 0)
        for peer in self._peers.in_mask(node_mask & ~self._hosts.announcing_mask):
            change = OccupancyChange(key, is_occupied, at_us, should_report=reporter == peer.interest.bit)
            self._peers.batcher.send_now(peer, numbered_record(OCCUPANCY, number=0, content=change))
        self._apply(OccupancyChange(key, is_occupied, at_us, should_report=reporter == LOCAL))

    def _choose_reporter(self, key: Key) -> NodeMask | None:
        """Return the process that sends a name's webhooks, or None if none has any."""
        bits = self.find_reporters()
        if not bits:
            return LOCAL if self._reports() else None
        _, _, name = key
        return bits[choose_reporters(tuple(bits), name)[0]]

    def find_reporters(self) -> dict[NodeId, NodeMask]:
        """Return the bit of each reachable primary worker that has webhooks."""
        peers = self._peers.in_mask(self._peers.usable_mask & ~self._hosts.announcing_mask)
        bits = {peer.node: peer.interest.bit for peer in peers if peer.info is not None and peer.info.reports}
        if self._reports():
            bits[self._node] = LOCAL
        return {node: bit for node, bit in bits.items() if not worker_of(node)}

    def _apply(self, change: OccupancyChange) -> None:
        if change.at_us:
            now_s = self._clock.seconds()
            latest_us, received_s = self._recent_changes.get(change.key, (0, 0.0))
            # Race between two processes: their changes arrive on different links, so the table's time orders them.
            if change.at_us < latest_us and now_s - received_s < REORDER_S:
                return
            self._recent_changes.put_newest(change.key, (change.at_us, now_s))

        self.watched.record_event(change.key, is_occupied=change.is_occupied)
        _, realm, _ = change.key
        self._deliver(realm, channel_of_key(change.key), change.is_occupied, change.should_report)
