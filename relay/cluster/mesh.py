"""Nodes that find each other and exchange messages: links as between the nodes of a cluster, without groups.

A node draws its number at each start, so nobody has to give it one, and nobody waits for one that does not come back.
``relay.cluster.membership.peer_finder`` says whom it dials.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.task import LoopingCall

from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import (
    ANYBODY,
    MESSAGES,
    NONCE_BYTES,
    REFUSED_CLUSTER,
    REFUSED_NODE,
    REFUSED_PROTOCOL,
    VERSION,
    Hello,
)
from relay.cluster.links.transport import WAITING_MAX, LinkOptions
from relay.cluster.membership.peer_finder import DialBackTransport, PeerFinder, PeerFinderOptions
from relay.interfaces import IRegistry

LOOK_S: Final = 1.0


class Mesh:
    """One node. ``node``: a number that no other has. Frames of messages go through ``links``. ``direct_max``:
    as in ``PeerFinderOptions``; 0: this node links to all."""

    def __init__(
        self,
        name: str,
        secret: bytes,
        node: int,
        registries: Sequence[IRegistry],
        reactor: Any,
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
            node, reactor, secret, self._hello, self._check, lambda hello: None, lambda node, error: None, random,
            random_bytes, options, MESSAGES,
        )  # fmt: skip
        self._name = name
        self._registries = registries
        self._random_bytes = random_bytes
        self._nodes_max = nodes_max
        limits = PeerFinderOptions(nodes_max=nodes_max, direct_max=direct_max or nodes_max + 1, forget_s=forget_s)
        self.finder = PeerFinder(node, self.links, random, limits)
        self._port = 0
        self._looks = LoopingCall(self.finder.look)
        self._looks.clock = reactor

    def start(self, port: int) -> None:
        """Look for others. ``port``: where this node takes links."""
        self._port = port
        self.links.start()
        self._looks.start(LOOK_S, now=False)
        for registry in self._registries:
            registry.start(port, self.finder.found)

    def stop(self) -> None:
        """End all links."""
        for registry in self._registries:
            registry.stop()
        if self._looks.running:
            self._looks.stop()
        self.finder.stop()
        self.links.stop()

    # --- the links' questions -----------------------------------------------------------------------------------------

    def _hello(self, to: int) -> Hello:
        return Hello(
            VERSION, self._name, self.node, b"", self.node, to, str(self._port), (), self._random_bytes(NONCE_BYTES)
        )

    def _check(self, hello: Hello) -> tuple[int, str] | None:
        if hello.purpose != MESSAGES or hello.cluster != self._name:
            return REFUSED_CLUSTER, f"node {hello.node} is of {hello.cluster!r}, this one of the mesh {self._name!r}"
        if hello.to not in (self.node, ANYBODY):
            return REFUSED_NODE, f"node {hello.node} wants node {hello.to}, this is node {self.node}"
        dialers = self.links.dialers
        if hello.node not in dialers and hello.node != self.node and len(dialers) >= self._nodes_max:
            return REFUSED_PROTOCOL, f"this node has {self._nodes_max} others already (mesh.nodes_max)"
        return None


def link_options(room: int, frame_bytes_max: int, nodes_max: int) -> LinkOptions:
    """Room for ``nodes_max`` nodes, and for some that come at once."""
    return LinkOptions(
        frame_bytes_max=frame_bytes_max, lane_bytes_max=(room,) * LANES, links_max=nodes_max + 2 * WAITING_MAX
    )
