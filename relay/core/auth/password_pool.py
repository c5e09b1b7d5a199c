"""Schedules slow password checks, and remembers their results so that clients can reconnect without delay.

After a cold start, more clients may be waiting than can be checked within the handshake timeout. They time out and
retry, and three rules ensure that each distinct password is still hashed only once:

- Identical checks are merged.
- A check that has started runs to completion even if its client has disconnected. The retry then uses the result.
- If a client disconnects while its check is still queued, the check does not run. When the client retries, the new
  check takes the old check's position in the queue.

Passwords are remembered only in memory, as HMACs under a random key.
"""

from __future__ import annotations

import hmac
import itertools
import os
from collections import OrderedDict
from typing import Final

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.threads import deferToThreadPool
from twisted.python.failure import Failure
from twisted.python.threadpool import ThreadPool

from relay.core.auth.passwords import CheckableHash
from relay.util.addresses import client_network
from relay.util.bounded_table import BoundedTable

VERIFIED_MAX: Final = 250_000
"""The number of correct passwords to remember. Wrong passwords have their own table, so they never evict these."""
ATTEMPTS_MAX: Final = 50_000
"""The size limit of the tables of wrong passwords and abandoned checks, which any client can fill."""
GUESSERS_MAX: Final = 8
"""A remembered password is forgotten once this many networks have tried a wrong password for the same user."""


@attrs.define(eq=False)
class _Check:
    """A queued or running check. Among the checks from one network, the lowest ``position`` runs first."""

    stored: CheckableHash
    password: str = attrs.field(repr=False)
    fingerprint: bytes = attrs.field(repr=False)
    network: str
    position: int
    waiters: list[Deferred[bool]] = attrs.Factory(list)


@attrs.define
class _Verified:
    """A correct password, and the networks that have since tried a different one for the same user."""

    fingerprint: bytes = attrs.field(repr=False)
    guessers: tuple[str, ...] = ()


class PasswordCheckPool:
    """Runs password checks in threads, at most ``count_max`` at a time.

    Client addresses take turns, so a flood from one address delays the others by one round of checks at most. The
    number of queued checks is bounded by ``auth.pending_max``, which the caller enforces.
    """

    def __init__(self, reactor: IReactorFromThreads, threads: ThreadPool, count_max: int) -> None:
        self._reactor = reactor
        self._threads = threads
        self._idle_threads = count_max
        self._key = os.urandom(32)
        self._next_position = itertools.count()
        self._checks: dict[bytes, _Check] = {}
        self._by_network: OrderedDict[str, set[_Check]] = OrderedDict()
        self._verified: BoundedTable[CheckableHash, _Verified] = BoundedTable(VERIFIED_MAX)
        self._known_wrong: BoundedTable[bytes, None] = BoundedTable(ATTEMPTS_MAX)
        self._abandoned_positions: BoundedTable[bytes, int] = BoundedTable(ATTEMPTS_MAX)

    @property
    def has_backlog(self) -> bool:
        """Whether a check is waiting for a thread."""
        return bool(self._by_network)

    def is_verified(self, stored: CheckableHash, password: str, address: str) -> bool:
        """Return True if ``password`` is known to be correct. False means that it has to be checked.

        A remembered password gets an immediate reply. An attacker could therefore tell that a guess is wrong from the
        lack of an immediate reply, without waiting for any hash. To prevent this, an address that tries a wrong
        password for a user gets no more immediate replies for that user until it has passed a full check.

        An attacker with many addresses could still make one such fast guess from each network. After ``GUESSERS_MAX``
        of these guesses, the remembered password is therefore forgotten until a full check has verified it again.
        """
        verified = self._verified.get(stored)
        network = client_network(address)
        if verified is None or network in verified.guessers:
            return False

        fingerprint = self._fingerprint(stored, password)
        if hmac.compare_digest(verified.fingerprint, fingerprint):
            return True

        if fingerprint not in self._known_wrong:  # repeating an outdated password is not a new guess
            verified.guessers += (network,)
            if len(verified.guessers) >= GUESSERS_MAX:
                del self._verified[stored]
        return False

    def __call__(self, stored: CheckableHash, password: str, address: str) -> Deferred[bool]:
        """Check ``password`` against the stored hash. The result can be cancelled."""
        fingerprint = self._fingerprint(stored, password)
        if fingerprint in self._known_wrong:
            return succeed(False)

        check = self._checks.get(fingerprint)
        if check is None:
            position = self._abandoned_positions.pop(fingerprint, next(self._next_position))
            check = _Check(stored, password, fingerprint, client_network(address), position)
            self._checks[fingerprint] = check
            self._by_network.setdefault(check.network, set()).add(check)

        waiter: Deferred[bool] = Deferred(lambda cancelled: self._abandon(check, cancelled))
        check.waiters.append(waiter)
        self._start_checks()
        return waiter

    def _fingerprint(self, stored: CheckableHash, password: str) -> bytes:
        return hmac.digest(self._key, f"{stored.line()}\n{password}".encode("utf-8", "surrogatepass"), "sha256")

    def _abandon(self, check: _Check, waiter: Deferred[bool]) -> None:
        check.waiters.remove(waiter)
        if not check.waiters and check in self._by_network.get(check.network, ()):
            self._dequeue(check)
            del self._checks[check.fingerprint]
            self._abandoned_positions[check.fingerprint] = check.position

    def _dequeue(self, check: _Check) -> None:
        self._by_network[check.network].remove(check)
        if not self._by_network[check.network]:
            del self._by_network[check.network]

    def _start_checks(self) -> None:
        while self._idle_threads and self._by_network:
            next_network_checks = next(iter(self._by_network.values()))
            check = min(next_network_checks, key=lambda queued: queued.position)
            self._dequeue(check)
            self._move_to_back(check.network)

            self._idle_threads -= 1
            hashed = deferToThreadPool(self._reactor, self._threads, check.stored.verify, check.password)
            hashed.addBoth(self._finish, check)

    def _move_to_back(self, network: str) -> None:
        if network in self._by_network:
            self._by_network.move_to_end(network)

    def _finish(self, result: bool | Failure, check: _Check) -> None:
        self._idle_threads += 1
        del self._checks[check.fingerprint]
        if result is True:
            verified = self._verified.get(check.stored)
            guessers: tuple[str, ...] = ()
            if verified is not None:
                guessers = tuple(network for network in verified.guessers if network != check.network)
            self._verified[check.stored] = _Verified(check.fingerprint, guessers)
        elif result is False:
            self._known_wrong[check.fingerprint] = None

        self._move_to_back(check.network)
        self._start_checks()

        while check.waiters:  # one waiter's callback may cancel another waiter
            waiter = check.waiters.pop(0)
            if isinstance(result, Failure):
                waiter.errback(result)
            else:
                waiter.callback(result)
