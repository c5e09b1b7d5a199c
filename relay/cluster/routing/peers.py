"""The other nodes, as messages see them: their links, what is on its way to them, and what each side knows.

::

    link up ─▶ about ─▶ (the other side says ``heard``: begin) ─▶ usable ─▶ have, events, counts …, one frame a turn
                                                                   │ lost, or nothing heard for ``silent_s``
                                                                   ▼
                                       not used; what it had is kept for ``forget_s``, so that a short loss costs little

A node speaks on the link that it dialled. What it has goes before the messages of the same turn: who hears of a member
there and then from it may answer at once. What was told and is lost with a link is told again from the last ``heard``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from zope.interface import implementer

from relay.cluster.routing.batcher import RecordBatcher
from relay.cluster.routing.codec import (
    ABOUT,
    BATCH,
    BATCH_BYTES_MAX,
    BEGIN,
    HEARD,
    LANE,
    InterestAck,
    PeerInfo,
    plain_record,
)
from relay.cluster.routing.directory import InterestDirectory, PeerInterest
from relay.cluster.routing.interest import InterestCursor, LocalInterest
from relay.cluster.routing.multihop.codec import PASSED_BYTES_MAX
from relay.config.cluster import ClusterMessages
from relay.errors import RemoteProtocolError
from relay.interfaces import IRaftReceiver, IRaftTransport

LOOK_S: Final = 1.0
ALIVE: Final = bytes((BATCH,))
"""A frame without records, said once a second."""
SETS_KNOWN_MAX: Final = 1024
FRAME_OVERHEAD: Final = 131_072
"""More than name, fields, sender and target of a message take."""


@attrs.frozen(kw_only=True)
class MessageOptions:
    """The limits of messages between nodes."""

    queue_bytes_max: int = 8 << 20  # waiting for one node
    answer_s: float = 1.0  # a node that has not answered after this counts as unsure
    told_s: float = 0.2  # the longest that an answer waits for other nodes to hear of it
    silent_s: float = 5.0
    forget_s: float = 10.0
    frame_bytes_max: int = 4 << 20
    members_max: int = 100_000  # of channels on other nodes that are watched here, known by name

    @property
    def link_frame_bytes_max(self) -> int:
        """The longest frame on a link: one that is passed on has its path in front."""
        return self.frame_bytes_max + PASSED_BYTES_MAX

    @property
    def room(self) -> int:
        """Bytes for what nodes know of each other and answers, too, which may wait behind messages."""
        return 2 * self.queue_bytes_max + self.frame_bytes_max


def options_for(own: ClusterMessages, told_s: float, frame_bytes_max: int) -> MessageOptions:
    """Those of a configuration. ``frame_bytes_max``: the largest frame of a client."""
    return MessageOptions(
        queue_bytes_max=own.queue_bytes_max,
        answer_s=own.answer_timeout_s,
        told_s=told_s,
        members_max=own.members_max,
        frame_bytes_max=max(MessageOptions().frame_bytes_max, frame_bytes_max + FRAME_OVERHEAD),
    )


class PeerNode:
    """One other node."""

    __slots__ = (
        "about", "away", "busy", "counts", "dropped", "frame_bytes_max", "fresh", "heard", "heard_at", "known",
        "latest", "link", "lost_at", "node", "owes", "records", "sent", "size", "telling", "up",
    )  # fmt: skip

    def __init__(self, node: int, bit: int) -> None:
        self.node = node
        self.known = PeerInterest(bit)
        self.up = False  # frames to it are taken
        self.link = 0  # how many links there were, this one too
        self.about: PeerInfo | None = None  # what it said of itself
        self.telling: InterestCursor | None = None  # what it is told; None: it has not asked on this link
        self.heard = 0  # up to which version it knows this node
        self.heard_at = 0.0
        self.lost_at: float | None = None
        self.records: list[bytes] = []  # of this turn
        self.size = 0
        self.counts: list[tuple[int, int, int]] = []
        self.owes = False  # a word that what it has was heard
        self.away = True  # it was not usable, and nobody has heard yet that it is back
        self.fresh = False  # it has said what it has since the link to it stands
        self.busy = False  # something waits for the network
        self.latest: dict[str, bytes] = {}  # of what had no room, the newest of each key
        self.sent = 0
        self.dropped = 0  # messages for which there was no room
        self.frame_bytes_max = BATCH_BYTES_MAX

    @property
    def forgotten(self) -> bool:
        """Whether it was given up, and nothing of what it had is left."""
        return not (self.up or self.lost_at is None or self.known.boot or self.known.bits or self.known.stale)

    @property
    def known_so_far(self) -> InterestAck:
        """What it is told that this node knows of it."""
        return InterestAck(self.known.boot, self.known.version, 0 if self.about is None else self.about.link)


Take = Callable[[PeerNode, bytes], object]


class PeerObserver(Protocol):
    """Who hears what becomes of the neighbours."""

    def told(self) -> None:
        """Somebody has heard more of what this node has."""

    def gone(self, neighbour: PeerNode) -> None:
        """One is not used any more."""

    def back(self, neighbour: PeerNode) -> None:
        """One is used again, and has said what it has."""

    def forgotten(self, neighbour: PeerNode) -> None:
        """One has died, or stayed away for too long."""


@implementer(IRaftReceiver)
class PeerNodes:
    """See the module. ``about(link)`` makes this node's introduction."""

    def __init__(
        self,
        transport: IRaftTransport,
        interest: LocalInterest,
        directory: InterestDirectory,
        clock: IReactorTime,
        at_turn_end: Callable[[Callable[[], None]], object],
        options: MessageOptions,
        about: Callable[[int], PeerInfo],
        upper: PeerObserver,
    ) -> None:
        self.all: list[PeerNode] = []
        self.usable = 0
        """Those that messages can go to, as bits."""
        self._take: Take = lambda neighbour, frame: None
        self._upper = upper
        self.options = options
        self.post = RecordBatcher(self.all, transport, interest, clock, at_turn_end, options.queue_bytes_max)
        self._transport = transport
        self._interest = interest
        self._directory = directory
        self._clock = clock
        self._about = about
        self.by_node: dict[int, PeerNode] = {}
        """The same by their numbers."""
        self._sets: dict[int, tuple[PeerNode, ...]] = {}
        self._reports = about(0).reports
        self._sweeps = False
        self._looks = LoopingCall(self.look)
        self._looks.clock = clock

    def start(self, take: Take) -> None:
        """Look after them; ``take(neighbour, frame)`` gets each batch that comes."""
        self._take = take
        self._looks.start(LOOK_S, now=False)

    def stop(self) -> None:
        """The opposite."""
        if self._looks.running:
            self._looks.stop()

    def of(self, nodes: int) -> tuple[PeerNode, ...]:
        """Those that the bits stand for."""
        found = self._sets.get(nodes)
        if found is None:
            if len(self._sets) >= SETS_KNOWN_MAX:
                self._sets.clear()
            found = self._sets[nodes] = tuple(each for each in self.all if each.known.bit & nodes)
        return found

    def owner(self, session: str) -> int:
        """The node whose session that is, by how its id begins; 0: none of them."""
        prefix = session.rpartition("-")[0]
        for each in self.all:
            if prefix and each.about is not None and each.about.prefix == prefix:
                return each.known.bit & self.usable
        return 0

    def least_heard(self) -> int:
        """The version up to which all know what this node has."""
        return min((each.heard for each in self.of(self.usable)), default=self._interest.version)

    # --- IRaftReceiver --------------------------------------------------------------------------------------------

    def linked(self, node: int) -> None:
        """Frames to ``node`` are taken: this one introduces itself."""
        neighbour = self._get(node)
        neighbour.up = True
        neighbour.link += 1
        neighbour.fresh = False
        neighbour.records.clear()
        neighbour.size = 0
        self.post.send(neighbour, plain_record(ABOUT, self._about(neighbour.link)))
        if neighbour.about is not None:
            self.introduced(neighbour, neighbour.about)

    def unlinked(self, node: int) -> None:
        """The link to ``node`` is gone."""
        neighbour = self._get(node)
        neighbour.up = False
        neighbour.telling = None
        neighbour.heard = 0
        self._lose(neighbour)

    def unreachable(self, node: int) -> None:
        """Nobody listens there. That is no more than a loss: its clients may be on another node in a moment."""

    def received(self, node: int, frame: bytes) -> None:
        """A frame of ``node``. Raises ``RemoteProtocolError``."""
        if frame[0] != BATCH:
            raise RemoteProtocolError(f"a frame of kind {frame[0]} on a link for messages")
        neighbour = self._get(node)
        neighbour.heard_at = self._clock.seconds()
        if neighbour.lost_at is not None and neighbour.telling is not None:
            self._find_again(neighbour)
        self._take(neighbour, frame)

    # --- what each side knows -------------------------------------------------------------------------------------

    def introduced(self, neighbour: PeerNode, about: PeerInfo) -> None:
        """It has begun another link: it is told from where to go on."""
        if neighbour.about is None or (about.boot, about.link) != (neighbour.about.boot, neighbour.about.link):
            # It has lost this node, also where nothing was amiss the other way: it has dropped what it was asked, and
            # what it said when there was no link. It is used again with its ``heard``, which follows at once.
            if self.usable & neighbour.known.bit:
                self._lose(neighbour)
            neighbour.fresh = False
        neighbour.about = about
        neighbour.frame_bytes_max = max(about.frame_bytes_max, BATCH_BYTES_MAX)
        known = neighbour.known
        if known.boot != about.boot:
            if known.boot:
                self._upper.forgotten(neighbour)
            known.boot, known.version, known.filling = about.boot, 0, False
        if neighbour.up:
            self.post.send(neighbour, plain_record(HEARD, neighbour.known_so_far, BEGIN))

    def listens(self, neighbour: PeerNode, heard: InterestAck, begin: bool) -> None:
        """It says what it knows of this node."""
        if not neighbour.up or heard.link != neighbour.link:
            return  # about a link before this one
        if begin:
            neighbour.telling = InterestCursor(self._interest, heard.boot, heard.version)
            neighbour.heard = neighbour.telling.told
            neighbour.lost_at = None
            self.usable |= neighbour.known.bit
            self.post.flush_later()
            if not neighbour.known.boot and neighbour.about is not None:
                self.introduced(neighbour, neighbour.about)  # it was given up meanwhile: ask for all
            self._welcome(neighbour)
        elif heard.boot == self._interest.boot:
            neighbour.heard = heard.version
        self._upper.told()

    def has(self, neighbour: PeerNode, version: int, changes: list[Any], reset: bool) -> None:  # Any: of Directory
        """It says what it has."""
        known = neighbour.known
        if not known.boot:
            return  # it was given up again meanwhile: nobody would take this away if it never came back
        if not (reset or known.version or known.filling):
            return  # changes of what was given up; all of it is on its way
        self._directory.take(known, version, changes, reset)
        if version:
            neighbour.owes = True
            self.post.flush_later()
            if known.stale:
                self.sweep_later()
            neighbour.fresh = True
            self._welcome(neighbour)

    def _welcome(self, neighbour: PeerNode) -> None:
        """It is back once messages can go there, and what it has is known."""
        if neighbour.away and neighbour.fresh and self.usable & neighbour.known.bit:
            neighbour.away = False
            self._upper.back(neighbour)

    # --- those that are lost --------------------------------------------------------------------------------------

    def look(self) -> None:
        """Say that this node lives, and look who has not."""
        now = self._clock.seconds()
        options = self.options
        reports = self._about(0).reports
        if reports != self._reports:
            self._reports = reports
            for each in self.all:
                if each.up:
                    self.post.send(each, plain_record(ABOUT, self._about(each.link)))
        for each in self.all:
            if each.up:
                self._transport.send(each.node, LANE, ALIVE)
                each.busy = self._transport.waiting_bytes(each.node, LANE) > 0
            if each.known.bit & self.usable and now - each.heard_at > options.silent_s:
                self._lose(each)
            if each.lost_at is not None and now - each.lost_at > options.forget_s and each.known.boot:
                self._directory.give_up(each.known)
                self.sweep_later()
                self._upper.forgotten(each)

    def _find_again(self, neighbour: PeerNode) -> None:
        """It was silent only; the links stood."""
        neighbour.lost_at = None
        self.usable |= neighbour.known.bit
        neighbour.fresh = False
        if neighbour.about is not None:
            self.introduced(neighbour, neighbour.about)

    def _lose(self, neighbour: PeerNode) -> None:
        if neighbour.lost_at is None:
            neighbour.lost_at = self._clock.seconds()
        if self.usable & neighbour.known.bit:
            self.usable &= ~neighbour.known.bit
            neighbour.away = True
            self._upper.gone(neighbour)
            self._upper.told()

    def sweep_later(self) -> None:
        """Take away what nodes have no more, in steps."""
        if not self._sweeps:
            self._sweeps = True
            self._clock.callLater(0, self._sweep)

    def _sweep(self) -> None:
        self._sweeps = False
        # Not those that are about to tell all.
        stale = [each.known for each in self.all if each.known.stale and (each.known.version or not each.known.boot)]
        more = [self._directory.sweep(known) for known in stale]
        if any(more):
            self.sweep_later()

    def _get(self, node: int) -> PeerNode:
        neighbour = self.by_node.get(node)
        if neighbour is None:
            at = next((at for at, each in enumerate(self.all) if each.forgotten), len(self.all))
            if at < len(self.all):
                del self.by_node[self.all[at].node]
            neighbour = self.by_node[node] = PeerNode(node, 1 << at)
            # In the place of one that was given up: where nodes come and go, there are as many as live at once.
            self.all[at : at + 1] = [neighbour]
            self._sets.clear()
        return neighbour
