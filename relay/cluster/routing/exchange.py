"""Messages between nodes, put together: what the core asks for (``delivery``), what other nodes send (``arrivals``),
who has what (``interest``, ``directory``, ``mirror``), over links of their own (``neighbours``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.cluster.routing.codec import PeerInfo, encode, told_record
from relay.cluster.routing.directory import InterestDirectory
from relay.cluster.routing.fastpath import FastPathPushes
from relay.cluster.routing.inbound import InboundDispatcher
from relay.cluster.routing.interest import OCCUPIED, STEP, Key, LocalInterest
from relay.cluster.routing.interest_announcer import InterestAnnouncer
from relay.cluster.routing.outbound import NOTHING, RemoteNodes
from relay.cluster.routing.peers import MessageOptions, PeerNode, PeerNodes
from relay.cluster.routing.remote_presence import RemotePresence
from relay.interfaces import ILocalNode, IRaftTransport
from relay.util.timer_wheel import TimerWheel
from relay.wire import internode
from relay.wire.internode import Target
from relay.wire.message import Message

KNOWS: Final = (
    "moves",
    internode.ERRANDS,
    internode.PARTS,
    internode.CALLS,
    internode.SESSIONS,
    internode.LED,
    internode.ORDER,
    internode.ROOMS,
)
"""What nodes of earlier versions do not."""
WATCHERS: Final = Target(internode.WATCHERS)


class MessageExchange:
    """One per node. ``node``, ``boot``: its number, and that of this life; ``prefix`` begins the ids of its sessions.
    ``reports()``: whether this node reports occurrences to anybody."""

    def __init__(
        self,
        node: int,
        boot: int,
        prefix: str,
        here: ILocalNode,
        transport: IRaftTransport,
        clock: IReactorTime,
        wheel: TimerWheel,
        at_turn_end: Callable[[Callable[[], None]], object],
        reports: Callable[[], bool],
        random: Callable[[], float],
        options: MessageOptions,
    ) -> None:
        self.here = here
        self._on_lost: list[Callable[[int], object]] = []
        self._on_back: list[Callable[[int], object]] = []
        self._boot = boot
        self._prefix = prefix
        self._reports = reports
        self._clock = clock
        self._options = options
        self.interest = LocalInterest(boot)
        self.directory = InterestDirectory(self._turned)
        self.mirror = RemotePresence(options.members_max, self._say)
        self.neighbours = PeerNodes(
            transport, self.interest, self.directory, clock, at_turn_end, options, self._about, self
        )
        self.announcements = InterestAnnouncer(self.neighbours, self.interest, wheel)
        self.delivery = RemoteNodes(
            node, here, self.neighbours, self.announcements, self.directory, self.mirror, wheel, random
        )
        delivery = self.delivery
        self.arrivals = InboundDispatcher(
            node, here, self.neighbours, delivery.queries, delivery.calls, delivery.claims, self.mirror
        )

    def follow(self, lost: Callable[[int], object], back: Callable[[int], object]) -> None:
        """``lost`` is called with the number of each node that is not used any more, ``back`` with that of each node
        that is there, for the first time or again."""
        self._on_lost.append(lost)
        self._on_back.append(back)

    def start(self) -> None:
        """Take what comes. Links may stand before."""
        lane = self.here.lane
        self.neighbours.start(self.arrivals.take if lane is None else FastPathPushes(lane, self.arrivals).take)

    def stop(self) -> None:
        """The opposite."""
        self.neighbours.stop()
        self.delivery.meeting.stop()

    def _about(self, link: int) -> PeerInfo:
        return PeerInfo(self._boot, link, self._prefix, self._options.frame_bytes_max, KNOWS, self._reports())

    def _turned(self, key: Key, occupied: bool) -> None:
        """The other nodes together have the first member of a channel, or none any more."""
        if not self.interest.bits.get(key, 0) & OCCUPIED:
            self.here.occupied(key[1], key[2], occupied)

    def _say(self, realm: str, message: Message) -> None:
        self.here.tell(realm, WATCHERS, message)

    def _compare(self, neighbour: PeerNode, devices: Iterator[tuple[str, str, str, str]]) -> None:
        for number, (realm, user, device, age) in enumerate(devices):
            if self.directory.users(realm, user) & neighbour.known.bit:
                target = encode(Target(internode.OLDER, user, device, text=age))
                self.neighbours.post.send(neighbour, told_record(realm.encode(), NOTHING, target))
            if number >= STEP:
                self._clock.callLater(0, self._compare, neighbour, devices)
                return

    # --- Listening: what the neighbours say ---------------------------------------------------------------------------

    def told(self) -> None:
        """Somebody has heard more of what this node has."""
        self.announcements.heard()

    def forgotten(self, neighbour: PeerNode) -> None:
        """A node has died, or stayed away for too long."""
        self.mirror.lost(neighbour.known.bit)

    def gone(self, neighbour: PeerNode) -> None:
        """A node is not used any more: what it has not answered it may have done."""
        neighbour.latest.clear()
        self.delivery.queries.node_lost(neighbour.known.bit)
        self.delivery.calls.node_lost(neighbour.known.bit)
        for lost in self._on_lost:
            lost(neighbour.node)

    def back(self, neighbour: PeerNode) -> None:
        """A node is there, for the first time or again: who watches here hears whom it has, and has no more; of a
        device that has a session on both the younger one stays."""
        for realm, user, device in self.delivery.claims:
            claim = encode(Target(internode.DEVICE, user, device))
            self.neighbours.post.send(neighbour, told_record(realm.encode(), NOTHING, claim))
        self._compare(neighbour, self.here.devices())
        for back in self._on_back:
            back(neighbour.node)
        for realm, name in list(self.mirror.of(neighbour.known.bit)):
            self.delivery.comparisons.begin(neighbour.known.bit, realm, name)
