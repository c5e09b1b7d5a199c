"""Assembles the components that route messages between nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from relay.core.fan_out import FanOutQueue
from relay.core.internode.round_trips import PING, round_trip
from relay.interfaces import ILocalNode, INodeTransport
from relay.internode.codec import PeerInfo
from relay.internode.device_claims import device_record
from relay.internode.directory import InterestDirectory
from relay.internode.inbound import InboundDispatcher
from relay.internode.interest import CHANNEL, KEYS_PER_STEP, OCCUPIED, Key, LocalInterest
from relay.internode.interest_announcer import InterestAnnouncer
from relay.internode.outbound import RemoteNodes
from relay.internode.peer_rpc import PeerRpc
from relay.internode.peers import MessageOptions, PeerNode, PeerNodes
from relay.internode.remote_presence import RemotePresence
from relay.util.node_ids import NodeId
from relay.util.timer_wheel import TimerWheel
from relay.wire import internode
from relay.wire.internode import Device, DeviceLogin, RivalSession, Target
from relay.wire.message import Message

WATCHERS: Final = Target(internode.WATCHERS)


class MessageExchange:
    """Connects the local message router (the core) to the peer nodes, and reacts when a peer is lost or returns.

    Args:
        boot: An ID that changes whenever this process restarts.
        prefix: The prefix of this node's session IDs.
        reports: Returns whether this node is configured to report lifecycle events anywhere.

    Attributes:
        remote_nodes: Sends local clients' messages to other nodes.
        inbound: Handles the records that other nodes send.
        interest, directory: The channels, users and procedures of this node, and those of its peers.
        remote_presence: The remote members of channels that are watched locally.
        peers: The peer nodes and their links.
        requests: Carries the requests that relay's own processes send to each other.
    """

    uses_shared_table = False
    announcer: InterestAnnouncer
    remote_nodes: RemoteNodes

    def __init__(
        self,
        node: NodeId,
        boot: int,
        prefix: str,
        local_node: ILocalNode,
        transport: INodeTransport,
        clock: IReactorTime,
        wheel: TimerWheel,
        at_turn_end: Callable[[Callable[[], None]], object],
        reports: Callable[[], bool],
        random: Callable[[], float],
        options: MessageOptions,
        fan_out: FanOutQueue,
    ) -> None:
        self.local_node = local_node
        self._on_lost: list[Callable[[int], object]] = []
        self._on_peer_ready: list[Callable[[int], object]] = []
        self._boot = boot
        self._prefix = prefix
        self._reports_events = reports
        self._clock = clock
        self._options = options

        self.interest = LocalInterest(boot)
        self.directory = InterestDirectory(self._occupancy_changed)
        self.remote_presence = RemotePresence(options.members_max, self._notify_watchers, wheel)
        self.peers = PeerNodes(
            transport, self.interest, self.directory, clock, at_turn_end, options, self._peer_info, self, fan_out
        )
        self._create_senders(node, wheel, at_turn_end, random)
        delivery = self.remote_nodes
        self.inbound = InboundDispatcher(
            node, local_node, self.peers, delivery.queries, delivery.calls, delivery.claims, self.remote_presence
        )
        self.requests = PeerRpc(self, wheel)
        self.requests.register(PING, None, lambda _: None)

    def _create_senders(
        self,
        node: NodeId,
        wheel: TimerWheel,
        at_turn_end: Callable[[Callable[[], None]], object],
        random: Callable[[], float],
    ) -> None:
        self.announcer = InterestAnnouncer(self.peers, self.interest, wheel)
        self.remote_nodes = RemoteNodes(
            node,
            self.local_node,
            self.peers,
            self.announcer,
            self.directory,
            self.remote_presence,
            wheel,
            random,
            self._round_trip,
        )

    def _round_trip(self, method: str) -> Deferred[bool]:
        return round_trip(self.requests, method)

    def add_peer_callbacks(self, on_lost: Callable[[NodeId], object], on_ready: Callable[[NodeId], object]) -> None:
        """Register two callbacks, each of which receives a node number.

        ``on_lost`` is called when messages can no longer be sent to a peer. ``on_ready`` is called when a peer appears
        for the first time or returns.
        """
        self._on_lost.append(on_lost)
        self._on_peer_ready.append(on_ready)

    def start(self) -> None:
        """Start handling incoming records. Links may already be up."""
        self.peers.start(self.inbound.dispatch)

    def stop(self) -> None:
        """Stop all timers."""
        self.peers.stop()
        self.remote_nodes.startup.stop()

    def _peer_info(self, link: int) -> PeerInfo:
        return PeerInfo(
            boot=self._boot,
            link=link,
            prefix=self._prefix,
            frame_bytes_max=self._options.frame_bytes_max,
            uses_shared_table=self.uses_shared_table,
            reports=self._reports_events(),
        )

    def _occupancy_changed(self, key: Key, occupied: bool) -> None:
        """Handle a channel getting its first remote member, or losing its last."""
        if not self.interest.flags_by_key.get(key, 0) & OCCUPIED:
            _, realm, channel = key
            self.local_node.occupied(realm, channel, occupied)

    def _notify_watchers(self, realm: str, message: Message) -> None:
        self.local_node.tell(realm, WATCHERS, message)

    def _close_older_device_sessions(self, peer: PeerNode, devices: Iterator[tuple[Device, RivalSession]]) -> None:
        for index, (device, rival) in enumerate(devices):
            realm, user, _ = device
            # Anonymous devices are not announced, so any peer may have one.
            if not user or self.directory.nodes_with_user(realm, user) & peer.interest.bit:
                self.peers.batcher.send(peer, device_record(device, rival))
            if index >= KEYS_PER_STEP:
                self._clock.callLater(0, self._close_older_device_sessions, peer, devices)
                return

    def _resync_pattern_matches(self, peer: PeerNode, entries: Iterator[tuple[Key, int]]) -> None:
        """Fetch the members of the peer's channels that match a watched pattern. Some may be new to this node."""
        for index, ((kind, realm, name), flags) in enumerate(entries):
            if kind == CHANNEL and flags & OCCUPIED and self.remote_presence.is_watched_by_pattern(realm, name):
                self.remote_nodes.presence_resync.resync_channel(peer.interest.bit, realm, name)
            if index >= KEYS_PER_STEP:
                self._clock.callLater(0, self._resync_pattern_matches, peer, entries)
                return

    # --- PeerObserver -------------------------------------------------------------------------------------------------

    def interest_acked(self) -> None:
        """Wake the callers that are waiting for acknowledgements from peers.

        Peers acknowledge each change to this node's channels, users or procedures.
        """
        self.announcer.check_acks()

    def peer_usable(self, peer: PeerNode) -> None:
        """Tell the core that ``peer`` can now be sent messages.

        The core can then send its announcements about migrated sessions ahead of any client's message.
        """
        self.local_node.linked(peer.interest.bit)

    def peer_caught_up(self, peer: PeerNode) -> None:
        """Resynchronize with a peer that has taken this node for lost, and so has sent it no events."""
        self._resolve_duplicates(peer)
        self._resync_presence(peer)

    def _resolve_duplicates(self, peer: PeerNode) -> None:
        """Keep only one session of each device, and one provider of each ``single`` procedure."""
        self._close_older_device_sessions(peer, self.local_node.devices())
        self.local_node.reconcile()

    def peer_expired(self, peer: PeerNode) -> None:
        """Remove the channel members of a node that has restarted or has been absent for too long."""
        self.remote_presence.node_lost(peer.interest.bit)

    def peer_lost(self, peer: PeerNode) -> None:
        """Fail the pending requests to a node that can no longer be reached. The node may still have executed them."""
        peer.saved_latest_events.clear()
        self.remote_nodes.queries.node_lost(peer.interest.bit)
        self.remote_nodes.calls.node_lost(peer.interest.bit)
        for on_lost in self._on_lost:
            on_lost(peer.node)

    def peer_ready(self, peer: PeerNode) -> None:
        """Resynchronize with a node that has appeared or returned.

        Local presence watchers are notified of the joins and leaves that they missed. If a device has a session on both
        nodes, only one session is kept: a connected session is preferred to a disconnected one, and otherwise the newer
        session wins. If both nodes provide a procedure whose policy is ``single``, one of the providers is removed.
        """
        # Race with logins in progress: their claims went out while this peer was unreachable, and they have no session
        # yet for ``_resolve_duplicates`` to find.
        for device in self.remote_nodes.claims:
            self.peers.batcher.send(peer, device_record(device, DeviceLogin()))

        self._resolve_duplicates(peer)
        for on_ready in self._on_peer_ready:
            on_ready(peer.node)
        self._resync_presence(peer)

    def _resync_presence(self, peer: PeerNode) -> None:
        for realm, channel in list(self.remote_presence.channels_to_resync(peer.interest.bit)):
            self.remote_nodes.presence_resync.resync_channel(peer.interest.bit, realm, channel)
        if self.remote_presence.has_watched_patterns:
            self._resync_pattern_matches(peer, peer.interest.flags_by_key.copy().items())
