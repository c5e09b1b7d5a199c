"""A pool while the node runs: which of its backends takes the next request.

=================  =====================================================================================================
round_robin        one after the other
weighted           the same by weights, evenly mixed: 2 and 1 give a b a, not a a b
least_connections  the one with the fewest requests under way for its weight
two_choices        the better of two by that measure, taken by chance: nodes that see the same do not all rush to one
hash               by rendezvous hashing: a backend that comes or goes moves only its own keys
cookie             as ``weighted`` for a new client, who is told in a cookie where to come back to
=================  =====================================================================================================
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Sequence
from hashlib import blake2b
from typing import Final

from twisted.logger import Logger

from relay.config import proxy as config
from relay.nat.proxy.backend import Backend

log = Logger(namespace="relay.proxy")

SHARE_MIN: Final = 0.1
"""Of its weight, with which a slow start begins."""


class Pool:
    """``changed()`` is called when a backend's state or share has. ``answers``: how many of each class of status."""

    def __init__(self, name: str, now: Callable[[], float], changed: Callable[[], None]) -> None:
        self.name = name
        self.options = config.Pool(name=name)
        self.backends: list[Backend] = []
        self.keyed = False
        """Whether ``choose`` needs a key."""
        self.answers = [0] * 6
        self._now = now
        self._changed = changed
        self._ready: list[Backend] = []
        self._turn = 0
        self._even = True

    def use(self, options: config.Pool, backends: list[Backend]) -> None:
        """Be this from now on."""
        self.options = options
        self.backends = backends
        self.keyed = options.policy in ("hash", "cookie")
        self.review()

    def choose(self, key: bytes = b"", tried: Collection[Backend] = ()) -> Backend | None:
        """The backend for a request with ``key``, but none of ``tried``; None: none can take it."""
        ready, options = self._ready, self.options
        if self._even and ready and not tried:
            # Fast path: one after the other.
            self._turn += 1
            backend = ready[self._turn % len(ready)]
            if backend.active < options.requests_max:
                return backend
        free = [each for each in self.backends if each not in tried and each.active < options.requests_max]
        if options.policy == "cookie":
            for each in free:
                if each.mark == key and not each.down and not each.rests_until:
                    return each
        free = [each for each in free if not each.down and not each.draining]
        free = [each for each in free if not each.rests_until] or free
        if len(free) < 2:
            return free[0] if free else None
        if options.policy == "hash":
            return max(free, key=lambda each: _score(each, key))
        if options.policy == "two_choices":
            return min(random.sample(free, 2), key=_load)
        if options.policy == "least_connections":
            self._turn += 1
            at = self._turn % len(free)  # equals take turns
            return min(free[at:] + free[:at], key=_load)
        return _by_credit(free)

    def failed(self, backend: Backend, why: str) -> None:
        """A request to ``backend`` has got no answer."""
        backend.failures += 1
        backend.in_a_row += 1
        backend.error = why
        options = self.options
        if options.fails_max and backend.in_a_row >= options.fails_max and not backend.rests_until:
            backend.rests_until = self._now() + options.rest_s
            log.warn(
                "backend {backend} of pool {pool} rests for {seconds:g} s: {why}",
                backend=backend.way.name, pool=self.name, seconds=options.rest_s, why=why,
            )  # fmt: skip
            self.review()

    def checked(self, backend: Backend, why: str) -> None:
        """Active checks have found ``backend`` down, for the reason ``why``; '': up again."""
        backend.down = bool(why)
        if why:
            backend.error = why
            backend.close_idle()
            log.warn("backend {name} of pool {pool} is down: {why}", name=backend.way.name, pool=self.name, why=why)
        else:
            backend.since, backend.rests_until, backend.in_a_row = self._now(), 0.0, 0
            log.info("backend {name} of pool {pool} is up again", name=backend.way.name, pool=self.name)
        self.review()

    def tick(self) -> None:
        """Rests end, shares grow."""
        if any(each.rests_until or each.starting for each in self.backends):
            self.review()

    def review(self) -> None:
        """Find out anew who takes requests, and how many."""
        now, options = self._now(), self.options
        for each in self.backends:
            if each.rests_until and each.rests_until <= now:
                each.since, each.rests_until = now, 0.0
            each.starting = now - each.since < options.slow_start_s
            grown = max(SHARE_MIN, (now - each.since) / options.slow_start_s) if each.starting else 1.0
            each.share = grown * (1 if options.policy == "round_robin" else each.way.weight)
        self._ready = [each for each in self.backends if not (each.down or each.draining or each.rests_until)]
        self._even = options.policy in ("round_robin", "weighted") and len({each.share for each in self._ready}) == 1
        self._changed()


def _load(backend: Backend) -> float:
    return (backend.active + 1) / backend.share


def _score(backend: Backend, key: bytes) -> float:
    """Weighted rendezvous hashing (Schindelhauer and Schomaker, 2005)."""
    drawn = int.from_bytes(blake2b(key, digest_size=6, key=backend.mark).digest(), "big")
    return -backend.share / math.log((drawn + 0.5) / 2**48)


def _by_credit(backends: Sequence[Backend]) -> Backend:
    """Each gains its share; the richest is taken, and pays for all."""
    total = 0.0
    best = backends[0]
    for each in backends:
        each.credit += each.share
        total += each.share
    for each in backends:
        if each.credit > best.credit:
            best = each
    best.credit -= total
    return best
