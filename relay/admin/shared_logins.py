"""Keeps a copy of each console login in every process, so that a login outlives the process that issued it.

A copy has the hash of the temporary key and names the original credential, like the response in ``key_redemption``. It
grants nothing by itself: whoever uses it must check that credential again, so logouts and removed keys apply.

The issuer sends each new login to its peers, and a process fetches the logins of each peer that it meets. Copies are
held only in memory.

A login's token travels encrypted between nodes.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Final, NamedTuple

from twisted.internet.defer import Deferred, gatherResults

from relay.admin.key_redemption import KeyHolder
from relay.config.api import Api
from relay.core.internode.interfaces import PeerRequests
from relay.errors import RelayError, Unavailable
from relay.util.node_ids import NodeId
from relay.util.timer_wheel import TimerCall, TimerWheel

ADD: Final = "api.logins.add"
REMOVE: Final = "api.logins.remove"
LIST: Final = "api.logins.list"
PAGE_SIZE: Final = 32
"""The number of logins in one response. Each may contain a large token."""
FRESH_S: Final = 5.0
"""How long a peer's list counts as complete. This limits the traffic that requests with invalid keys can cause."""

Login = tuple[bytes, KeyHolder]
"""The hash of a temporary key, and the credential for which it was issued."""


class _Copy(NamedTuple):
    holder: KeyHolder
    expiry_timer: TimerCall


class SharedLogins:
    """The logins of all processes, up to ``api.logins_max``.

    Args:
        config: Returns the current settings.
        wall: Returns the Unix time in seconds.
    """

    def __init__(
        self, requests: PeerRequests, config: Callable[[], Api], wheel: TimerWheel, wall: Callable[[], float]
    ) -> None:
        self._requests = requests
        self._config = config
        self._wheel = wheel
        self._wall = wall
        self._copies: dict[bytes, _Copy] = {}
        self._fetched_at: dict[NodeId, float] = {}
        self._unfetched = set(requests.peers())
        """The linked peers whose logins have not been fetched since they appeared or returned."""
        self._is_fetching = False
        self._waiters: list[Deferred[bool]] = []
        requests.observe_peers(on_ready=self._unfetched.add, on_lost=self._peer_lost)
        requests.register(ADD, Login, self._add_newest)
        requests.register(REMOVE, bytes, self._remove)
        requests.register(LIST, bytes, self._list_page)

    def share(self, key_hash: bytes, holder: KeyHolder) -> None:
        """Give every process a copy of a new login."""
        self._add_newest((key_hash, holder))
        self._requests.notify_all(ADD, (key_hash, holder))

    def withdraw(self, key_hash: bytes) -> None:
        """Delete the copies of a login that its issuer has evicted."""
        self._remove(key_hash)
        self._requests.notify_all(REMOVE, key_hash)

    def get(self, key_hash: bytes) -> KeyHolder | None:
        """Return this process's copy of a login, if it has one."""
        copy = self._copies.get(key_hash)
        return None if copy is None else copy.holder

    async def search(self, key_hash: bytes) -> KeyHolder | None:
        """Look for a login that this process may have missed. Raises ``Unavailable`` if the result is uncertain."""
        fresh_since = self._wheel.clock.seconds() - FRESH_S
        finished: Deferred[bool] = Deferred()
        self._waiters.append(finished)
        self._start_fetching([peer for peer in self._requests.peers() if not self._has_fetched(peer, fresh_since)])
        is_complete = await finished

        holder = self.get(key_hash)
        if holder is None and not is_complete:
            raise Unavailable("another node does not answer")
        return holder

    def fetch_missing(self) -> None:
        """Fetch the logins of the peers that are new, have returned or did not answer. Call this every second."""
        self._start_fetching(list(self._unfetched))

    def _peer_lost(self, peer: NodeId) -> None:
        self._unfetched.discard(peer)
        self._fetched_at.pop(peer, None)

    def _has_fetched(self, peer: NodeId, since: float) -> bool:
        return peer in self._fetched_at and self._fetched_at[peer] > since

    def _start_fetching(self, peers: list[NodeId]) -> None:
        if not self._is_fetching:
            self._is_fetching = True
            fetches = [Deferred.fromCoroutine(self._fetch(peer)) for peer in peers]
            gatherResults(fetches).addCallback(self._finish_fetching)

    def _finish_fetching(self, successes: list[bool]) -> None:
        self._is_fetching = False
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            waiter.callback(all(successes))

    async def _fetch(self, peer: NodeId) -> bool:
        """Copy a peer's logins while there is room, and return whether the peer has answered."""
        after = b""
        while len(self._copies) < self._config().logins_max:
            try:
                page = await self._requests.call(peer, LIST, after, list[Login])
            except RelayError:
                return False
            for key_hash, holder in page:
                self._add_if_room(key_hash, holder)
            if len(page) < PAGE_SIZE:
                break
            after, _ = page[-1]
        self._fetched_at[peer] = self._wheel.clock.seconds()
        self._unfetched.discard(peer)
        return True

    def _list_page(self, after: bytes) -> list[Login]:
        key_hashes = heapq.nsmallest(PAGE_SIZE, (key_hash for key_hash in self._copies if key_hash > after))
        return [(key_hash, self._copies[key_hash].holder) for key_hash in key_hashes]

    def _add_newest(self, login: Login) -> None:
        while len(self._copies) >= self._config().logins_max:
            self._remove(next(iter(self._copies)))
        self._add_if_room(*login)

    def _add_if_room(self, key_hash: bytes, holder: KeyHolder) -> None:
        config = self._config()
        if key_hash in self._copies or len(self._copies) >= config.logins_max or holder.expires_at is None:
            return
        # The issuer's clock may be ahead, so the login gets no more time than this process would have given it.
        lifetime_s = min(holder.expires_at - self._wall(), config.login_s)
        if lifetime_s > 0:
            expiry_timer = self._wheel.call_later(lifetime_s, lambda: self._copies.pop(key_hash))
            self._copies[key_hash] = _Copy(holder, expiry_timer)

    def _remove(self, key_hash: bytes) -> None:
        copy = self._copies.pop(key_hash, None)
        if copy is not None:
            copy.expiry_timer.cancel()
