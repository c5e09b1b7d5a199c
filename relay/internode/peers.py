"""Tracks the peer nodes for message routing: their links, their queued records and what each side knows of the other.

A peer is *usable* while messages can be sent to it. The names in capitals below are record types (see ``codec``).

1. When a link comes up, this node introduces itself with PEER_INFO.
2. The peer replies with an INTEREST_ACK that has the flag BEGIN. The peer is now usable.
3. This node sends its interest changes (INTEREST) and its messages, in one frame per reactor iteration.
4. If the link is lost, or nothing is received for ``silent_s``, the peer is *lost* and no longer usable. The peer's
   interest is kept for ``forget_s``, so that it need not be sent again in full after a short outage.

A node sends on the link that it dialled. Its interest (the channels, users and procedures that it has) is sent ahead of
the messages of the same reactor iteration. A peer that receives a message from a new subscriber therefore already knows
where to route the reply. Interest changes that are lost with a link are resent from the last acknowledged version.

Invariant:
    Within one link, records arrive in order. Messages are never resent, so a broken link loses them but cannot repeat
    them. A link is identified by its sender's ``boot`` and its number, and an acknowledgement counts only for the link
    that it names.

State:
    The transport owns the connections. Each node decides for itself which peers are usable, so two nodes can disagree.
    ``PeerNode`` holds that view, and the records of the current reactor iteration.

When a node pauses or returns:
    - If its links stayed up, its first frame makes it usable again. That frame may be the start of an old backlog, so
      the handshake is repeated, and ``peer_caught_up`` marks the point from which its interest is current.
    - If it has restarted, its ``boot`` differs. Its members are dropped at once, and it sends all of its interest.
    - The paused node notices that its own periodic check is late (``was_paused``). Nothing here fences it: the messages
      that it accepted before the pause can still arrive.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from zope.interface import implementer

from relay.config.cluster import ClusterMessages
from relay.core.fan_out import FanOutQueue
from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.internode.batcher import RecordBatcher
from relay.internode.codec import (
    BATCH,
    BATCH_BYTES_MAX,
    BEGIN,
    INTEREST_ACK,
    LANE,
    PEER_INFO,
    InterestAck,
    PeerInfo,
    plain_record,
    split_frame,
)
from relay.internode.directory import InterestDirectory, PeerInterest
from relay.internode.interest import InterestCursor, LocalInterest
from relay.internode.multihop.codec import FORWARDED_HEADER_BYTES_MAX
from relay.util.beat import start_aligned
from relay.util.bounded_table import BoundedTable
from relay.util.monotonic_clock import SuspendCounter
from relay.util.node_ids import NodeId, NodeMask

CHECK_INTERVAL_S: Final = 1.0
PAUSE_S: Final = 1.5
"""If a periodic check runs more than this many seconds late, the process is assumed to have been suspended."""
AFTER_PAUSE_S: Final = 1.0
"""The time that a process may need after a suspension to read the data that arrived while it was suspended."""
SILENCE_S: Final = 0.1
HEARTBEAT_FRAME: Final = bytes((BATCH,))
"""The heartbeat: a frame without records, sent once a second."""
CACHED_SETS_MAX: Final = 1024
REPLACED_MAX: Final = 1024
"""The number of forgotten peers whose link number and introduction are kept after their bit has been reused."""
FRAME_OVERHEAD: Final = 131_072
"""An upper bound, in bytes, for a message's name, fields, sender and target."""


@attrs.frozen(kw_only=True)
class MessageOptions:
    """The limits of messages between nodes."""

    queue_bytes_max: int = 8 << 20  # The most that may wait to be sent to one node.
    answer_s: float = 1.0  # A node that has not answered a query by then counts as unsure.
    ack_wait_s: float = 0.2  # The longest that a reply waits for other nodes to acknowledge an interest change.
    silent_s: float = 5.0
    forget_s: float = 10.0
    frame_bytes_max: int = 4 << 20
    members_max: int = 100_000  # The most remote members of locally watched channels that are tracked by name.

    @property
    def link_frame_bytes_max(self) -> int:
        """The maximum size of a frame on a link, including the header that multi-hop forwarding adds."""
        return self.frame_bytes_max + FORWARDED_HEADER_BYTES_MAX

    @property
    def send_buffer_bytes(self) -> int:
        """The size of a link's send buffer, in bytes.

        It is larger than ``queue_bytes_max``, so that interest changes and answers still fit when client messages have
        filled their share.
        """
        return 2 * self.queue_bytes_max + self.frame_bytes_max


def options_for(section: ClusterMessages, ack_wait_s: float, frame_bytes_max: int) -> MessageOptions:
    """Build the options from the configuration. ``frame_bytes_max`` is the largest frame that a client may send."""
    return MessageOptions(
        queue_bytes_max=section.queue_bytes_max,
        answer_s=section.answer_timeout_s,
        ack_wait_s=ack_wait_s,
        members_max=section.members_max,
        frame_bytes_max=max(MessageOptions().frame_bytes_max, frame_bytes_max + FRAME_OVERHEAD),
    )


class PeerNode:
    """The state of one peer node."""

    __slots__ = (
        "ack_due",
        "acked_version",
        "counts",
        "dropped",
        "frame_bytes_max",
        "has_backlog",
        "has_missed",
        "has_sent_interest",
        "info",
        "interest",
        "interest_cursor",
        "is_linked",
        "last_received_at",
        "link_number",
        "lost_at",
        "node",
        "protocol_error",
        "record_bytes",
        "records",
        "saved_latest_events",
        "sent",
        "silence",
        "waiting_frames",
        "was_unusable",
    )

    def __init__(self, node: NodeId, bit: NodeMask) -> None:
        self.node = node
        self.interest = PeerInterest(bit)
        self.is_linked = False  # The transport accepts frames for it.
        self.link_number = 0  # The number of links to it so far, including the current one.
        self.info: PeerInfo | None = None  # Its introduction.
        # Our interest as sent to it; None until it asks on this link.
        self.interest_cursor: InterestCursor | None = None
        self.acked_version = 0  # The version of our interest that it has acknowledged.
        self.last_received_at = 0.0  # When the last of its frames that have been handled arrived.
        self.waiting_frames = 0  # Its frames in the fan-out queue.
        self.protocol_error: str | None = None  # What was wrong with a frame, until the transport has been told.
        self.silence = (0.0, 0.0)  # The start and end of the latest period of at least ``SILENCE_S`` without a frame.
        self.lost_at: float | None = None
        self.records: list[bytes] = []  # To be sent at the end of this reactor iteration.
        self.record_bytes = 0  # Bytes in ``records``.
        self.counts: list[tuple[int, int, int]] = []
        self.ack_due = False  # We have yet to acknowledge its interest.
        self.was_unusable = True  # It has been unusable, and the observer has not been notified of its return.
        self.has_sent_interest = False  # It has sent its interest since the link came up.
        self.has_backlog = False  # Data for it is waiting in the transport.
        # For each realm, target and key, the newest message that was held back by congestion.
        self.saved_latest_events: dict[tuple[str, bytes, str | None], bytes] = {}
        self.sent = 0
        self.dropped = 0  # Messages that did not fit.
        self.has_missed = False  # It may have missed messages, and has not been told (see ``reachability``).
        self.frame_bytes_max = BATCH_BYTES_MAX

    @property
    def is_expired(self) -> bool:
        """Whether the node is lost and all of its interest has been removed."""
        if self.is_linked or self.lost_at is None or self.waiting_frames:
            return False
        return not (self.interest.boot or self.interest.flags_by_key or self.interest.stale)

    @property
    def sent_after(self) -> float:
        """The earliest time at which the latest frame is likely to have been sent.

        The result is normally the time at which the frame arrived. However, frames that arrive just after a period of
        silence may have been held up by a stalled link. For those frames, the result is the time at which the silence
        began.
        """
        began, ended = self.silence
        return began if self.last_received_at - ended < SILENCE_S else self.last_received_at

    @property
    def interest_ack(self) -> InterestAck:
        """An acknowledgement of all the interest changes that this node has received from the peer."""
        return InterestAck(self.interest.boot, self.interest.version, 0 if self.info is None else self.info.link)


OnBatch = Callable[[PeerNode, bytes], object]


class PeerObserver(Protocol):
    """The interface of an object that is notified when the state of a peer node changes."""

    def interest_acked(self) -> None:
        """Called when a peer may have acknowledged more of this node's interest changes."""

    def peer_usable(self, peer: PeerNode) -> None:
        """Called when it becomes possible to send messages to a peer."""

    def peer_lost(self, peer: PeerNode) -> None:
        """Called when messages can no longer be sent to a peer."""

    def peer_ready(self, peer: PeerNode) -> None:
        """Called when a new or returning peer has become usable and has sent its interest."""

    def peer_caught_up(self, peer: PeerNode) -> None:
        """Called when a ready peer repeats the handshake, as it does after the links have stalled.

        ``peer_ready`` was then called at the start of the peer's backlog, when its interest was still out of date.
        """

    def peer_expired(self, peer: PeerNode) -> None:
        """Called when a peer has restarted, or has been lost for longer than ``forget_s``."""


@implementer(IRaftReceiver)
class PeerNodes:
    """Tracks the peer nodes and runs the handshake with each.

    ``local_info(link)`` builds the ``PeerInfo`` with which this node introduces itself on a new link.
    """

    def __init__(
        self,
        transport: INodeTransport,
        interest: LocalInterest,
        directory: InterestDirectory,
        clock: IReactorTime,
        at_turn_end: Callable[[Callable[[], None]], object],
        options: MessageOptions,
        local_info: Callable[[int], PeerInfo],
        observer: PeerObserver,
        fan_out: FanOutQueue,
    ) -> None:
        self.all: list[PeerNode] = []
        self.usable_mask: NodeMask = 0
        """Bitmask of the peers that messages can be sent to."""
        self._on_batch: OnBatch = lambda peer, frame: None
        self._observer = observer
        self._fan_out = fan_out
        self.options = options
        self.batcher = RecordBatcher(
            self.all, transport, interest, clock, at_turn_end, options.queue_bytes_max, options.answer_s
        )
        self._transport = transport
        self._interest = interest
        self._directory = directory
        self._clock = clock
        self._local_info = local_info
        self.by_node: dict[int, PeerNode] = {}
        """The entries of ``all``, by node number."""
        self._replaced: BoundedTable[int, tuple[int, PeerInfo | None]] = BoundedTable(REPLACED_MAX)
        """The ``link_number`` and ``info`` of peers whose bit was reused, oldest first.

        Such a peer's own link may still be up. It then does not introduce itself again, and recognizes a new link from
        this node only by its number.
        """
        self._peers_by_mask: dict[int, tuple[PeerNode, ...]] = {}
        self._reports_events = local_info(0).reports
        self._sweep_scheduled = False
        self._checks = LoopingCall(self._check_peers)
        self._checks.clock = clock
        self._suspends = SuspendCounter()
        self._suspended_s = 0.0
        self._checked_at = math.inf
        self._woke_at = -math.inf

    def start(self, on_batch: OnBatch) -> None:
        """Start the heartbeats and liveness checks. ``on_batch(peer, frame)`` receives each incoming batch."""
        self._on_batch = on_batch
        start_aligned(self._checks, CHECK_INTERVAL_S)

    def stop(self) -> None:
        """Handle the waiting frames, and stop the heartbeats and liveness checks."""
        self._fan_out.finish()
        if self._checks.running:
            self._checks.stop()

    def in_mask(self, node_mask: NodeMask) -> tuple[PeerNode, ...]:
        """Return the peers in ``node_mask``."""
        peers = self._peers_by_mask.get(node_mask)
        if peers is None:
            if len(self._peers_by_mask) >= CACHED_SETS_MAX:
                self._peers_by_mask.clear()
            peers = self._peers_by_mask[node_mask] = tuple(peer for peer in self.all if peer.interest.bit & node_mask)
        return peers

    def find_session_issuer(self, session: str) -> NodeMask:
        """Return the peer that issued a session ID, as a one-bit mask.

        The peer is identified by the ID's prefix. Return 0 if that peer is unknown or unusable.
        """
        prefix = session.rpartition("-")[0]
        for peer in self.all:
            if prefix and peer.info is not None and peer.info.prefix == prefix:
                return peer.interest.bit & self.usable_mask
        return 0

    def was_paused(self) -> bool:
        """Return whether this process has just resumed after being suspended.

        If it has, its knowledge of the other nodes may be out of date.
        """
        self._notice_host_suspend()
        now = self._clock.seconds()
        # After a pause, sockets may be read before or after the overdue check runs. Each term covers one order.
        return now - self._checked_at > CHECK_INTERVAL_S + PAUSE_S or now < self._woke_at + AFTER_PAUSE_S

    def was_paused_since(self, time_s: float) -> bool:
        """Return whether this process has been suspended at any point after ``time_s``."""
        self._notice_host_suspend()
        return time_s < self._woke_at or self._clock.seconds() - self._checked_at > CHECK_INTERVAL_S + PAUSE_S

    def _notice_host_suspend(self) -> None:
        """Count a suspend of the host as a pause. It stops the reactor's clock, so it makes no check late."""
        suspended_s = self._suspends.total_s()
        if suspended_s > self._suspended_s + PAUSE_S:
            self._woke_at = self._clock.seconds()
        self._suspended_s = suspended_s

    def reset_pauses(self) -> None:
        """Make ``was_paused`` ignore any suspension that happened before this call."""
        self._checked_at = math.inf
        self._woke_at = -math.inf

    def min_acked_version(self) -> int:
        """Return the version of this node's interest that every usable peer has acknowledged."""
        return min((peer.acked_version for peer in self.in_mask(self.usable_mask)), default=self._interest.version)

    # --- IRaftReceiver --------------------------------------------------------------------------------------------

    def linked(self, node: NodeId) -> None:
        """Introduce this node on a new link to ``node``."""
        peer = self._get_or_add_peer(node)
        peer.is_linked = True
        peer.link_number += 1
        peer.has_sent_interest = False
        # Race with the previous link: records queued for it must not precede the introduction.
        peer.records.clear()
        peer.record_bytes = 0

        self.batcher.send(peer, plain_record(PEER_INFO, self._local_info(peer.link_number)))
        if peer.info is not None:
            self.info_received(peer, peer.info)

    def unlinked(self, node: NodeId) -> None:
        """Handle the loss of the link to ``node``."""
        peer = self._get_or_add_peer(node)
        if peer.waiting_frames:
            self._fan_out.finish()  # They may answer requests that would otherwise fail.
        peer.is_linked = False
        peer.interest_cursor = None
        peer.acked_version = 0
        self._mark_lost(peer)

    def unreachable(self, node: NodeId) -> None:
        """Ignore a refused connection.

        A node that refuses connections is treated like any other node whose link was lost. It is not forgotten any
        sooner, because its clients may soon reconnect to another node.
        """

    def received(self, node: NodeId, frame: bytes) -> None:
        """Handle a frame from ``node``, in portions if it could cause many deliveries.

        Raises:
            RemoteProtocolError: If this frame is malformed, or an earlier one that had to wait.
        """
        if frame[0] != BATCH:
            raise RemoteProtocolError(f"a frame of kind {frame[0]} on a link for messages")

        peer = self._get_or_add_peer(node)
        if peer.protocol_error is None:
            now = self._clock.seconds()
            portion_bytes = self._fan_out.portion_bytes()
            portions = (frame,) if len(frame) <= portion_bytes else split_frame(frame, portion_bytes)
            for portion in portions:
                peer.waiting_frames += 1
                self._fan_out.run(partial(self._handle_frame, peer, portion, now), len(portion))

        if peer.protocol_error is not None and not peer.waiting_frames:
            reason = peer.protocol_error
            peer.protocol_error = None
            raise RemoteProtocolError(reason)

    def _handle_frame(self, peer: PeerNode, frame: bytes, received_at: float) -> None:
        peer.waiting_frames -= 1
        if peer.protocol_error is not None:
            return  # Nothing may follow a frame that was lost.

        previous_at = peer.last_received_at
        peer.last_received_at = received_at
        if peer.last_received_at - previous_at >= SILENCE_S:
            peer.silence = previous_at, peer.last_received_at

        if peer.lost_at is not None and peer.interest_cursor is not None:
            self._resume(peer)
        try:
            self._on_batch(peer, frame)
        except RemoteProtocolError as error:
            peer.protocol_error = str(error)

    # --- interest exchange ----------------------------------------------------------------------------------------

    def info_received(self, peer: PeerNode, info: PeerInfo) -> None:
        """Handle a peer's introduction.

        The reply names the version of the peer's interest that this node already has. The peer then sends only the
        changes made after that version.
        """
        if peer.info is None or (info.boot, info.link) != (peer.info.boot, peer.info.link):
            # A new link means that the peer lost this node, even if our own link to it was fine. It has dropped our
            # requests, and whatever it sent while it had no link. Its INTEREST_ACK follows at once and makes it usable
            # again.
            if self.usable_mask & peer.interest.bit:
                self._mark_lost(peer)
            peer.has_sent_interest = False

        peer.info = info
        peer.frame_bytes_max = max(info.frame_bytes_max, BATCH_BYTES_MAX)
        interest = peer.interest
        if interest.boot != info.boot:
            if interest.boot:
                self._observer.peer_expired(peer)
            interest.boot = info.boot
            interest.version = 0
            interest.is_syncing = False

        if peer.is_linked:
            self.batcher.send(peer, plain_record(INTEREST_ACK, peer.interest_ack, BEGIN))

    def ack_received(self, peer: PeerNode, ack: InterestAck, begin: bool) -> None:
        """Handle a peer's acknowledgement of this node's interest.

        If ``begin`` is true, the link is new, and the peer is asking for all changes after the acknowledged version.
        """
        if not peer.is_linked or ack.link != peer.link_number:
            return  # It refers to an earlier link.

        if begin:
            peer.interest_cursor = InterestCursor(self._interest, ack.boot, ack.version)
            peer.acked_version = peer.interest_cursor.sent_version
            peer.lost_at = None
            self._mark_usable(peer)
            self.batcher.flush_later()
            if not peer.interest.boot and peer.info is not None:
                self.info_received(peer, peer.info)  # It was forgotten meanwhile, so ask for all of its interest.
            if peer.has_sent_interest and not peer.was_unusable:
                self._observer.peer_caught_up(peer)
            self._report_if_ready(peer)
        elif ack.boot == self._interest.boot:
            peer.acked_version = ack.version
        self._observer.interest_acked()

    def interest_received(self, peer: PeerNode, version: int, changes: list[Any], reset: bool) -> None:
        """Apply changes to a peer's interest."""
        interest = peer.interest
        if not interest.boot:
            return  # It was forgotten again meanwhile. Nothing would remove these entries if it never came back.
        if not (reset or interest.version or interest.is_syncing):
            return  # These changes apply to interest that we dropped. A full copy is on its way.

        self._directory.apply_changes(interest, version, changes, reset)
        if version:
            peer.ack_due = True
            self.batcher.flush_later()
            if interest.stale:
                self.sweep_later()
            peer.has_sent_interest = True
            self._report_if_ready(peer)

    def _report_if_ready(self, peer: PeerNode) -> None:
        """Report that a peer is back, once it is usable and its interest is known."""
        if peer.was_unusable and peer.has_sent_interest and self.usable_mask & peer.interest.bit:
            peer.was_unusable = False
            self._observer.peer_ready(peer)

    # --- lost peers -----------------------------------------------------------------------------------------------

    def _check_peers(self) -> None:
        """Send heartbeats, declare silent peers lost, and forget those that have been lost for too long."""
        self._notice_host_suspend()
        now = self._clock.seconds()
        if now - self._checked_at > CHECK_INTERVAL_S + PAUSE_S:
            self._woke_at = now
        self._checked_at = now if self.all else math.inf

        options = self.options
        reports = self._local_info(0).reports
        if reports != self._reports_events:
            self._reports_events = reports
            for peer in self.all:
                if peer.is_linked:
                    self.batcher.send(peer, plain_record(PEER_INFO, self._local_info(peer.link_number)))

        for peer in self.all:
            if peer.is_linked:
                self._transport.send(peer.node, LANE, HEARTBEAT_FRAME)
                peer.has_backlog = self._transport.waiting_bytes(peer.node, LANE) > 0
            # Frames in the fan-out queue have arrived but not updated the time yet. That delay is ours, not the peer's.
            is_silent = not peer.waiting_frames and now - peer.last_received_at > options.silent_s
            if peer.interest.bit & self.usable_mask and is_silent:
                self._mark_lost(peer)
            if peer.lost_at is not None and now - peer.lost_at > options.forget_s and peer.interest.boot:
                self._directory.mark_stale(peer.interest)
                self.sweep_later()
                self._observer.peer_expired(peer)

    def _resume(self, peer: PeerNode) -> None:
        """Resume using a peer that was only silent, while its links stayed up."""
        peer.lost_at = None
        self._mark_usable(peer)
        peer.has_sent_interest = False
        if peer.info is not None:
            self.info_received(peer, peer.info)

    def _mark_usable(self, peer: PeerNode) -> None:
        if not self.usable_mask & peer.interest.bit:
            self.usable_mask |= peer.interest.bit
            self._observer.peer_usable(peer)

    def _mark_lost(self, peer: PeerNode) -> None:
        if peer.lost_at is None:
            peer.lost_at = self._clock.seconds()
        if self.usable_mask & peer.interest.bit:
            self.usable_mask &= ~peer.interest.bit
            peer.was_unusable = True
            self._observer.peer_lost(peer)
            # Replies may have been waiting only for this peer's acknowledgement.
            self._observer.interest_acked()

    def sweep_later(self) -> None:
        """Schedule the removal of stale interest from the directory, in short steps."""
        if not self._sweep_scheduled:
            self._sweep_scheduled = True
            self._clock.callLater(0, self._sweep)

    def _sweep(self) -> None:
        self._sweep_scheduled = False
        # Skip peers that are about to resend all of their interest.
        stale = [
            peer.interest
            for peer in self.all
            if peer.interest.stale and (peer.interest.version or not peer.interest.boot)
        ]
        has_more = [self._directory.sweep(interest) for interest in stale]
        if any(has_more):
            self.sweep_later()

    def _get_or_add_peer(self, node: NodeId) -> PeerNode:
        peer = self.by_node.get(node)
        if peer is not None:
            return peer

        # Reuse a forgotten peer's bit, so that the list grows only with the number of nodes alive at one time.
        free_indexes = (index for index, other in enumerate(self.all) if other.is_expired)
        index = next(free_indexes, len(self.all))
        peer = self.by_node[node] = PeerNode(node, 1 << index)
        peer.link_number, peer.info = self._replaced.pop(node, (0, None))

        if index < len(self.all):
            expired = self.by_node.pop(self.all[index].node)
            self._replaced[expired.node] = expired.link_number, expired.info
            self.all[index] = peer
        else:
            self.all.append(peer)
        self._peers_by_mask.clear()
        return peer
