"""What the NAT in front of one socket does: asked of STUN servers, whose answers are compared.

=========  ==================================================================================================
kind       the servers saw
=========  ==================================================================================================
easy       the same address and port: every peer will, too
stepping   ports a few apart, in the order of the questions: the next one can be predicted
random     other ports
unknown    one address only, for there is only one server
silent     nothing: there is no server, or no UDP
=========  ==================================================================================================

The first server is also asked with short lives (TTL). The shortest that is answered tells how far away it is, and half
of that is a life with which a datagram leaves this side's NATs and does not reach the other side's.

Time is counted in ticks, not read from a clock: a process that stalls loses none of its patience.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, Literal

import msgspec

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.address_policy import scope_of
from relay.nat.ice.stun import Place, StunMessage

Kind = Literal["easy", "stepping", "random", "unknown", "silent"]

TICK_S: Final = 0.025
SERVERS_MAX: Final = 4
STEP_MAX: Final = 16
"""Ports further apart than this are taken for random."""
LIVES: Final = (4, 6, 8, 12)
LIFE_FAR: Final = 7
"""For a server beyond all of ``LIVES``."""
AGAIN_TICKS: Final = (4, 12, 28, 48)
SOME_TICKS: Final = 20
"""After the first answer the others are waited for so long."""
NONE_TICKS: Final = 80


class NatProfile(msgspec.Struct, frozen=True, omit_defaults=True):
    """``outside``: what the last server saw. ``step``: from one port to the next, when ``stepping``."""

    kind: Kind = "silent"
    outside: tuple[str, int] | None = None
    step: int = 0


def profile_of(seen: Sequence[Place], local: Sequence[Place] = ()) -> NatProfile:
    """What follows from the addresses that servers saw, in the order in which they were first asked."""
    if not seen:
        return NatProfile()
    last = seen[-1]
    if len(set(seen)) == 1:
        return NatProfile("easy" if len(seen) > 1 or last in local else "unknown", last)
    steps = [after[1] - before[1] for before, after in pairwise(seen)]
    one_way = all(0 < each <= STEP_MAX for each in steps) or all(0 < -each <= STEP_MAX for each in steps)
    if one_way and len({host for host, _ in seen}) == 1:
        return NatProfile("stepping", last, min(steps, key=abs))
    return NatProfile("random", last)


class NatDetector:
    """``send(datagram, place, life)``, where a life of 0 is the usual one. ``life``: see the module."""

    def __init__(
        self, servers: Sequence[Place], send: Callable[[bytes, Place, int], object], random: Callable[[int], bytes]
    ) -> None:
        self.life = LIFE_FAR
        self.other: Place | None = None
        """The first server's second address and port, if it has them (RFC 5780)."""
        self._seen: dict[Place, Place | None] = dict.fromkeys(list(dict.fromkeys(servers))[:SERVERS_MAX])
        self._send = send
        self._random = random
        self._asked: dict[bytes, tuple[Place, int]] = {}
        self._ticks = 0
        self._end = NONE_TICKS

    @property
    def done(self) -> bool:
        """Whether all have answered that will."""
        return self._ticks >= self._end or None not in self._seen.values()

    @property
    def seen(self) -> list[Place]:
        """What those that have answered saw."""
        return [each for each in self._seen.values() if each is not None]

    def start(self) -> None:
        """Ask."""
        for server in list(self._seen)[:1]:
            for life in LIVES:
                self._ask(server, life)
        for server in list(self._seen):
            self._ask(server, 0)

    def tick(self) -> None:
        """``TICK_S`` have passed."""
        self._ticks += 1
        if self._ticks in AGAIN_TICKS:
            for server in [server for server, seen in self._seen.items() if seen is None]:
                self._ask(server, 0)

    def receive(self, datagram: bytes, source: Place) -> None:
        """A datagram; what answers no question is passed over."""
        try:
            answer = stun.decode(datagram)
        except RemoteProtocolError:
            return
        server, life = self._asked.get(answer.transaction, (None, 0))
        outside = answer.attributes.get(stun.XOR_MAPPED_ADDRESS)
        if server is None or server != source or answer.kind != stun.SUCCESS or outside is None:
            return
        if life:
            self.life = min(self.life, life // 2)
        self._seen[server] = outside
        self._end = min(self._end, self._ticks + SOME_TICKS)
        other = answer.attributes.get(stun.OTHER_ADDRESS)
        if other is not None and self.other is None and scope_of(other[0]) == scope_of(server[0]):
            self.other = other
            for further in (other, (other[0], server[1])):
                if further not in self._seen and len(self._seen) < SERVERS_MAX:
                    self._seen[further] = None
                    self._ask(further, 0)

    def _ask(self, server: Place, life: int) -> None:
        transaction = self._random(stun.TRANSACTION_BYTES)
        self._asked[transaction] = server, life
        self._send(stun.encode(StunMessage(stun.BINDING, stun.REQUEST, transaction)), server, life)
