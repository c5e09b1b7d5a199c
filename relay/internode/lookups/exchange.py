"""Assembles the message exchange of a process that looks names up in a shared table."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from twisted.internet.defer import Deferred

from relay.core.internode.lookups import SharedNameTable
from relay.core.internode.outbound import report_rival
from relay.internode.codec import OCCUPANCY
from relay.internode.exchange import MessageExchange
from relay.internode.interest import KEYS_PER_STEP, Key
from relay.internode.lookups.announcer import ListingAnnouncer
from relay.internode.lookups.forwarding import RoundForwarder
from relay.internode.lookups.hosts import HostResolver
from relay.internode.lookups.occupancy import OccupancyReporter, OnOccupancy
from relay.internode.lookups.outbound import LookupRemoteNodes
from relay.internode.lookups.reconciler import OccupancyReconciler
from relay.internode.lookups.rounds import LookupRounds
from relay.internode.lookups.watched import WatchedOccupancy
from relay.internode.peers import REPLACED_MAX, PeerNode
from relay.util.coroutines import defer_outcome
from relay.util.node_ids import NodeId
from relay.util.timer_wheel import TimerWheel
from relay.wire.internode import Device, RivalSession


class LookupExchange(MessageExchange):
    """A ``MessageExchange`` that uses ``table``. The remaining arguments are those of the base class.

    Attributes:
        on_peers_changed: Functions to call after a peer has appeared or expired.
    """

    uses_shared_table = True
    announcer: ListingAnnouncer
    remote_nodes: LookupRemoteNodes

    def __init__(self, table: SharedNameTable, on_occupancy: OnOccupancy, *arguments: Any) -> None:
        self.on_peers_changed: list[Callable[[], object]] = []
        self._table = table
        self._on_occupancy = on_occupancy
        self._unchecked_devices: Iterator[tuple[Device, RivalSession]] | None = None
        self._lost_nodes: deque[NodeId] = deque(maxlen=REPLACED_MAX)
        super().__init__(*arguments)
        self.reconciler = OccupancyReconciler(self, table, self._clock)
        self.inbound.register_record_handler(OCCUPANCY, self.occupancy.record_received)

    def _create_senders(
        self,
        node: NodeId,
        wheel: TimerWheel,
        at_turn_end: Callable[[Callable[[], None]], object],
        random: Callable[[], float],
    ) -> None:
        peers = self.peers
        self.hosts = HostResolver(peers, self.directory)
        forwarder = RoundForwarder(self._table, peers, self.hosts, wheel, lambda: self.remote_nodes.queries)
        self.rounds = LookupRounds(self._table, forwarder, peers.batcher, wheel, at_turn_end, self._round_finished)
        self.announcer = ListingAnnouncer(peers, self.interest, wheel, self.rounds)
        watched = WatchedOccupancy(self.remote_presence)
        self.announcer.channel_observers.append(watched.channel_changed)
        self.occupancy = OccupancyReporter(
            node,
            peers,
            self.rounds,
            self.hosts,
            self.announcer,
            self._clock,
            self._reports_events,
            self._on_occupancy,
            watched,
        )
        self.remote_nodes = LookupRemoteNodes(
            node,
            self.local_node,
            peers,
            self.announcer,
            self.directory,
            self.remote_presence,
            wheel,
            random,
            self._round_trip,
            self.rounds,
            self.hosts,
            self.occupancy,
        )

    def rewrite_names(self, keys: Iterable[Key], *, to_webhooks: bool) -> Deferred[None]:
        """Write this process's current flags for some names again, and report those that are thereby occupied again."""
        for key in keys:
            self.rounds.write(key, self.announcer.listed_flags.get(key, 0))
            self.rounds.read(key, partial(self.occupancy.report_if_restored, key, to_webhooks=to_webhooks))
        return self.finish_rounds()

    def finish_rounds(self) -> Deferred[None]:
        """Wait for all reads and writes so far."""
        return defer_outcome(self.rounds.when_finished)

    def send_postponed(self) -> Deferred[None] | None:
        """Wait until the messages that need lookups have been passed to the links. Return None if there are none."""
        if not self.peers.batcher.postponed_bytes:
            return None
        return self.finish_rounds().addCallback(lambda _: self.peers.batcher.flush())

    def _round_finished(self) -> None:
        self.announcer.update_unlisted()

    def _occupancy_changed(self, key: Key, occupied: bool) -> None:
        """Ignore announced occupancy, because the table decides."""

    def _close_older_device_sessions(self, peer: PeerNode, devices: Iterator[tuple[Device, RivalSession]]) -> None:
        """Check the devices against all peers. When many peers return at once, they share one pass."""
        is_running = self._unchecked_devices is not None
        self._unchecked_devices = devices
        if not is_running:
            self._check_next_devices()

    def _check_next_devices(self) -> None:
        assert self._unchecked_devices is not None
        devices = list(islice(self._unchecked_devices, KEYS_PER_STEP))
        if not devices or not self.remote_nodes.has_peers:
            self._unchecked_devices = None
            return
        for (realm, user, device), rival in devices:
            report_rival(self.remote_nodes, realm, user, device, rival)
        self.rounds.when_finished(lambda: self._clock.callLater(0, self._check_next_devices))

    def _refresh_peers(self) -> None:
        self.hosts.refresh_peers()
        self.announcer.announce_all_names(bool(self.hosts.announcing_mask))
        for callback in self.on_peers_changed:
            callback()

    # --- PeerObserver -----------------------------------------------------------------------------------------------

    def peer_usable(self, peer: PeerNode) -> None:
        """Start recognizing the peer's entries."""
        self._refresh_peers()
        super().peer_usable(peer)

    def peer_ready(self, peer: PeerNode) -> None:
        """Resynchronize with a peer, whose introduction may have arrived only after it became usable."""
        self._refresh_peers()
        super().peer_ready(peer)
        if peer.node in self._lost_nodes:
            self.reconciler.request(search=True)

    def peer_lost(self, peer: PeerNode) -> None:
        """Take note that the latest changes of occupancy may have been lost, in both directions."""
        super().peer_lost(peer)
        self.occupancy.report_later(self.occupancy.sent_reports.pop(peer.interest.bit, ()))
        if peer.node not in self._lost_nodes:
            self._lost_nodes.append(peer.node)

    def peer_expired(self, peer: PeerNode) -> None:
        """Start ignoring the peer's entries."""
        super().peer_expired(peer)
        self.reconciler.request(search=False)  # It may have written a change without sending it.
        self._refresh_peers()
