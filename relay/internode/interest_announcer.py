"""Announces this node's interest (its channels, users and procedures) to peers, and waits for their acknowledgements.

Each change increments a version number. A caller can wait until every reachable peer has acknowledged that version. The
wait lasts at most ``MessageOptions.ack_wait_s`` seconds, unless it is *patient*.

A subscription waits patiently, because a slow peer would publish past it without anybody noticing. A peer that stays
silent is lost after ``silent_s``, which ends the wait, and reports a gap when it returns.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from zope.interface import implementer

from relay.interfaces import IDirectory
from relay.internode.interest import CHANNEL, HERE, PROCEDURE, USER, Key, LocalInterest
from relay.internode.peers import PeerNodes
from relay.internode.provider_selection import pack_providers
from relay.util.timer_wheel import TimerEntry, TimerWheel

PATIENT_WAIT_S: Final = 30.0
"""The limit for a peer that is neither silent nor answers. By then, a client has given up its request."""


class VersionWaiter(TimerEntry):
    """A callback that waits for all peers to acknowledge ``version``."""

    __slots__ = ("function", "version")

    def __init__(self, version: int, function: Callable[[], object]) -> None:
        super().__init__()
        self.version = version
        self.function: Callable[[], object] | None = function

    def expire(self) -> None:
        """Run the callback, unless it has already run."""
        function, self.function = self.function, None
        if function is not None:
            function()


@implementer(IDirectory)
class InterestAnnouncer:
    """Implements ``IDirectory`` by recording changes in ``LocalInterest`` and scheduling them to be sent."""

    def __init__(self, peers: PeerNodes, interest: LocalInterest, wheel: TimerWheel) -> None:
        self._peers = peers
        self._interest = interest
        self._wheel = wheel
        self._waiters: deque[VersionWaiter] = deque()
        self._users_with_sessions: set[Key] = set()
        self._expected_users: Counter[Key] = Counter()

    # --- IDirectory -------------------------------------------------------------------------------------------------

    def channel_interest(self, realm: str, name: str, interested: bool) -> None:
        """Record that a channel or pattern got its first subscriber, or lost its last."""
        self.set((CHANNEL, realm, name), HERE, interested)

    def user_interest(self, realm: str, user: str, interested: bool) -> None:
        """Record that a user's first session started, or the last one ended."""
        key = (USER, realm, user)
        if interested:
            self._users_with_sessions.add(key)
        else:
            self._users_with_sessions.discard(key)
        # Race with a login: the user's last session can end while the next one is waiting to start.
        self.set(key, HERE, interested or key in self._expected_users)

    def providers_changed(self, realm: str, procedure: str, providers: int, policy: str) -> None:
        """Record the number and policy of a procedure's local providers."""
        if self._interest.put((PROCEDURE, realm, procedure), pack_providers(providers, policy)):
            self._peers.batcher.flush_later()

    # --- acknowledgements -------------------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        """The current version of this node's interest."""
        return self._interest.version

    def set(self, key: Key, bit: int, present: bool) -> None:
        """Set or clear a flag such as ``HERE`` for ``key``. Send any change at the end of this reactor iteration."""
        if self._interest.set(key, bit, present):
            self._peers.batcher.flush_later()

    def when_acked(self, function: Callable[[], object], is_patient: bool = False) -> None:
        """Call ``function`` once all peers have acknowledged the current interest, or when the wait times out."""
        version = self._interest.version
        if self._peers.min_acked_version() >= version:
            function()
            return

        waiter = VersionWaiter(version, function)
        self._waiters.append(waiter)
        self._wheel.add(waiter, PATIENT_WAIT_S if is_patient else self._peers.options.ack_wait_s)

    def expect_user(self, realm: str, user: str, function: Callable[[Callable[[], None]], object]) -> None:
        """Announce ``user`` to the peers in advance, before a new session of that user starts.

        ``function(release)`` is called once the peers have acknowledged the announcement, or the wait times out.
        ``release`` is a function that the caller must call when it no longer needs the announcement.
        """
        release = self.hold_user(realm, user)
        self.when_acked(lambda: function(release))

    def hold_user(self, realm: str, user: str) -> Callable[[], None]:
        """Keep ``user`` announced, even without a session, until the returned function is called."""
        key = (USER, realm, user)
        self._expected_users[key] += 1
        self.set(key, HERE, True)

        def release() -> None:
            self._expected_users[key] -= 1
            if not self._expected_users[key]:
                del self._expected_users[key]
                self.set(key, HERE, key in self._users_with_sessions)

        return release

    def check_acks(self) -> None:
        """Run each waiting callback once all reachable peers have acknowledged its version."""
        waiters = self._waiters
        if not waiters:
            return

        acked_version = self._peers.min_acked_version()
        while waiters and (waiters[0].version <= acked_version or waiters[0].function is None):
            waiter = waiters.popleft()
            waiter.cancel()
            waiter.expire()
