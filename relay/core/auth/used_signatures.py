"""Remembers the signatures that the HTTP bridges have accepted, so that a captured request cannot be sent again.

Every process has all of them in memory. The one that receives a request records its signature first, and then has its
peers record it. Of two processes that receive the same request at once, at least one therefore learns of the other. A
peer that does not answer is passed over, so that the bridges keep working without it.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

from relay.core.internode.interfaces import PeerRequests

RECORD: Final = "wamp.bridge.signature"
SIGNATURES_MAX: Final = 100_000
"""The number of signatures that are remembered for one key."""
PEER_WAIT_S: Final = 1.0


class Signature(NamedTuple):
    """A genuine signature. ``age_s_max`` is how long after ``signed_at`` its bridge accepts it, or 0 for ever."""

    key: str
    digest: bytes
    signed_at: float
    age_s_max: float


class _SignaturesOfKey:
    """The newest signatures of one key. Any that is no newer than a forgotten one counts as used."""

    def __init__(self) -> None:
        self._digests: set[bytes] = set()
        self._by_time: list[tuple[float, bytes]] = []
        self._forgotten_until = -math.inf

    def add(self, signature: Signature, now: float) -> bool:
        """Record a signature, and return whether it was unused."""
        if signature.digest in self._digests or signature.signed_at <= self._forgotten_until:
            return False
        self._digests.add(signature.digest)
        heapq.heappush(self._by_time, (signature.signed_at, signature.digest))

        expired_before = now - (signature.age_s_max or math.inf)
        while self._by_time and (len(self._by_time) > SIGNATURES_MAX or self._by_time[0][0] < expired_before):
            self._forgotten_until, digest = heapq.heappop(self._by_time)
            self._digests.remove(digest)
        return True


class UsedSignatures:
    """The signatures that all bridges have accepted. ``requests`` is None if this process has no peers."""

    def __init__(self, requests: PeerRequests | None, unix_time: Callable[[], float]) -> None:
        self._requests = requests
        self._unix_time = unix_time
        self._by_key: defaultdict[str, _SignaturesOfKey] = defaultdict(_SignaturesOfKey)
        if requests is not None:
            requests.register(RECORD, Signature, self._record)

    async def use(self, signature: Signature) -> bool:
        """Record a signature in every process, and return whether it was unused."""
        if not self._record(signature):
            return False
        if self._requests is None:
            return True
        results = await self._requests.call_each(self._requests.peers(), RECORD, signature, bool, PEER_WAIT_S)
        return False not in results

    def _record(self, signature: Signature) -> bool:
        return self._by_key[signature.key].add(signature, self._unix_time())
