"""Load balancing: chooses the backend in a pool for each request.

A pool uses one of these policies:

    round_robin        Each backend in turn.
    weighted           Smooth weighted round robin: weights 2 and 1 give a b a, not a a b.
    least_connections  The backend with the fewest requests in flight relative to its weight.
    two_choices        The less loaded of two random backends, so that nodes do not all pick the same one.
    hash               Rendezvous hashing: adding or removing a backend affects only the keys that map to it.
    cookie             Sticky sessions: new clients are balanced by weight, and a cookie keeps each on its backend.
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
"""The fraction of its configured weight that a backend has at the beginning of slow start."""


class Pool:
    """A group of backends with a balancing policy.

    ``changed()`` is called when a backend's state or effective weight changes. ``answers`` counts responses by status
    class (2xx, 3xx and so on).
    """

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
        self._round_robin_index = 0
        self._equal_shares = True

    def use(self, options: config.Pool, backends: list[Backend]) -> None:
        """Replace the pool's options and backends."""
        self.options = options
        self.backends = backends
        self.keyed = options.policy in ("hash", "cookie")
        self.review()

    def choose(self, key: bytes = b"", tried: Collection[Backend] = ()) -> Backend | None:
        """Choose a backend for a request, skipping those in ``tried``. Return None if none is available.

        ``key`` is the value to hash under the ``hash`` policy, or the request's cookie under the ``cookie`` policy.
        """
        ready, options = self._ready, self.options
        if self._equal_shares and ready and not tried:
            # Fast path: plain round robin.
            self._round_robin_index += 1
            backend = ready[self._round_robin_index % len(ready)]
            if backend.active < options.requests_max:
                return backend
        free = [each for each in self.backends if each not in tried and each.active < options.requests_max]
        if options.policy == "cookie":
            for each in free:
                if each.sticky_id == key and not each.down and not each.ejected_until:
                    return each
        free = [each for each in free if not each.down and not each.draining]
        free = [each for each in free if not each.ejected_until] or free
        if len(free) < 2:
            return free[0] if free else None
        if options.policy == "hash":
            return max(free, key=lambda each: _score(each, key))
        if options.policy == "two_choices":
            return min(random.sample(free, 2), key=_load)
        if options.policy == "least_connections":
            self._round_robin_index += 1
            at = self._round_robin_index % len(free)  # break ties in rotation
            return min(free[at:] + free[:at], key=_load)
        return _by_credit(free)

    def failed(self, backend: Backend, reason: str) -> None:
        """Record a failed request, and suspend the backend after ``fails_max`` consecutive failures."""
        backend.failures += 1
        backend.consecutive_failures += 1
        backend.error = reason
        options = self.options
        if options.fails_max and backend.consecutive_failures >= options.fails_max and not backend.ejected_until:
            backend.ejected_until = self._now() + options.rest_s
            log.warn(
                "backend {backend} of pool {pool} is suspended for {seconds:g} s: {why}",
                backend=backend.target.name,
                pool=self.name,
                seconds=options.rest_s,
                why=reason,
            )
            self.review()

    def checked(self, backend: Backend, reason: str) -> None:
        """Mark ``backend`` as down because of ``reason``, or as up if ``reason`` is ''."""
        backend.down = bool(reason)
        if reason:
            backend.error = reason
            backend.close_idle()
            log.warn(
                "backend {name} of pool {pool} is down: {why}", name=backend.target.name, pool=self.name, why=reason
            )
        else:
            backend.since, backend.ejected_until, backend.consecutive_failures = self._now(), 0.0, 0
            log.info("backend {name} of pool {pool} is up again", name=backend.target.name, pool=self.name)
        self.review()

    def tick(self) -> None:
        """Reactivate backends whose suspension has ended, and raise the weights of backends in slow start."""
        if any(each.ejected_until or each.starting for each in self.backends):
            self.review()

    def review(self) -> None:
        """Recompute which backends are available, and their effective weights."""
        now, options = self._now(), self.options
        for each in self.backends:
            if each.ejected_until and each.ejected_until <= now:
                each.since, each.ejected_until = now, 0.0
            each.starting = now - each.since < options.slow_start_s
            grown = max(SHARE_MIN, (now - each.since) / options.slow_start_s) if each.starting else 1.0
            each.share = grown * (1 if options.policy == "round_robin" else each.target.weight)
        self._ready = [each for each in self.backends if not (each.down or each.draining or each.ejected_until)]
        self._equal_shares = (
            options.policy in ("round_robin", "weighted") and len({each.share for each in self._ready}) == 1
        )
        self._changed()


def _load(backend: Backend) -> float:
    return (backend.active + 1) / backend.share


def _score(backend: Backend, key: bytes) -> float:
    """Weighted rendezvous hashing (Schindelhauer and Schomaker, 2005)."""
    drawn = int.from_bytes(blake2b(key, digest_size=6, key=backend.sticky_id).digest(), "big")
    return -backend.share / math.log((drawn + 0.5) / 2**48)


def _by_credit(backends: Sequence[Backend]) -> Backend:
    """Choose a backend by smooth weighted round robin."""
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
