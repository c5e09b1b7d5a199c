"""Implements relay's node in a Majula network: routing, flooding and local delivery, without I/O.

    link ─▶ receive ─┬─ heartbeat, cost ─▶ Neighbours, Routes
                     ├─ flooded ─▶ the other links, and the source's RemoteNodeProtocol
                     ├─ for another node ─▶ the next hop
                     └─ for this node ─▶ Streams, a Replica, or the source's RemoteNodeProtocol ─▶ the core

Messages never wait for a route. If there is no route, a call fails immediately and any other message is dropped.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

For 5 to 10 seconds after a message arrives (less if ``majula.seen_max`` is too small for the traffic), relay drops
copies with the same sender, sequence number (``VersionSeq``) and content. A call repeated meanwhile with a new number
gets the error ``duplicate invokeId`` instead of running twice.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec.structs import replace

from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.advertisements import Advertisements
from relay.compat.majula.protocol.builtin_functions import rfc3339
from relay.compat.majula.protocol.frames import Frame
from relay.compat.majula.protocol.learner import RaftMessage, Replica
from relay.compat.majula.protocol.neighbours import SETTLE_S, DuplicateFilter, Neighbours
from relay.compat.majula.protocol.remote_node import RemoteNodeProtocol
from relay.compat.majula.protocol.routes import LinkSet, Routes
from relay.compat.majula.protocol.streams import Streams
from relay.errors import BadBody

if TYPE_CHECKING:
    from relay.compat.majula.protocol.link import MajulaLinkProtocol
    from relay.config.majula import Majula
    from relay.dialects.base import ListenerSettings

DUPLICATE_WINDOW_S: Final = 5.0
"""Duplicates of a message are assumed to arrive within this time."""
LINK_LOCAL_TYPES: Final = frozenset(
    (frames.HEARTBEAT, frames.COST_REQUEST, frames.COST_ACK, frames.HELLO, frames.REGISTER)
)


class NetworkHost(Protocol):
    """The services that ``Network`` needs from the relay node that runs it."""

    setting: ListenerSettings

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def serve(self, member: RemoteNodeProtocol) -> None:
        """Connect ``member`` to the core."""

    def open(self, node: str, function: str, params: bytes, answer: Callable[[bytes], None]) -> None:
        """Handle a call from ``node`` that opens or closes a stream, and pass the result to ``answer``."""

    def topics(self) -> Collection[str]:
        """Return the topics that relay subscribes to."""

    def services(self) -> Collection[tuple[str, str]]:
        """Return the (provider, function) pairs that relay offers."""


class Network:
    """The local Majula node.

    Attributes:
        identity: The identity of the links' sessions.
        remote_nodes: The session that represents each remote node, by node ID.
        replicas: The Raft groups that this node follows as a learner, by name.
        invoke_ids: Generates the IDs of this node's calls.
    """

    def __init__(self, options: Majula, host: NetworkHost, identity: Any) -> None:
        self.options = options
        self.host = host
        self.identity = identity
        self.remote_nodes: dict[str, RemoteNodeProtocol] = {}
        self.replicas: dict[str, Replica] = {}
        self.neighbours = Neighbours(options)
        self.routes = Routes(options.node, options.idle_timeout_s, options.links_max)
        self.duplicates = DuplicateFilter(DUPLICATE_WINDOW_S, options.seen_max)
        self.streams = Streams(self, host.setting.random_bytes)

        # Other nodes remember our numbers across a restart. Starting from the current time avoids reusing them.
        start = int(host.setting.wall() * 1e6)
        self.invoke_ids = count(start)
        self._message_numbers = count(start)
        self._link_versions = count(start // 1000)
        self._advertisements = Advertisements(options.node)

    def send(self, node: str, frame: Frame) -> bool:
        """Send a message to ``node``. Return False if it is unreachable.

        Until a route is known, the message goes to the neighbour that delivered the last message from ``node``.
        """
        next_hop = self.routes.next_hops.get(node, "")
        if not next_hop and node in self.remote_nodes:
            next_hop = self.remote_nodes[node].last_hop
        link = self.neighbours.link_by_node.get(next_hop)
        if link is None:
            return False

        frame.to = node
        frame.ttl = frames.TTL
        self.neighbours.write(link, self._stamp(frame))
        return True

    def has_capacity(self, node: str) -> bool:
        """Return whether the link towards ``node`` can accept more stream data."""
        link = self.neighbours.link_by_node.get(self.routes.next_hops.get(node, ""))
        return link is None or link.backlog_bytes < self.options.stream_window_bytes

    def tick(self) -> None:
        """Do the work that is due every second.

        If the core has closed the session that represents a remote node, a new session is created.
        """
        self.remote_nodes = {node: member for node, member in self.remote_nodes.items() if not member.ended}
        self._update_routes()
        self._open_sessions()
        self.streams.tick()
        if self.neighbours.link_by_node:
            self._send_heartbeats(list(self.neighbours))
            self._announce()

    # --- for links --------------------------------------------------------------------------------------------------

    def registration(self) -> Frame:
        """Build a fresh registration for this node."""
        setting = self.host.setting
        nonce = int.from_bytes(setting.random_bytes(8)) >> 1
        return frames.build_registration(self.options.node, str(self.options.token), int(setting.wall()), nonce)

    def check(self, link: MajulaLinkProtocol, register: Frame) -> None:
        """Validate a peer's registration. Raises ``RemoteProtocolError`` to reject the link."""
        self.neighbours.check(link, register, self.host.setting.wall(), self.host.now())

    def joined(self, link: MajulaLinkProtocol) -> None:
        """Add an admitted link, and send a heartbeat and announcements."""
        self.neighbours.add(link)
        self._update_routes()
        self._send_heartbeats([link])
        self._advertisements.repeat()
        self._announce()

    def lost(self, link: MajulaLinkProtocol) -> None:
        """Remove a closed link and recompute the routes."""
        self.neighbours.remove(link)
        self._update_routes()

    def receive(self, link: MajulaLinkProtocol, frame: Frame) -> None:
        """Handle a message from an admitted link. ``LastSender`` is ignored: the link identifies the sender."""
        now_s = self.host.now()
        try:
            if frame.type in LINK_LOCAL_TYPES:
                self._handle_link_message(link, frame)
            elif not frames.is_valid_node_id(frame.source):
                raise BadBody("From is empty, or has control characters")
            elif frame.source == self.options.node or self.duplicates.is_duplicate(_duplicate_key(frame), now_s):
                return
            elif frame.type in frames.FLOODED:
                self.neighbours.flood(frame, link.peer)
                self._deliver(link, frame)
            elif frame.to == self.options.node:
                self._deliver_and_fan_out(link, frame)
            elif frame.route == self.options.node:
                self._forward(frame)
        except BadBody as error:
            self.host.setting.warn("majula unreadable", f"majula: a message from {link.peer!r} is dropped: {error}")

    # --- inside -----------------------------------------------------------------------------------------------------

    def _handle_link_message(self, link: MajulaLinkProtocol, frame: Frame) -> None:
        if frame.type == frames.COST_REQUEST:
            # The neighbour adds this link to its routing table when it gets the response, so assume that it soon will.
            # If relay waited for a heartbeat that lists the link, two relays would wait for each other forever.
            self.neighbours.mark_mutual(link, self.host.now() + SETTLE_S)
            self.neighbours.write(link, self._stamp(Frame(frames.COST_ACK, frame.data, to=link.peer, ttl=1)))
        elif frame.type == frames.COST_ACK:
            self.neighbours.update_cost(link, frame.data, self.host.now())
            self._open_sessions()
        elif frame.type == frames.HEARTBEAT:
            old_hops = self.routes.next_hops
            links = frames.decode_data(frame, LinkSet)
            if self.options.node in (links.get(link.peer) or ()):
                self.neighbours.mark_mutual(link, self.host.now())
            if not self.routes.merge(link.peer, links, self.host.now()):
                limit = self.options.links_max
                self.host.setting.warn("majula links", f"majula: links beyond {limit} are ignored (majula.links_max)")

            self._update_routes()
            self._open_sessions()
            has_new_nodes = not self.routes.next_hops.keys() <= old_hops.keys()
            if has_new_nodes:
                self._advertisements.repeat()

    def _deliver_and_fan_out(self, link: MajulaLinkProtocol, frame: Frame) -> None:
        """Deliver a message addressed to this node.

        If the message has several recipients (a *bundle*), also forward it to the other recipients. Recipients that are
        reached through the same neighbour share one copy.
        """
        node_id = self.options.node
        by_hop: dict[str, list[str]] = {}
        for node in dict.fromkeys(frame.bundle_to or ()):
            if node in self.routes.next_hops:
                by_hop.setdefault(self.routes.next_hops[node], []).append(node)

        for hop, nodes in by_hop.items():
            if len(nodes) == 1:
                onward = replace(frame, bundle_to=None, to=nodes[0], ttl=frames.TTL)
            else:
                onward = replace(frame, bundle_to=nodes, to=hop, ttl=1)
            self.neighbours.write(self.neighbours.link_by_node[hop], onward)

        if not frame.bundle_to or node_id in frame.bundle_to:
            self._deliver(link, frame)

    def _forward(self, frame: Frame) -> None:
        """Forward a message.

        Stream data is dropped if it could overflow a slow link. The receiver will request it again.
        """
        link = self.neighbours.link_by_node.get(self.routes.next_hops.get(frame.to, ""))
        frame.ttl = min(frame.ttl, frames.TTL) - 1
        if link is None or frame.ttl <= 0:
            return
        if frame.type != frames.DATA or link.backlog_bytes < 2 * self.options.stream_window_bytes:
            self.neighbours.write(link, frame)

    def _deliver(self, link: MajulaLinkProtocol, frame: Frame) -> None:
        member = self._ensure_session(frame.source)
        if member is not None and not member.ended:
            member.last_hop = link.peer
            member.last_seen_s = self.host.now()
            if frame.type == frames.RAFT:
                self._handle_raft(frame)
            elif not self.streams.receive(frame):
                member.frame_received(frame)

    def _handle_raft(self, frame: Frame) -> None:
        message = frames.decode_data(frame, RaftMessage)
        replica = self.replicas.get(message.group)
        response = None if replica is None else replica.receive(frame.source, message)
        if response is not None:
            self.send(frame.source, frames.json_frame(frames.RAFT, response))

    def _ensure_session(self, node: str) -> RemoteNodeProtocol | None:
        member = self.remote_nodes.get(node)
        if member is None:
            if len(self.remote_nodes) >= self.options.nodes_max:
                limit = self.options.nodes_max
                self.host.setting.warn("majula nodes", f"majula: nodes beyond {limit} are ignored (majula.nodes_max)")
                return None
            member = self.remote_nodes[node] = RemoteNodeProtocol(node, self)
            self.host.serve(member)
        return member

    def _update_routes(self) -> None:
        """Recompute the routes, and close the sessions of nodes that are no longer reachable.

        If a node never had a route, its session is closed once the node has been idle for too long.
        """
        now_s = self.host.now()
        routes = self.routes
        routes.neighbour_costs = self.neighbours.costs()
        routes.recompute(now_s)

        for node, member in list(self.remote_nodes.items()):
            if node in routes.next_hops:
                member.has_had_route = True
            elif member.has_had_route or now_s - member.last_seen_s > self.options.idle_timeout_s:
                del self.remote_nodes[node]
                member.leave()

    def _open_sessions(self) -> None:
        """Create a session for each reachable node.

        ``_update_routes`` cannot do this itself, because the core may trigger it in the middle of another operation.
        """
        for node in self.routes.next_hops:
            member = self._ensure_session(node)
            if member is not None:
                member.has_had_route = True

    def _send_heartbeats(self, links: list[MajulaLinkProtocol]) -> None:
        """Send a cost request and a heartbeat on each link.

        A heartbeat normally lists the known links. However, a neighbour gets empty heartbeats until it has added its
        link with relay to its routing table. Before that, the neighbour could not reach the nodes in the list, and
        Majula would search forever for a route to them.
        """
        unix_s = self.host.setting.wall()
        now_s = self.host.now()
        advertised = self.routes.advertised_links(next(self._link_versions), rfc3339(unix_s), now_s)
        full = self._stamp(frames.json_frame(frames.HEARTBEAT, advertised))
        empty = self._stamp(frames.json_frame(frames.HEARTBEAT, {}))
        full.ttl = empty.ttl = 1

        probe = str(int(unix_s * 1e9))
        for link in links:
            self.neighbours.record_probe(link, probe, now_s)
            self.neighbours.write(link, self._stamp(Frame(frames.COST_REQUEST, probe, to=link.peer, ttl=1)))
            self.neighbours.write(link, full if self.neighbours.is_mutual(link, now_s) else empty)

    def _announce(self) -> None:
        for frame in self._advertisements.due_announcements(self.host.topics(), self.host.services()):
            self.neighbours.flood(self._stamp(frame), "")

    def _stamp(self, frame: Frame) -> Frame:
        frame.source = self.options.node
        frame.version_seq = next(self._message_numbers)
        return frame


def _duplicate_key(frame: Frame) -> tuple[object, ...]:
    """Return the key by which duplicate messages are detected.

    The key includes the content, because a restarted node numbers its messages from 0 again.
    """
    return frame.source, frame.version_seq, frame.type, frame.to, frame.invoke_id, frame.data, *(frame.bundle_to or ())
