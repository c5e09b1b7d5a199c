"""An in-process queue cluster: cores that share one store and exchange encoded messages. The test picks the leader."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from zope.interface import implementer

from relay.config.queues import QueueRule
from relay.config.store import Store
from relay.core.queues.cluster.failover import QueueFailover
from relay.core.queues.cluster.leader import QueueLeader
from relay.core.queues.cluster.proxy import QueueProxy
from relay.errors import Unavailable
from relay.interfaces import IQueueRouting
from relay.store.memory.store import MemoryStore
from relay.test.support.fixtures.queue import QueueCore
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.internode import QueueRequest
from relay.wire.message import Message


@implementer(IQueueRouting)
class Nodes:
    """Node ``own``'s view of ``cluster``."""

    def __init__(self, cluster: Cluster, own: int) -> None:
        self.cluster = cluster
        self.own = self.own_node = own

    def leader(self, realm: str, queue: str) -> int:
        """Return the leader, or the node that ``Cluster.believed`` says this one takes for the leader."""
        return self.cluster.believed.get(self.own, self.cluster.leader)

    def leads(self, realm: str, queue: str) -> bool:
        """Return whether this node is the leader."""
        return self.cluster.leader == self.own

    def confirm_leadership(self, realm: str, queue: str) -> Deferred[None]:
        """Succeed if this node is the leader."""
        return succeed(None) if self.leads(realm, queue) else fail(Unavailable("another node leads"))

    def members(self, realm: str, queue: str) -> list[int]:
        """Return no nodes, so that only those that have been met are known."""
        return []

    def reachable_nodes(self) -> list[int]:
        """Return the living nodes."""
        return [node for node in self.cluster.nodes if node not in self.cluster.dead]

    def was_paused_since(self, time_s: float) -> bool:
        """Return False."""
        return False

    def ask(self, node: int, realm: str, ask: QueueRequest, message: Message) -> bool:
        """Send a request to a queue's leader: immediately if it is local, otherwise in the next reactor iteration."""

        def take(destination: Node, copy: Message) -> None:
            destination.host.handle_request(self.own, realm, ask, copy)

        return self.cluster.carry(self.own, node, take, message)

    def tell(self, node: int, session: str, message: Message) -> None:
        """Send a message to a session on ``node``, unless this node is mute or slow."""
        own = self.own
        cluster = self.cluster
        send = partial(
            cluster.carry, own, node, lambda there, copy: there.clients.handle_from_leader(own, session, copy), message
        )
        if own in cluster.slow and node != own:
            cluster.slow[own].append(send)
        elif own not in cluster.mute:
            send()


class Node:
    """One node's queue components."""

    def __init__(self, cluster: Cluster, number: int, core: QueueCore) -> None:
        self.core = core
        nodes = Nodes(cluster, number)
        life = f"n{number}.{cluster.lives}"
        self.clients = QueueProxy(core.hub, nodes, core.queues.hosted, core.router.sequencer, life)
        self.host = QueueLeader(core.hub, nodes, core.queues)
        self.leadership = QueueFailover(core.queues, self.clients, self.host)
        core.queues.join(self.clients)


class Cluster:
    """Nodes that share one store. ``leader`` is the node that leads every queue, or 0 for none."""

    new_clock: type[Clock] = Clock

    def __init__(self, count: int = 3, *rules: QueueRule, leader: int = 1) -> None:
        self.clock = self.new_clock()
        self.leader = leader
        self.dead: set[int] = set()
        self.mute: set[int] = set()
        self.slow: dict[int, list[Callable[[], object]]] = {}
        """For each slow node, its outgoing messages, which are held until ``arrive`` is called."""
        self.believed: dict[int, int] = {}
        """The outdated leader that a node believes in, by node."""
        store = MemoryStore(Store(), lambda: int((1e9 + self.clock.seconds()) * 1000), lambda size: bytes(size)).queues
        self.store = store
        self.rules = rules
        self.lives = 0
        self.nodes: dict[int, Node] = {}
        for number in range(1, count + 1):
            self.begin(number)

    def begin(self, number: int) -> None:
        """Start a new incarnation of a node."""
        self.lives += 1
        core = QueueCore(*self.rules, store=self.store, clock=self.clock, prefix=f"s{self.lives}")
        self.nodes[number] = Node(self, number, core)
        self.dead.discard(number)
        for other, member in self.nodes.items():
            if other != number and other not in self.dead:
                member.clients.schedule_check()

    def carry(self, source: int, node: int, take: Callable[[Node, Message], object], message: Message) -> bool:
        """Deliver a message. If it is for another node, encode it and deliver it in the next reactor iteration."""
        if node == source:
            take(self.nodes[node], message)
            return True
        if self.dead & {node, source}:
            return False

        frame = encode_frame(Message(*[getattr(message, field) for field in message.__struct_fields__[:7]]))
        copy = decode_frame(frame)
        copy.sender = message.sender

        def deliver() -> None:
            if not self.dead & {node, source}:
                take(self.nodes[node], copy)

        self.clock.callLater(0, deliver)
        return True

    def arrive(self, node: int) -> None:
        """Release the messages that a ``slow`` node has sent."""
        for send in self.slow.pop(node):
            send()

    def delay_reads(self, delay_s: Callable[[], float]) -> None:
        """Delay the store's read results, which keep the data from the time of the request, as with a reader thread."""
        load = self.store.load

        def later(realm: str, queue: str, after: int, limit: int, dead: bool, done: Callable[[Any], None]) -> None:
            def loaded(messages: object) -> None:
                self.clock.callLater(delay_s(), done, messages)

            load(realm, queue, after, limit, dead, loaded)

        self.store.load = later  # type: ignore[method-assign]  # the cores already share this store

    def lead(self, node: int) -> None:
        """Make ``node`` the leader."""
        before = self.leader
        self.leader = node
        for number, member in self.nodes.items():
            if number not in self.dead:
                if number == before:
                    member.leadership.hand_over(lambda realm, name: True)
                if number == node:
                    self.store.states(partial(take_over, member))
                member.leadership.check_leaders()

    def kill(self, node: int) -> None:
        """Crash ``node``. If it was the leader, there is now none."""
        self.dead.add(node)
        gone = self.nodes[node]
        gone.leadership.hand_over(lambda realm, name: True)  # stop all its activity
        gone.core.hub.wheel.stop()
        gone.core.hub.sessions.clear()
        if self.leader == node:
            self.leader = 0
        for number, member in self.nodes.items():
            if number not in self.dead:
                member.clients.lost(node)
                member.host.lost(node)

    def run(self, seconds: float = 0.0) -> None:
        """Deliver all messages, and advance the clock by ``seconds``."""
        for _ in range(8):
            self.clock.advance(0)
        for _ in range(round(seconds / 0.05)):
            self.clock.advance(0.05)
            self.clock.advance(0)
            self.clock.advance(0)


def take_over(node: Node, states: Any) -> None:
    node.leadership.take_over(states)


def as_cluster_node(core: QueueCore) -> QueueCore:
    """Make ``core`` the only node of a cluster, so that its clients reach its queues through the cluster code."""
    cluster = Cluster(0)
    cluster.nodes[1] = Node(cluster, 1, core)
    return core
