"""What this node has and other nodes must know: channels with members, users. Numbered changes, no I/O.

    set ─▶ version + 1, the key in the journal ─▶ each ``InterestCursor`` ─▶ records ``have``
    (``relay.cluster.routing.codec``)

Told is what is so now, not what happened: a key that changed five times is told once, and a difference that is told
twice does no harm. So a node that lost a link hears what changed behind the version that it has, as long as the journal
goes back that far, and all of it otherwise. Both in steps: no turn takes longer because a node has many channels.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

CHANNEL: Final = 1
"""A channel or a pattern …"""
USER: Final = 2
"""… or a user …"""
PROCEDURE: Final = 3
"""… or a procedure, whose bits are the number and policy of its providers (``providers.value_of``) …"""
SESSION: Final = 4
"""… or a session that is here though its id names another node."""

HERE: Final = 1
"""Messages for it are wanted: it has members, or sessions."""
WATCHED: Final = 2
"""Somebody wants to hear who joins and leaves (a channel or a pattern)."""
OCCUPIED: Final = 4
"""It has members, or some that may be back within their grace. ``$user.NAME``: the user is online, likewise."""

CHANGES_MAX: Final = 65_536
"""Changes that are remembered for nodes whose link was lost …"""
CHANGES_MIN: Final = 2048
"""… and above so many no more than there are names: telling all of them costs no more than that."""
STEP: Final = 250
"""Names in a record: 0.1 ms to write, 1 ms to take in."""

Key = tuple[int, str, str]
"""What, realm and name."""
Change = tuple[int, str, str, int]
"""A key and its bits; 0: nothing of it any more."""


class LocalInterest:
    """One per node. ``boot``: another number in each life of the process."""

    __slots__ = ("_journal", "bits", "boot", "oldest", "version")

    def __init__(self, boot: int) -> None:
        self.boot = boot
        self.version = 1
        self.oldest = 1
        """The journal has all changes behind this version."""
        self.bits: dict[Key, int] = {}
        self._journal: list[Key] = []

    def set(self, key: Key, bit: int, wanted: bool) -> bool:
        """Whether ``key`` has ``bit`` from now on; False when that was so before."""
        before = self.bits.get(key, 0)
        return self.put(key, before | bit if wanted else before & ~bit)

    def put(self, key: Key, after: int) -> bool:
        """``key`` has these bits from now on, or with 0 nothing; False when that was so before."""
        if after == self.bits.get(key, 0):
            return False
        if after:
            self.bits[key] = after
        else:
            del self.bits[key]
        self.version += 1
        self._journal.append(key)
        kept = min(CHANGES_MAX, max(CHANGES_MIN, len(self.bits)))
        if len(self._journal) >= 2 * kept:
            self.oldest = self.version - kept
            del self._journal[:-kept]
        return True

    def since(self, version: int, limit: int) -> tuple[int, list[Change]]:
        """At most ``limit`` changes behind ``version``, and up to which version that is."""
        at = version - self.oldest
        keys = dict.fromkeys(self._journal[at : at + limit])
        return min(version + limit, self.version), self.now(keys)

    def now(self, keys: Iterable[Key]) -> list[Change]:
        """``keys`` as they are."""
        bits = self.bits
        return [(*key, bits.get(key, 0)) for key in keys]


class InterestCursor:
    """What one other node is told, in steps, from the ``version`` that it has of the life ``boot``."""

    __slots__ = ("_all", "_begun", "_interest", "told")

    def __init__(self, interest: LocalInterest, boot: int, version: int) -> None:
        self._interest = interest
        self._begun = False
        self._all: list[Key] | None = None
        """What is left of all names, the next ones last."""
        self.told = version if boot == interest.boot and version <= interest.version else 0

    @property
    def done(self) -> bool:
        """Whether there is nothing to be told; once there always is, also that nothing has changed."""
        return self._begun and self._all is None and self.told == self._interest.version

    def next(self, limit: int = STEP) -> tuple[int, list[Change], bool]:
        """Version (0: more follows), changes, and whether what was known before is to be forgotten."""
        interest = self._interest
        self._begun = True
        reset = False
        if self._all is None:
            if self.told >= interest.oldest:
                self.told, changes = interest.since(self.told, limit)
                return self.told, changes, False
            # It knows nothing, or the journal does not go back so far.
            reset = True
            self.told = interest.version
            self._all = list(interest.bits)
        changes = interest.now(self._all[-limit:])
        del self._all[-limit:]
        if self._all:
            return 0, changes, reset
        self._all = None
        return self.told, changes, reset
