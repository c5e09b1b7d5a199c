"""Tells whether messages that are not stored reach all other processes, and whether this process has missed any.

A peer that crashes cannot be told from one that goes on serving its clients behind a partition. A lost peer therefore
counts as unreachable for ``forget_s``, unless it announced that it was stopping. That time does not run while the fault
is known to lie elsewhere, as during an outage of Redis.

Only a sender knows what it has failed to send, so it tells the peer of the gap once it can. It does so:

- after their link was lost;
- after it has dropped messages because the link was full;
- on their first link, if it has published before.

A lost peer may never return to say so. That is harmless if it has crashed, because its acknowledgements had waited for
this process's counts, or said ``unsure``. A gap is assumed only if the peer gave acknowledgements without counts, or if
it may have gone on without this process and without noticing.

A node that keeps its own copy of the histories numbers the publications itself, so its offsets show no gap. It needs
the time of the last possible one, and a peer counts as missing until it returns, however long that takes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay import errors
from relay.core.internode.round_trips import PING, SharedRequest, round_trip
from relay.internode.exchange import MessageExchange
from relay.util.coroutines import defer_outcome
from relay.util.node_ids import NodeId

log = Logger()

DEPARTURE: Final = "gaps.departure"
MISSED: Final = "gaps.missed"
"""Tells the receiver that it may have missed messages of the sender. Its body is ``has_bypassed_history``."""
CHECK: Final = "gaps.check"
"""A request that is answered after any ``MISSED`` that is due."""
UNCOUNTED: Final = "gaps.uncounted"
"""Tells the receiver that the sender acknowledges publications before they have arrived."""
REJOIN_S: Final = 3.0
"""How long a process that was cut off waits for peers that it has never met."""
PUBLISHERS_MAX: Final = 4096


@attrs.define
class _LostPeer:
    """A peer that is unreachable. ``is_gap`` says that this process has a gap even if the peer never reports one."""

    forget_at: float
    is_gap: bool


class PeerReachability:
    """Implements ``Reachability`` and ``HistoryGaps``.

    Args:
        wall: Returns the Unix time.
        is_cut_off: Returns whether this process has lost the server or the majority through which it knows its peers.
        on_gap: Is called when this process may have missed publications, with whether any of them may have bypassed
            the history of its channel.
        is_mesh: Whether there is no such server or majority, so that both sides of a partition go on as usual.
        may_be_cut_off: Returns whether this process has lost them too recently to tell that from an election.
    """

    def __init__(
        self,
        exchange: MessageExchange,
        clock: IReactorTime,
        wall: Callable[[], float],
        is_cut_off: Callable[[], bool],
        on_gap: Callable[[bool], object],
        is_mesh: bool = False,
        may_be_cut_off: Callable[[], bool] = lambda: False,
    ) -> None:
        self._peers = exchange.peers
        self._remote_nodes = exchange.remote_nodes
        self._requests = requests = exchange.requests
        self._clock = clock
        self._wall = wall
        self.is_cut_off = is_cut_off
        self._may_be_cut_off = may_be_cut_off
        self._on_gap = on_gap
        self._is_mesh = is_mesh

        self._cut_off_at = -math.inf
        self._lost: dict[NodeId, _LostPeer] = {}
        self._departing: set[NodeId] = set()
        self._loss_count = 0
        self.reunion_count = 0
        self.unreachable_count = 0
        self._ping_all: SharedRequest[bool] = SharedRequest(partial(clock.callLater, 0), self._send_pings)

        self.has_published = False
        self.has_bypassed_history = False
        self._sends_uncounted = False
        self._uncounted_senders: set[NodeId] = set()

        self._complete_since_s = wall()
        self._node_id_of: Callable[[str], str] | None = None
        self._publishers: dict[NodeId, str] = {}
        """The node ID of each peer whose publications this node's histories need."""
        self._check_publishers: SharedRequest[None] = SharedRequest(partial(clock.callLater, 0), self._send_checks)

        exchange.add_peer_callbacks(self._peer_lost, self._peer_ready)
        requests.register(DEPARTURE, NodeId, self._peer_departing)
        requests.register(MISSED, bool, self._report_gap)
        requests.register(CHECK, None, lambda _: self._tell_of_gaps())
        requests.register(UNCOUNTED, NodeId, self._uncounted_senders.add)

    def poll(self) -> None:
        """Forget the peers that have been lost for long enough, and tell the others of their gaps."""
        now = self._clock.seconds()
        is_cut_off = self._remote_nodes.startup.is_finished and self.is_cut_off()
        if is_cut_off:
            self._cut_off_at = now

        for node, lost in list(self._lost.items()):
            lost.is_gap |= is_cut_off
            if is_cut_off or (self._remote_nodes.is_partitioned() and node in self._peers.by_node):
                lost.forget_at = now + self._peers.options.forget_s
            elif now >= lost.forget_at and not self._may_be_cut_off():
                del self._lost[node]
                self._uncounted_senders.discard(node)
                if lost.is_gap or self._is_mesh:
                    self._report_gap(may_bypass_history=True)
        self.unreachable_count = self.count_unreachable()
        self._tell_of_gaps()

    # --- reaching the peers -------------------------------------------------------------------------------------------

    def count_unreachable(self) -> int:
        """Return how many processes may have clients that a message would miss. It is at least 1 if that is unknown."""
        is_rejoining = not self._peers.usable_mask and self._clock.seconds() < self._cut_off_at + REJOIN_S
        return len(self._lost) or int(is_rejoining or self.is_cut_off())

    def require_all(self) -> int:
        """Raise ``Unavailable`` unless a message can reach all processes now. Return a mark for ``confirm``."""
        if self.count_unreachable():
            raise errors.Unavailable("some nodes are unreachable; check the links between the nodes")
        if self._remote_nodes.is_congested(self._peers.usable_mask):
            raise errors.Unavailable("the link to another node is congested (messages.queue_bytes_max)")
        return self._loss_count

    async def confirm(self, mark: int) -> None:
        """Wait until all messages since ``mark`` have arrived. Raise ``Unavailable`` if some may have been lost."""
        # A link loses no message without losing all later ones. A peer that is silent for long enough is lost.
        while self._loss_count == mark and not self.count_unreachable():
            have_all_answered = await defer_outcome(self._ping_all)
            if have_all_answered and self._loss_count == mark:
                return
        raise errors.Unavailable("a node became unreachable, and may have missed the message", outcome="unknown")

    def _send_pings(self, done: Callable[[bool], object]) -> None:
        round_trip(self._requests, PING).addCallback(done)

    # --- telling the peers --------------------------------------------------------------------------------------------

    def announce_uncounted(self) -> None:
        """Tell the peers, once, that a crash of this process can lose publications that it has acknowledged."""
        if not self._sends_uncounted:
            self._sends_uncounted = True
            self._requests.notify_all(UNCOUNTED, self._requests.node)

    def announce_departure(self) -> Deferred[None]:
        """Tell the peers that this process is stopping, and has no more clients."""
        self._tell_of_gaps()
        responses = self._requests.call_each(self._requests.peers(), DEPARTURE, self._requests.node, None)
        return responses.addCallback(lambda _: None)

    def _tell_of_gaps(self) -> None:
        # If a notification is lost, so is its link or its frame, which sets ``has_missed`` again.
        for peer in self._peers.all:
            if peer.has_missed and not peer.was_unusable:
                peer.has_missed = False
                self._requests.notify(peer.node, MISSED, self.has_bypassed_history)

    # --- this node's own histories ------------------------------------------------------------------------------------

    def track_publishers(self, node_id_of: Callable[[str], str]) -> None:
        """Remember each peer until it stops. ``node_id_of`` maps a session prefix to an ID that survives restarts."""
        self._node_id_of = node_id_of

    def complete_since_ms(self) -> int:
        """Return the Unix time after which no publication is known to have been missed."""
        is_publisher_missing = bool(self._publishers.keys() - self._requests.peers())
        # This covers peers that are still linking, and those that were lost without announcing their departure.
        is_link_down = any(peer.was_unusable and not peer.is_expired for peer in self._peers.all)
        if is_publisher_missing or is_link_down or self._peers.was_paused():
            self._mark_incomplete()
        return int(self._complete_since_s * 1000)

    def check_links(self, done: Callable[[], object]) -> None:
        """Call ``done`` when all earlier publications of the peers have either arrived or been recorded as a gap."""
        if self._publishers:
            self._check_publishers(lambda _: done())
        else:
            done()

    def _send_checks(self, done: Callable[[None], object]) -> None:
        def checked(responses: list[object]) -> None:
            if any(response is not None for response in responses):
                self._mark_incomplete()
            done(None)

        self._requests.call_each(list(self._publishers), CHECK, None, None).addCallback(checked)

    def _mark_incomplete(self) -> None:
        self._complete_since_s = self._wall()

    def _add_publisher(self, node: NodeId) -> None:
        info = self._peers.by_node[node].info
        if self._node_id_of is None or info is None or node in self._publishers or node not in self._requests.peers():
            return

        node_id = self._node_id_of(info.prefix)
        self._publishers = {number: other for number, other in self._publishers.items() if other != node_id}
        if len(self._publishers) < PUBLISHERS_MAX:  # Otherwise so many are missing that one more changes nothing.
            self._publishers[node] = node_id

    # --- changes of the peers -----------------------------------------------------------------------------------------

    def _report_gap(self, may_bypass_history: bool) -> None:
        self._mark_incomplete()
        if self._remote_nodes.startup.is_finished:  # Until then, no subscription has been confirmed.
            self._on_gap(may_bypass_history)

    def _peer_departing(self, node: NodeId) -> None:
        self._mark_incomplete()
        self._departing.add(node)
        self._publishers.pop(node, None)
        self._uncounted_senders.discard(node)

    def _peer_lost(self, node: NodeId) -> None:
        self._mark_incomplete()
        if node in self._departing:
            self._departing.remove(node)
            return

        # The links also carry the publications of in-memory histories, which ``has_published`` does not cover.
        self._peers.by_node[node].has_missed |= self._remote_nodes.startup.is_finished
        self._loss_count += 1
        is_gap = node in self._uncounted_senders or self._peers.was_paused()
        was_gap = node in self._lost and self._lost[node].is_gap
        self._lost[node] = _LostPeer(self._clock.seconds() + self._peers.options.forget_s, is_gap or was_gap)
        self.unreachable_count = self.count_unreachable()
        if node in self._publishers:
            log.info(
                "node {node_id} is unreachable; per-node histories answer `recovered: false` until it returns or this "
                "node restarts",
                node_id=self._publishers[node],
            )

    def _peer_ready(self, node: NodeId) -> None:
        self._mark_incomplete()
        if self._loss_count:
            self.reunion_count += 1
        self._departing.discard(node)
        self._add_publisher(node)

        lost = self._lost.pop(node, None)
        self.unreachable_count = self.count_unreachable()
        if lost is not None and lost.is_gap:
            self._report_gap(may_bypass_history=False)  # The peer says so itself, now that it is back.

        self._peers.by_node[node].has_missed |= self.has_published
        self._tell_of_gaps()
        if self._sends_uncounted:
            self._requests.notify(node, UNCOUNTED, self._requests.node)
