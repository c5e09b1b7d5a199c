"""Load balancing: chooses the backend in a pool for each request.

A pool uses one of these policies:

    round_robin        Each backend in turn.
    weighted           Smooth weighted round robin: weights 2 and 1 give a b a, not a a b.
    least_connections  The backend with the fewest requests in flight relative to its weight.
    two_choices        The less loaded of two random backends, so that nodes do not all pick the same one.
    hash               Rendezvous hashing: adding or removing a backend affects only the keys that map to it.
    cookie             Sticky sessions: new clients are balanced by weight, and a cookie keeps each on its backend.

If a request lacks the header that ``hash_by`` names, ``hash`` uses the client's address.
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
from relay.nat.proxy.connectors import TUNNEL

log = Logger()

SHARE_MIN: Final = 0.1
"""The fraction of its configured weight that a backend has at the beginning of slow start."""


class Pool:
    """A group of backends with a balancing policy.

    ``changed()`` is called when a backend's state or effective weight changes. ``response_counts`` counts responses by
    status class (2xx, 3xx and so on).
    """

    def __init__(self, name: str, now: Callable[[], float], changed: Callable[[], None]) -> None:
        self.name = name
        self.options = config.Pool(name=name)
        self.backends: list[Backend] = []
        self.needs_key = False
        """Whether ``choose`` needs a key."""
        self.mixes_tunnels = False
        """Whether a tunnel, which may have a password, is configured beside other backends."""
        self.response_counts = [0] * 10
        self._now = now
        self._changed = changed
        self._ready: list[Backend] = []
        self._round_robin_index = 0
        self._equal_shares = True

    def configure(self, options: config.Pool, backends: list[Backend]) -> None:
        """Replace the pool's options and backends."""
        self.options = options
        self.backends = backends
        self.needs_key = options.policy in ("hash", "cookie")
        has_tunnel = any(backend.address.startswith(TUNNEL) for backend in options.backends)
        self.mixes_tunnels = has_tunnel and len(options.backends) > 1
        self.update_weights()

    def choose(self, key: bytes = b"", tried: Collection[Backend] = ()) -> Backend | None:
        """Choose a backend for a request, skipping those in ``tried``. Return None if none is available.

        ``key`` is the value to hash under the ``hash`` policy, or the request's cookie under the ``cookie`` policy.
        """
        ready = self._ready
        options = self.options
        if self._equal_shares and ready and not tried:
            # Fast path: plain round robin.
            self._round_robin_index += 1
            backend = ready[self._round_robin_index % len(ready)]
            if backend.active_requests < options.requests_max:
                return backend

        candidates = [
            backend
            for backend in self.backends
            if backend not in tried and backend.active_requests < options.requests_max
        ]
        if options.policy == "cookie":
            for backend in candidates:
                if backend.sticky_id == key and not backend.down and not backend.ejected_until:
                    return backend

        candidates = [backend for backend in candidates if not backend.down and not backend.draining]
        # Suspended backends are the last resort.
        candidates = [backend for backend in candidates if not backend.ejected_until] or candidates
        if len(candidates) < 2:
            return candidates[0] if candidates else None
        return self._choose_by_policy(candidates, key)

    def _choose_by_policy(self, candidates: list[Backend], key: bytes) -> Backend:
        policy = self.options.policy
        if policy == "hash":
            return max(candidates, key=lambda backend: _rendezvous_score(backend, key))
        if policy == "two_choices":
            return min(random.sample(candidates, 2), key=_relative_load)
        if policy == "least_connections":
            self._round_robin_index += 1
            start = self._round_robin_index % len(candidates)  # break ties in rotation
            return min(candidates[start:] + candidates[:start], key=_relative_load)
        return _choose_by_weight(candidates)

    def record_failure(self, backend: Backend, reason: str) -> None:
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
            self.update_weights()

    def record_health(self, backend: Backend, reason: str) -> None:
        """Mark ``backend`` as down because of ``reason``, or as up if ``reason`` is ''."""
        backend.down = bool(reason)
        if reason:
            backend.error = reason
            backend.close_idle()
            log.warn(
                "backend {name} of pool {pool} is down: {why}", name=backend.target.name, pool=self.name, why=reason
            )
        else:
            backend.available_since = self._now()
            backend.ejected_until = 0.0
            backend.consecutive_failures = 0
            log.info("backend {name} of pool {pool} is up again", name=backend.target.name, pool=self.name)
        self.update_weights()

    def tick(self) -> None:
        """Reactivate backends whose suspension has ended, and raise the weights of backends in slow start."""
        if any(backend.ejected_until or backend.starting for backend in self.backends):
            self.update_weights()

    def update_weights(self) -> None:
        """Recompute which backends are available, and their effective weights."""
        now = self._now()
        options = self.options
        for backend in self.backends:
            if backend.ejected_until and backend.ejected_until <= now:
                backend.available_since = now
                backend.ejected_until = 0.0
            backend.starting = now - backend.available_since < options.slow_start_s
            ramp_up = (
                max(SHARE_MIN, (now - backend.available_since) / options.slow_start_s) if backend.starting else 1.0
            )
            backend.effective_weight = ramp_up * (1 if options.policy == "round_robin" else backend.target.weight)

        self._ready = [
            backend for backend in self.backends if not (backend.down or backend.draining or backend.ejected_until)
        ]
        self._equal_shares = (
            options.policy in ("round_robin", "weighted")
            and len({backend.effective_weight for backend in self._ready}) == 1
        )
        self._changed()


def _relative_load(backend: Backend) -> float:
    return (backend.active_requests + 1) / backend.effective_weight


def _rendezvous_score(backend: Backend, key: bytes) -> float:
    """Weighted rendezvous hashing (Schindelhauer and Schomaker, 2005)."""
    hash_value = int.from_bytes(blake2b(key, digest_size=6, key=backend.sticky_id).digest(), "big")
    return -backend.effective_weight / math.log((hash_value + 0.5) / 2**48)


def _choose_by_weight(backends: Sequence[Backend]) -> Backend:
    """Choose a backend by smooth weighted round robin."""
    total = 0.0
    best = backends[0]
    for backend in backends:
        backend.credit += backend.effective_weight
        total += backend.effective_weight
    for backend in backends:
        if backend.credit > best.credit:
            best = backend
    best.credit -= total
    return best
