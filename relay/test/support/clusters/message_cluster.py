"""An in-process cluster of cores on one fake clock, with links that tests can cut and inspect."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from twisted.internet.task import Clock
from zope.interface import implementer

from relay.config import Config
from relay.core.internode.inbound import LocalNode
from relay.interfaces import INodeTransport
from relay.internode.codec import iter_records
from relay.internode.exchange import MessageExchange
from relay.internode.peer_rpc import WorkerRpc
from relay.internode.peers import MessageOptions
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds


@implementer(INodeTransport)
class MemoryTransport:
    """Carries one node's frames to the others. They arrive in the next reactor iteration."""

    def __init__(self, cluster: MessageCluster, node: int) -> None:
        self.cluster = cluster
        self.node = node
        self.receiver: Any = None
        self.links: dict[int, list[bytes]] = {}
        """Frames in flight, by destination node."""
        self.held: set[int] = set()
        """Nodes whose links accept frames but do not deliver them."""
        self.ops: Counter[tuple[int, int]] = Counter()
        """Records sent, by node and op."""

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Queue a frame for delivery. Return False if there is no link."""
        link = self.links.get(node)
        if link is None:
            return False
        self.ops.update((node, op) for op, *_ in iter_records(frame))
        link.append(frame)
        self.cluster.clock.callLater(0, self.carry, node)
        return True

    def carry(self, node: int) -> None:
        """Deliver the frames in flight to ``node``, unless its link is held."""
        link = self.links.get(node)
        if link and node not in self.held:
            frames = link[:]
            link.clear()
            for frame in frames:
                self.cluster.transports[node].receiver.received(self.node, frame)

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return the number of bytes buffered on a held link."""
        return sum(map(len, self.links.get(node, ()))) if node in self.held else 0

    def drop(self, node: int) -> None:
        """Do nothing; these tests do not need it."""

    # --- test controls ----------------------------------------------------------------------------------------------

    def link(self, node: int) -> None:
        """Bring up the link to ``node``."""
        if node not in self.links:
            self.links[node] = []
            self.receiver.linked(node)

    def cut(self, node: int) -> None:
        """Break the link to ``node``, losing the frames in flight."""
        if self.links.pop(node, None) is not None:
            self.receiver.unlinked(node)


class MessageCluster:
    """Linked cores that share one configuration and one clock. ``cores`` maps node numbers, from 1, to cores.

    Args:
        seed: Seeds the nodes' random generators.
        made: Existing cores to use for the first nodes. Their session prefixes must be ``s1``, ``s2`` and so on.
    """

    new_clock: type[Clock] = Clock

    def __init__(
        self, nodes: int = 3, config: Config | None = None, seed: int = 7, made: Sequence[Core] = (), **options: Any
    ) -> None:
        self.seed = seed
        self.made = list(made)
        self.clock = made[0].clock if made else self.new_clock()
        self.options = MessageOptions(**options)
        self.cores: dict[int, Core] = {}
        self.messages: dict[int, MessageExchange] = {}
        self.transports: dict[int, MemoryTransport] = {}
        self.config = config
        self.boots = 0

        for node in range(1, nodes + 1):
            self.begin(node)
        for node in self.cores:
            self.join(node)
        self.settle()

    def begin(self, node: int) -> None:
        """Start a new incarnation of ``node``, without links."""
        self.boots += 1
        core = self.made.pop(0) if self.made else Core(self.config, clock=self.clock, prefix=f"s{self.boots}")
        core.rng.seed(self.seed * 1000 + self.boots)

        transport = self.transport(node)
        local_node = LocalNode(core.hub, core.router, core.sessions, f"s{self.boots}")
        messages = self.create_exchange(
            core,
            node,
            self.boots,
            f"s{self.boots}",
            local_node,
            transport,
            core.clock,
            core.hub.wheel,
            lambda function: core.clock.callLater(0, function),
            lambda: core.hub.on_lifecycle_event is not None,
            core.rng.random,
            self.options,
            core.hub.fan_out,
        )
        local_node.serve(messages.requests)
        transport.receiver = messages.peers
        core.add_collaborators(
            directory=messages.announcer, remote_nodes=messages.remote_nodes, migrations=local_node.migrations
        )

        self.cores[node] = core
        self.messages[node] = messages
        self.transports[node] = transport
        messages.start()

    def create_exchange(self, core: Core, *arguments: Any) -> MessageExchange:
        """Create the exchange for a new core, from the arguments of ``MessageExchange``."""
        return MessageExchange(*arguments)

    def transport(self, node: int) -> MemoryTransport:
        """Create the transport for a new incarnation of ``node``."""
        return MemoryTransport(self, node)

    def worker_rpc(self, node: int) -> WorkerRpc:
        """Return the view of ``node`` in which the nodes are workers: node 1 is worker 0. Call this once per node."""
        return self.messages[node].requests.for_workers(sorted(self.messages))

    def kill(self, node: int) -> None:
        """Crash ``node``, which breaks its links and stops its timers."""
        self.partition(node)
        self.messages[node].stop()
        core = self.cores[node]
        core.hub.wheel.stop()
        core.hub.sessions.clear()

    def join(self, *nodes: int) -> None:
        """Link ``nodes`` to all other nodes, in both directions."""
        for node in nodes:
            for other in self.cores:
                if other != node:
                    self.transports[node].link(other)
                    self.transports[other].link(node)

    def partition(self, *nodes: int) -> None:
        """Partition ``nodes`` from the other nodes."""
        for node in nodes:
            for other in self.cores:
                if other not in nodes:
                    self.transports[node].cut(other)
                    self.transports[other].cut(node)

    def settle(self, seconds: float = 0.0) -> None:
        """Deliver all frames, and advance the clock by ``seconds`` in steps of 50 ms."""
        for _ in range(12):
            self.clock.advance(0)
        for _ in range(round(seconds / 0.05)):
            self.clock.advance(0.05)
            for _ in range(4):
                self.clock.advance(0)

    def connect(self, node: int, user: str = "", **more: Any) -> FakeClient:
        """Return a client that has completed the handshake on ``node``."""
        guest = FakeClient(self.cores[node])
        guest.send(kinds.HELLO, "", {"user": user, **more}, seq=0)
        self.settle()
        guest.inbox.clear()
        return guest
