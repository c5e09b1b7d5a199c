"""The admitted links of a node: who may have one, what each costs, and which one a neighbour's messages take."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from relay.dialects.majula import frames
from relay.dialects.majula.frames import Frame
from relay.errors import RemoteProtocolError

if TYPE_CHECKING:
    from relay.config.majula import Majula
    from relay.dialects.majula.link import MajulaLinkProtocol

COST_UNMEASURED: Final = 1_000_000_000
"""In ns, until the first answer: a link that never answers is the last choice."""
PROBES_MAX: Final = 8
"""Cost requests of a link that wait for their answers."""


class DuplicateFilter:
    """Remembers keys for at least ``keep_s`` and at most twice as long; with more than ``count_max`` of them the older
    half is forgotten earlier."""

    def __init__(self, keep_s: float, count_max: int) -> None:
        self._keep_s = keep_s
        self._half = max(1, count_max // 2)
        self._since_s = 0.0
        self._new: set[int] = set()
        self._old: set[int] = set()

    def again(self, key: object, now_s: float) -> bool:
        """Whether ``key`` was seen before."""
        age_s = now_s - self._since_s
        if age_s >= self._keep_s or len(self._new) >= self._half:
            self._old = self._new if age_s < 2 * self._keep_s else set()
            self._new, self._since_s = set(), now_s
        mark = hash(key)
        if mark in self._new or mark in self._old:
            return True
        self._new.add(mark)
        return False


class _Meter:
    """``probes``: when each cost request was sent, by its text."""

    def __init__(self) -> None:
        self.probes: dict[str, float] = {}
        self.cost = 0


class Neighbours:
    """A neighbour may have several links, as when both sides dial. Its messages take the newest: an older one may be
    dead without having been noticed."""

    def __init__(self, options: Majula) -> None:
        self._options = options
        self._meters: dict[MajulaLinkProtocol, _Meter] = {}
        self._registers = DuplicateFilter(2 * options.clock_skew_s_max, options.seen_max)
        self.newest: dict[str, MajulaLinkProtocol] = {}

    def __iter__(self) -> Iterator[MajulaLinkProtocol]:
        return iter(list(self._meters))

    def check(self, link: MajulaLinkProtocol, register: Frame, unix_s: float, now_s: float) -> None:
        """Raises ``RemoteProtocolError`` unless ``register`` lets ``link`` in."""
        options = self._options
        skew_s = abs(frames.registered(register, str(options.token)) - unix_s)
        if register.source == options.node:
            raise RemoteProtocolError(f"the peer has this node's own id {options.node!r} (majula.node)")
        if link.certificate and link.certificate != register.source:
            raise RemoteProtocolError(f"the certificate is for {link.certificate!r}, not for {register.source!r}")
        if skew_s > options.clock_skew_s_max:
            raise RemoteProtocolError(
                f"the time in the register is off by {skew_s:.0f} s; at most {options.clock_skew_s_max:g} s are "
                "allowed (majula.clock_skew_s_max)"
            )
        if len(self._meters) >= options.links_max:
            raise RemoteProtocolError(f"the limit of {options.links_max} links is reached (majula.links_max)")
        if self._registers.again(register.data, now_s):
            raise RemoteProtocolError("this register was used before; each needs a new nonce")

    def add(self, link: MajulaLinkProtocol) -> None:
        """It is admitted."""
        self._meters[link] = _Meter()
        self.newest[link.peer] = link

    def remove(self, link: MajulaLinkProtocol) -> None:
        """It has ended."""
        del self._meters[link]
        self.newest = {each.peer: each for each in self._meters}

    def write(self, link: MajulaLinkProtocol, frame: Frame) -> None:
        """Send ``frame`` one hop."""
        frame.last_sender, frame.route = self._options.node, link.peer if frame.to else ""
        link.write(frame)

    def flood(self, frame: Frame, came_by: str) -> None:
        """Send it to all neighbours that may not have it."""
        frame.ttl = 1
        for node, link in list(self.newest.items()):
            if node not in (came_by, frame.source):
                self.write(link, frame)

    def costs(self) -> dict[str, int]:
        """By neighbour, in ns."""
        return {node: self._meters[link].cost or COST_UNMEASURED for node, link in self.newest.items()}

    def probe(self, link: MajulaLinkProtocol, text: str, now_s: float) -> None:
        """A cost request with ``text`` goes out."""
        probes = self._meters[link].probes
        probes[text] = now_s
        if len(probes) > PROBES_MAX:
            del probes[next(iter(probes))]

    def measure(self, link: MajulaLinkProtocol, text: str, now_s: float) -> None:
        """An answer came; the mean with the cost before keeps one slow answer from changing routes."""
        meter = self._meters[link]
        sent_s = meter.probes.pop(text, None)
        if sent_s is not None:
            cost = max(1, round((now_s - sent_s) * 1e9))
            meter.cost = (meter.cost + cost) // 2 if meter.cost else cost
