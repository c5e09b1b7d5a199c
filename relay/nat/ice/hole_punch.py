"""One side of one attempt to open a path through two NATs. What the sides say to each other passes through the node.

::

    short-lived probes ─ say "opened" ─ hear "opened" ─ probes, in rounds ─ say "done" ─ hear "done" ─ say "missed"
                                                        │ birthday: one side opens many sockets and says "many";
                                                        │ the other probes random ports then
                                                        └─ a probe is answered: ``found``

Short-lived probes open this side's NAT and die before the other's. A NAT without a firewall gives its port away when a
stranger's datagram comes first; so nothing that arrives is sent before both are open. Each step waits for the other
side's word, never for a time: a late signal or a stalled process delays an attempt and does not spoil it.

A probe is a STUN binding request signed with a key of this attempt (RFC 8445 section 7.2.2). Who gets one answers it
and probes back to where it really came from. Ports that the peer has not named are only probed at the address under
which the node knows it, at most ``PROBES_MAX`` of them and fewer than 400 a second.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, Literal, Protocol

import attrs

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.address_policy import scope_of
from relay.nat.ice.nat_detection import STEP_MAX, NatProfile
from relay.nat.ice.strategies import Method
from relay.nat.ice.stun import Place, StunMessage

Word = Literal["opened", "many", "done", "missed"]

ROUND_TICKS: Final = (0, 1, 2, 4, 8, 16, 32)
BIRTHDAY_TICK: Final = 8
"""A side that lets everything in has been reached by then, and is spared the birthday."""
QUIET_TICKS: Final = 20
"""After both are done, for answers that are on their way."""
BACK_TICKS: Final = 4
"""Between two probes to a place from which one came."""
LOCAL_MAX: Final = 4
HEARD_MAX: Final = 8
PREDICTED: Final = 20
SOCKETS: Final = 384
PROBES_MAX: Final = 1024
"""With ``SOCKETS`` of 64 512 ports open, all of these miss once in 470 attempts."""
PROBES_PER_TICK: Final = 9
PORT_MIN: Final = 1024
PORT_MAX: Final = 65_535
PRIORITY: Final = 110 << 24 | 65_535 << 8 | 255
"""Of a peer-reflexive candidate (RFC 8445 section 5.1.2)."""


class PunchIO(Protocol):
    """What a puncher acts on. Sockets have numbers; 0 is the one that was surveyed."""

    def send(self, socket: int, datagram: bytes, place: Place, life: int) -> None:
        """Send; ``life`` is the TTL, 0 the usual one."""

    def more(self, count: int) -> range:
        """Open so many sockets, or as many as can be had."""

    def say(self, word: Word) -> None:
        """Tell the other side."""


@attrs.frozen
class PeerCandidates:
    """What one side has told the other. ``name`` and ``key``: ICE's user name fragment and password."""

    name: str
    key: bytes
    profile: NatProfile
    local: tuple[Place, ...] = ()


@attrs.frozen
class PunchPlan:
    """``seen``: the other side's address as the node knows it; '' forbids guessing ports. ``life``: see ``Survey``."""

    calling: bool
    method: Method
    seen: str
    life: int


@attrs.frozen
class PunchResult:
    """A probe from ``socket`` to ``place`` was answered. ``how``: dial, predict or birthday."""

    socket: int
    place: Place
    how: str


def named_places(own: PeerCandidates, other: PeerCandidates) -> list[Place]:
    """Those of the other side's addresses that may be probed: private ones only when it may be in the same network,
    loopback only when this side reaches the node so, link-local ones never."""
    here, there = own.profile.outside, other.profile.outside
    allowed = {"public", "private"}
    if any(scope_of(host) == "machine" for host, _ in own.local):
        allowed.add("machine")
    near = here is None or there is None or here[0] == there[0]
    local = [each for each in other.local[:LOCAL_MAX] if near or scope_of(each[0]) == "public"]
    places = dict.fromkeys(local if there is None else [*local, there])
    return [each for each in places if scope_of(each[0]) in allowed and PORT_MIN <= each[1] <= PORT_MAX]


class HolePuncher:
    """See the module. ``found``: the first probe that was answered."""

    def __init__(
        self,
        own: PeerCandidates,
        other: PeerCandidates,
        plan: PunchPlan,
        outlet: PunchIO,
        random: Callable[[int], bytes],
    ) -> None:
        self.found: PunchResult | None = None
        self._own = own
        self._other = other
        self._plan = plan
        self._outlet = outlet
        self._random = random
        named, outside = named_places(own, other), other.profile.outside
        self._guessed = outside if outside is not None and outside in named and outside[0] == plan.seen else None
        # Predicted ports first: with each new peer a stepping NAT on this side takes its next port.
        self._targets = list(dict.fromkeys((*self._predicted(), *named)))
        self._asked: dict[bytes, int] = {}
        self._heard: dict[tuple[int, Place], None] = {}
        self._said: set[Word] = set()
        self._told: set[Word] = set()
        self._tried: set[int] = set()
        self._ticks = 0
        self._quiet = 0

    @property
    def missed(self) -> bool:
        """Whether both sides have sent all, and neither has got anything."""
        return "missed" in self._said and "missed" in self._told

    def start(self) -> None:
        """Open this side's NAT."""
        for place in self._targets:
            self._probe(0, place, self._plan.life)
        self._say("opened")

    def told(self, word: Word) -> None:
        """The other side says so."""
        new = word not in self._told
        self._told.add(word)
        if new and word == "opened":
            self.tick()

    def tick(self) -> None:
        """``survey.TICK_S`` have passed."""
        if "opened" not in self._told or self.found is not None:
            return
        ticks = self._ticks
        self._ticks += 1
        if self._heard:
            if not ticks % BACK_TICKS:
                for socket, place in self._heard:
                    self._probe(socket, place)
            return
        if ticks in ROUND_TICKS:
            for place in self._targets:
                self._probe(0, place)
        if ticks >= BIRTHDAY_TICK and self._birthday() and ticks >= ROUND_TICKS[-1]:
            self._say("done")
        if "done" in self._said and "done" in self._told:
            self._quiet += 1
            if self._quiet >= QUIET_TICKS:
                self._say("missed")

    def receive(self, socket: int, datagram: bytes, source: Place) -> None:
        """A datagram; what is not signed by the other side is passed over."""
        try:
            message = stun.decode(datagram)
        except RemoteProtocolError:
            return
        if message.kind == stun.REQUEST and stun.is_signed(datagram, message, self._own.key):
            answer = StunMessage(stun.BINDING, stun.SUCCESS, message.transaction, {stun.XOR_MAPPED_ADDRESS: source})
            self._outlet.send(socket, stun.encode(answer, self._own.key), source, 0)
            if (socket, source) not in self._heard and len(self._heard) < HEARD_MAX:
                self._heard[socket, source] = None
                self._probe(socket, source)
        elif message.kind == stun.SUCCESS and self.found is None:
            if self._asked.get(message.transaction) == socket and stun.is_signed(datagram, message, self._other.key):
                how = "predict" if self._plan.method == "predict" else "dial"
                # Socket 0 has a port open to the other side, too, which is hit as often as each of the many.
                hit = socket or source[1] in self._tried or ("many" in self._said and source == self._guessed)
                self.found = PunchResult(socket, source, "birthday" if hit else how)

    def _predicted(self) -> Iterator[Place]:
        """The next ports of a stepping NAT. Between two of them one side takes every second: its probe number i meets
        the other's number j whatever ports others took meanwhile, m there and k here (i = m + k, j = m + 2k)."""
        step = self._other.profile.step
        if self._plan.method != "predict" or self._guessed is None or not 0 < abs(step) <= STEP_MAX:
            return
        host, last = self._guessed
        stride = 2 if self._plan.calling and self._own.profile.kind == "stepping" else 1
        ports = (last + step * (1 + index * stride) for index in range(PREDICTED))
        yield from ((host, port) for port in ports if PORT_MIN <= port <= PORT_MAX)

    def _birthday(self) -> bool:
        """This side's next part of it; whether all is done."""
        if not self._plan.method.startswith("birthday"):
            return True
        if (self._plan.method == "birthday-caller") == self._plan.calling:
            if "many" not in self._said:
                if self._guessed is not None:
                    for socket in self._outlet.more(SOCKETS):
                        self._probe(socket, self._guessed, self._plan.life)
                self._say("many")
            return True
        if self._guessed is None:
            return True
        if "many" in self._told:
            enough = min(PROBES_MAX, len(self._tried) + PROBES_PER_TICK)
            while len(self._tried) < enough:
                port = int.from_bytes(self._random(2))
                if port >= PORT_MIN and port not in self._tried:
                    self._tried.add(port)
                    self._probe(0, (self._guessed[0], port))
        return len(self._tried) >= PROBES_MAX

    def _probe(self, socket: int, place: Place, life: int = 0) -> None:
        transaction = self._random(stun.TRANSACTION_BYTES)
        self._asked[transaction] = socket
        role = stun.ICE_CONTROLLING if self._plan.calling else stun.ICE_CONTROLLED
        attributes = {stun.USERNAME: f"{self._other.name}:{self._own.name}", stun.PRIORITY: PRIORITY, role: 0}
        probe = stun.encode(StunMessage(stun.BINDING, stun.REQUEST, transaction, attributes), self._other.key)
        self._outlet.send(socket, probe, place, life)

    def _say(self, word: Word) -> None:
        if word not in self._said:
            self._said.add(word)
            self._outlet.say(word)
