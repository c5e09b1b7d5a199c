"""A mesh of nodes that discover each other and exchange messages over cluster links, without Raft.

Each node picks a random ID at start-up, so IDs need no configuration. A node that restarts counts as a new node, and
the mesh never waits for the old one to return. ``relay.cluster.membership.peer_finder`` decides which nodes to dial.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from twisted.internet.task import LoopingCall

from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import (
    ANY_NODE,
    MESSAGES,
    NONCE_BYTES,
    REFUSED_CLUSTER,
    REFUSED_NODE,
    REFUSED_PROTOCOL,
    Hello,
)
from relay.cluster.links.transport import HANDSHAKES_PER_SOURCE_MAX, LinkOptions
from relay.cluster.membership.peer_finder import DialBackTransport, PeerFinder, PeerFinderOptions
from relay.interfaces import IRegistry
from relay.interfaces.link_version import LINK_VERSION
from relay.util.node_ids import NodeId
from relay.util.reactor_interface import IReactor

POLL_INTERVAL_S: Final = 1.0


class Mesh:
    """One node's membership in a mesh. Message frames are sent through ``links``.

    Args:
        node: This node's unique ID.
        direct_max: The largest mesh in which every node links directly to every other (see ``PeerFinderOptions``).
            If it is 0, this node links to every other node.
    """

    def __init__(
        self,
        name: str,
        secret: bytes,
        node: NodeId,
        registries: Sequence[IRegistry],
        reactor: IReactor,
        random: Callable[[], float],
        random_bytes: Callable[[int], bytes],
        *,
        nodes_max: int,
        forget_s: float,
        options: LinkOptions,
        direct_max: int = 0,
    ) -> None:
        self.node = node
        self.links = DialBackTransport(
            node,
            reactor,
            secret,
            hello=self._build_hello,
            check=self._check_hello,
            on_hello=lambda hello: None,
            refused=lambda node, error: None,
            random=random,
            random_bytes=random_bytes,
            options=options,
            purpose=MESSAGES,
        )
        self._name = name
        self._registries = registries
        self._random_bytes = random_bytes
        self._nodes_max = nodes_max

        limits = PeerFinderOptions(nodes_max=nodes_max, direct_max=direct_max or nodes_max + 1, forget_s=forget_s)
        self.finder = PeerFinder(node, self.links, random, limits)
        self._port = 0
        self._poller = LoopingCall(self.finder.poll)
        self._poller.clock = reactor

    def start(self, port: int) -> None:
        """Start discovering other nodes, and announce that this node accepts links on ``port``."""
        self._port = port
        self.links.start()
        self._poller.start(POLL_INTERVAL_S, now=False)
        for registry in self._registries:
            registry.start(port, self.finder.add_addresses)

    def stop(self) -> None:
        """End all links."""
        for registry in self._registries:
            registry.stop()
        if self._poller.running:
            self._poller.stop()
        self.finder.stop()
        self.links.stop()

    # --- handshake callbacks ------------------------------------------------------------------------------------------

    def _build_hello(self, to: NodeId) -> Hello:
        return Hello(
            version=LINK_VERSION,
            cluster=self._name,
            node=self.node,
            incarnation=b"",
            boot=self.node,
            to=to,
            address=str(self._port),
            founders=(),
            nonce=self._random_bytes(NONCE_BYTES),
        )

    def _check_hello(self, hello: Hello) -> tuple[int, str] | None:
        if hello.purpose != MESSAGES or hello.cluster != self._name:
            return REFUSED_CLUSTER, f"node {hello.node} belongs to {hello.cluster!r}, not to the mesh {self._name!r}"
        if hello.to not in (self.node, ANY_NODE):
            return REFUSED_NODE, f"node {hello.node} wants node {hello.to}, this is node {self.node}"
        dialers = self.links.dialers
        if hello.node not in dialers and hello.node != self.node and len(dialers) >= self._nodes_max:
            return REFUSED_PROTOCOL, f"this node has {self._nodes_max} others already (mesh.nodes_max)"
        return None


def link_options(buffer_bytes: int, frame_bytes_max: int, nodes_max: int) -> LinkOptions:
    """Return the link options for a mesh of up to ``nodes_max`` nodes.

    The limit on links is somewhat higher than ``nodes_max``, to allow for connections whose handshake has not finished.
    ``buffer_bytes`` is the size of each send queue in bytes.
    """
    return LinkOptions(
        frame_bytes_max=frame_bytes_max,
        lane_bytes_max=(buffer_bytes,) * LANES,
        links_max=nodes_max + 2 * HANDSHAKES_PER_SOURCE_MAX,
    )
