"""Forwards frames through other nodes when there is no direct link to their destination.

A direct link may be missing because it has failed, or because both nodes are *leaves*, which link only to hub nodes.

The router sits between the links and ``PeerNodes``, the layer that tracks the other nodes. A frame for a direct link is
sent unchanged. Any other frame is wrapped in a FORWARDED frame, which adds the path, the *circuit* (see below) and a
sequence number. One or two other nodes forward it, and the destination's router unwraps it.

A *circuit* is a virtual link over one path. It has the guarantees of a real link: frames arrive in order, and if one
frame is lost, all later frames are lost too. To ensure this, forwarded frames are numbered. When the receiver sees a
gap in the numbers, it drops all further frames and asks the sender to start a new circuit. The receiver accepts frames
only from the sender's newest circuit.

To ``PeerNodes``, a change of path looks like a lost link followed by a reconnect. To avoid that disruption, the router
keeps the current path for as long as it is good enough.

A working direct link is always preferred. Otherwise ``shortest_paths`` picks the cheapest path.

A link's cost is the shortest of ten round trips. An indirect path is replaced only when it breaks, or by one that is
both twice as fast and 20 ms faster.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from zope.interface import implementer

from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.internode.codec import LANE
from relay.internode.multihop import codec
from relay.internode.multihop.codec import OP_AT, PROBE, ForwardedHeader, LinkProbe, PathAdvertisement
from relay.internode.multihop.shortest_paths import (
    SILENT_POLLS,
    SUSPECT_POLLS,
    HopPeer,
    HopRoute,
    choose_path,
    find_indirect_routes,
    paths_differ,
)
from relay.util.node_ids import NodeId

log = Logger()

POLL_INTERVAL_S: Final = 1.0
RECOMPUTE_DELAY_S: Final = 0.02
"""The delay between a link change and the recomputation of paths. It lets a burst of changes be handled together."""
DIRECT_WAIT_POLLS: Final = 3
"""The number of polls to wait for a direct link before routing around it. Most links recover immediately."""
FORGET_POLLS: Final = 60


@implementer(INodeTransport, IRaftReceiver)
class MultiHopRouter:
    """Wraps the transport ``links`` so that nodes without a direct link are still reachable.

    Args:
        address: Returns the address at which a node is dialled, or '' if it is not dialled.
        forwarded_bytes_max: The queue limit for forwarding. A frame from another node is dropped if this many bytes are
            already queued on the next link of its path.
        on_paths: Called each time before paths are recomputed. It receives a ``PathAdvertisement`` for each direct peer
            and for each of their direct peers, keyed by node number.
    """

    def __init__(
        self,
        node: NodeId,
        boot: int,
        links: INodeTransport,
        clock: IReactorTime,
        *,
        address: Callable[[int], str],
        forwarded_bytes_max: int,
        role: int = 0,
        on_paths: Callable[[dict[int, PathAdvertisement]], object] = lambda paths: None,
    ) -> None:
        self.peers: dict[int, HopPeer] = {}
        self.forwarded = 0  # frames forwarded for other nodes
        self.forward_drops = 0
        self._node = node
        self._boot = boot
        self._links = links
        self._clock = clock
        self.address = address
        self._forwarded_bytes_max = forwarded_bytes_max
        self._role = role
        self._on_paths = on_paths
        self._upper: Any = None
        self._last_circuit_id = 0
        self._routes: dict[int, list[HopRoute]] = {}
        self._advertised_paths: list[PathAdvertisement] = []
        self._paths_version = 1
        self._recompute_call: IDelayedCall | None = None
        self._poller = LoopingCall(self._poll)
        self._poller.clock = clock

    def start(self, upper: IRaftReceiver) -> None:
        """Start reporting frames and link events to ``upper``. Call this before the links start."""
        self._upper = upper
        self._poller.start(POLL_INTERVAL_S, now=False)

    def stop(self) -> None:
        """Stop probing and recomputing paths."""
        if self._poller.running:
            self._poller.stop()
        if self._recompute_call is not None and self._recompute_call.active():
            self._recompute_call.cancel()

    def route(self, node: NodeId) -> HopRoute:
        """Return the current route to ``node``. It has no hops if the node is unreachable."""
        peer = self.peers.get(node) or HopPeer()
        for route in self._routes.get(node, ()):
            if route.hops == peer.hops:
                return route
        return HopRoute(peer.cost_us if peer.hops else 0, peer.hops)

    # --- INodeTransport ---------------------------------------------------------------------------------------------

    def send(self, node: NodeId, lane: int, frame: bytes) -> bool:
        """Queue ``frame``. Return False if there is no route or its first link is full."""
        peer = self.peers.get(node)
        if peer is None or not peer.hops:
            return False
        hops = peer.hops
        if hops[0] == node:
            return self._links.send(node, lane, frame)

        frame = codec.forwarded_frame(self._boot, peer.circuit_id, peer.sent_frames, (self._node, *hops), frame)
        accepted = self._links.send(hops[0], lane, frame)
        if accepted:
            peer.sent_frames += 1
        return accepted

    def waiting_bytes(self, node: NodeId, lane: int) -> int:
        """Return the number of bytes queued on the first link of the route to ``node``."""
        peer = self.peers.get(node)
        return self._links.waiting_bytes(peer.hops[0], lane) if peer is not None and peer.hops else 0

    def drop(self, node: NodeId) -> None:
        """End the link to a node and stop dialling it."""
        self._links.drop(node)

    # --- IRaftReceiver ----------------------------------------------------------------------------------------------

    def linked(self, node: NodeId) -> None:
        """Switch to the direct link to ``node``, which has come up."""
        peer = self.peers.setdefault(node, HopPeer())
        peer.direct_up = True
        peer.silent_polls = peer.unheard_polls = peer.indirect_polls = peer.sent_version = 0
        peer.round_trips_us.clear()
        self._switch_path(node, peer, (node,))
        self._schedule_recompute()

    def unlinked(self, node: NodeId) -> None:
        """Handle the loss of the direct link to ``node``. Every virtual link that used it is ended."""
        self.peers.setdefault(node, HopPeer()).direct_up = False
        for other, peer in list(self.peers.items()):
            if peer.hops[:1] == (node,):
                self._switch_path(other, peer, ())
        self._schedule_recompute()

    def unreachable(self, node: NodeId) -> None:
        """Pass on the report that ``node`` does not accept connections."""
        self._upper.unreachable(node)

    def received(self, node: NodeId, frame: bytes) -> None:
        """Handle a frame from the direct link with ``node``. Raises ``RemoteProtocolError``."""
        peer = self.peers.get(node)
        if peer is None:
            peer = self.peers[node] = HopPeer()
        peer.received_data = True

        op = frame[OP_AT] if len(frame) > OP_AT else 0
        if not PROBE <= op <= codec.FORWARDED:  # fast path: messages
            if peer.accepts_direct:
                self._upper.received(node, frame)
        elif op == codec.FORWARDED:
            self._forwarded_frame_received(node, codec.read_forwarded(frame), frame)
        elif op == PROBE:
            self._probe_received(node, peer, codec.read(codec.PROBES, frame))
        elif op == codec.ECHO:
            round_trip_s = self._clock.seconds() - codec.read(codec.ECHOES, frame)
            if 0 <= round_trip_s < FORGET_POLLS * POLL_INTERVAL_S:  # otherwise the clock was changed in the meantime
                if not peer.round_trips_us:
                    self._schedule_recompute()
                peer.round_trips_us.append(max(1, round(round_trip_s * 1e6)))
        else:
            peer.paths = {path.node: path for path in codec.read(codec.PATH_LISTS, frame)}
            self._schedule_recompute()

    # --- incoming frames --------------------------------------------------------------------------------------------

    def _probe_received(self, node: NodeId, peer: HopPeer, probe: LinkProbe) -> None:
        self._links.send(node, LANE, codec.control_frame(codec.ECHO, probe.at_s))
        if peer.direct_up and not peer.round_trips_us and probe.begins:
            self._send_probe(node, peer, begins=False)  # the first probe may have arrived before the link back was up

        if probe.receiving:
            peer.unheard_polls = 0
        elif not peer.unheard_polls:
            peer.unheard_polls = SUSPECT_POLLS
        if peer.role != probe.role:
            peer.role = probe.role
            self._schedule_recompute()

        is_known_circuit = probe.boot == peer.boot and probe.way <= peer.peer_circuit_id
        if not probe.way or is_known_circuit:
            return
        if probe.begins:
            peer.boot = probe.boot
            peer.peer_circuit_id = probe.way
            peer.accepts_direct = True
            peer.expected_frame_number = -1
        else:  # a delayed frame from the peer's previous process has displaced this circuit
            self._report_broken_circuit(node, probe.boot, probe.way, (self._node, node))

    def _report_broken_circuit(self, next_hop: NodeId, boot: int, circuit_id: int, path: tuple[NodeId, ...]) -> None:
        report = codec.forwarded_frame(boot, circuit_id, number=0, path=path, frame=b"", flags=codec.BROKEN)
        self._links.send(next_hop, LANE, report)

    def _forwarded_frame_received(self, source: int, header: ForwardedHeader, frame: bytes) -> None:
        path = header.path
        position = path.index(self._node) if self._node in path else 0
        if not position or path[position - 1] != source:
            raise RemoteProtocolError(f"node {source} forwarded a frame with the invalid path {path}")

        if position < len(path) - 1:
            next_hop = path[position + 1]
            has_space = self._links.waiting_bytes(next_hop, LANE) < self._forwarded_bytes_max
            if has_space and self._links.send(next_hop, LANE, frame):
                self.forwarded += 1
            else:
                self.forward_drops += 1
            return

        origin = path[0]
        peer = self.peers.setdefault(origin, HopPeer())
        if header.flags & codec.BROKEN:
            if (header.boot, header.circuit_id) == (self._boot, peer.circuit_id) and peer.hops:
                self._switch_path(origin, peer, peer.hops)
            return

        if header.boot == peer.boot and header.circuit_id < peer.peer_circuit_id:
            return
        if header.number == 0:  # the first frame of a new circuit
            peer.boot = header.boot
            peer.peer_circuit_id = header.circuit_id
            peer.accepts_direct = False
            peer.expected_frame_number = 0

        if (header.boot, header.circuit_id, header.number) == (
            peer.boot,
            peer.peer_circuit_id,
            peer.expected_frame_number,
        ):
            peer.expected_frame_number += 1
            if header.payload_offset < len(frame):
                self._upper.received(origin, frame[header.payload_offset :])
        elif not peer.gap_reported:
            peer.gap_reported = True
            self._report_broken_circuit(source, header.boot, header.circuit_id, path[::-1])

    # --- path selection ---------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        for node, peer in list(self.peers.items()):
            peer.silent_polls = 0 if peer.received_data else peer.silent_polls + 1
            if peer.unheard_polls:
                peer.unheard_polls += 1
            is_only_reachable_indirectly = node in self._routes and not peer.direct_up
            peer.indirect_polls = peer.indirect_polls + 1 if is_only_reachable_indirectly else 0
            peer.received_data = peer.gap_reported = False

            if peer.direct_up:
                self._send_probe(node, peer, begins=False)
            elif not peer.hops and not peer.indirect_polls and peer.silent_polls > FORGET_POLLS:
                del self.peers[node]
                if not peer.circuit_id:  # it was seen but never reached, so its loss has not been reported yet
                    self._upper.unlinked(node)
        self._recompute()

    def _send_probe(self, node: NodeId, peer: HopPeer, *, begins: bool) -> None:
        circuit_id = peer.circuit_id if peer.hops == (node,) else 0
        probe = LinkProbe(
            boot=self._boot,
            way=circuit_id,
            begins=begins,
            receiving=peer.silent_polls < SUSPECT_POLLS,
            role=self._role,
            at_s=self._clock.seconds(),
        )
        self._links.send(node, LANE, codec.control_frame(PROBE, probe))

    def _schedule_recompute(self) -> None:
        if self._poller.running and (self._recompute_call is None or not self._recompute_call.active()):
            self._recompute_call = self._clock.callLater(RECOMPUTE_DELAY_S, self._recompute)

    def _recompute(self) -> None:
        """Choose the path to each node, and advertise the nodes that this one can reach."""
        linked = {node: peer for node, peer in self.peers.items() if peer.is_working(SUSPECT_POLLS)}
        advertised = (path for peer in linked.values() for path in peer.paths.values())
        direct = {
            node: PathAdvertisement(node, 0, peer.cost_us, peer.role, self.address(node))
            for node, peer in linked.items()
            if peer.round_trips_us
        }
        peers_of_peers = {path.node: path for path in advertised if not path.via and path.node != self._node}
        self._on_paths(peers_of_peers | direct)

        self._routes = find_indirect_routes(self._node, self.peers)
        for node in self._routes.keys() - self.peers.keys():
            self.peers[node] = HopPeer()

        paths = []
        for node, peer in sorted(self.peers.items()):
            hops = self._choose_hops(node, peer)
            if hops != peer.hops:
                if len(hops) > 1 and self.address(node):
                    log.warn("no direct link to node {node}: messages go through node {via}", node=node, via=hops[0])
                self._switch_path(node, peer, hops)

            if node in direct:
                paths.append(direct[node])
            elif len(hops) == 2 and self.address(node):
                paths.append(PathAdvertisement(node, hops[0], self.route(node).cost_us))
        self._advertise(paths)

    def _choose_hops(self, node: NodeId, peer: HopPeer) -> tuple[NodeId, ...]:
        is_unreachable = not peer.direct_up and not peer.hops
        awaits_direct_link = is_unreachable and peer.indirect_polls < DIRECT_WAIT_POLLS and self.address(node)
        if node in self._routes and not awaits_direct_link and not peer.is_working(SILENT_POLLS):
            return choose_path(peer.hops, self._routes[node])
        return (node,) if peer.direct_up else ()

    def _advertise(self, paths: list[PathAdvertisement]) -> None:
        if paths_differ(self._advertised_paths, paths):
            self._advertised_paths = paths
            self._paths_version += 1

        outdated = [
            (node, peer)
            for node, peer in self.peers.items()
            if peer.direct_up and peer.sent_version != self._paths_version
        ]
        frame = codec.control_frame(codec.PATHS, self._advertised_paths) if outdated else b""
        for node, peer in outdated:
            if self._links.send(node, LANE, frame):
                peer.sent_version = self._paths_version

    def _switch_path(self, node: NodeId, peer: HopPeer, hops: tuple[int, ...]) -> None:
        """End the current virtual link to ``node``, and start a new one along ``hops`` unless ``hops`` is empty."""
        if peer.hops:
            peer.hops = ()
            self._upper.unlinked(node)
        if hops:
            self._last_circuit_id += 1
            peer.hops = hops
            peer.circuit_id = self._last_circuit_id
            peer.sent_frames = 0
            if len(hops) == 1:
                self._send_probe(node, peer, begins=True)
            self._upper.linked(node)
