"""What other nodes must know of this one: ``IDirectory``, and who waits until they do.

    a session comes, a channel has its first member ─▶ ``LocalInterest`` ─▶ the other nodes ──heard──▶ ``function()``
                                                                            └── ``told_s`` is over ──▶ likewise
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

from zope.interface import implementer

from relay.cluster.routing.interest import CHANNEL, HERE, PROCEDURE, USER, Key, LocalInterest
from relay.cluster.routing.peers import PeerNodes
from relay.cluster.routing.provider_selection import value_of
from relay.interfaces import IDirectory
from relay.util.timer_wheel import TimerEntry, TimerWheel


class VersionWaiter(TimerEntry):
    """Somebody who waits until the other nodes have heard of ``version``."""

    __slots__ = ("function", "version")

    def __init__(self, version: int, function: Callable[[], object]) -> None:
        super().__init__()
        self.version = version
        self.function: Callable[[], object] | None = function

    def expire(self) -> None:
        """They have, or it is long enough."""
        function, self.function = self.function, None
        if function is not None:
            function()


@implementer(IDirectory)
class InterestAnnouncer:
    """One per node."""

    def __init__(self, neighbours: PeerNodes, interest: LocalInterest, wheel: TimerWheel) -> None:
        self._neighbours = neighbours
        self._interest = interest
        self._wheel = wheel
        self._waiting: deque[VersionWaiter] = deque()
        self._users: set[Key] = set()
        self._expected: Counter[Key] = Counter()

    # --- IDirectory -------------------------------------------------------------------------------------------------

    def channel_interest(self, realm: str, name: str, interested: bool) -> None:
        """The first member of a channel or pattern came, or the last went."""
        self.set((CHANNEL, realm, name), HERE, interested)

    def user_interest(self, realm: str, user: str, interested: bool) -> None:
        """The first session of a user came, or the last went."""
        key = (USER, realm, user)
        (self._users.add if interested else self._users.discard)(key)
        self.set(key, HERE, interested or key in self._expected)

    def providers_changed(self, realm: str, procedure: str, providers: int, policy: str) -> None:
        """How many answer a procedure here."""
        if self._interest.put((PROCEDURE, realm, procedure), value_of(providers, policy)):
            self._neighbours.post.flush_later()

    # --- who waits --------------------------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        """Of what this node has now."""
        return self._interest.version

    def set(self, key: Key, bit: int, wanted: bool) -> None:
        """Tell the other nodes at the end of this turn, if that is new."""
        if self._interest.set(key, bit, wanted):
            self._neighbours.post.flush_later()

    def when_told(self, function: Callable[[], object]) -> None:
        """``function()`` when all have heard, or after ``told_s``."""
        version = self._interest.version
        if self._neighbours.least_heard() >= version:
            function()
            return
        waiting = VersionWaiter(version, function)
        self._waiting.append(waiting)
        self._wheel.add(waiting, self._neighbours.options.told_s)

    def expect(self, realm: str, user: str, function: Callable[[Callable[[], None]], object]) -> None:
        """``function(over)`` when all have heard of ``user`` as if a session were here already, until ``over()``."""
        key = (USER, realm, user)
        self._expected[key] += 1
        self.set(key, HERE, True)

        def begin() -> None:
            function(over)

        def over() -> None:
            self._expected[key] -= 1
            if not self._expected[key]:
                del self._expected[key]
                self.set(key, HERE, key in self._users)

        self.when_told(begin)

    def heard(self) -> None:
        """Some node has heard more, or is not waited for any longer."""
        waiting = self._waiting
        if not waiting:
            return
        version = self._neighbours.least_heard()
        while waiting and (waiting[0].version <= version or waiting[0].function is None):
            each = waiting.popleft()
            each.cancel()
            each.expire()
