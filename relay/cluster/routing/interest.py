"""This node's interest: the channels, users, procedures and sessions for which peers should send it messages.

Each change increments a version and adds its key to a journal. An ``InterestCursor`` per peer turns the journal into
HAVE records (see ``codec``). There is no I/O here.

Records carry current values instead of events, so repeated changes to a key are merged and resending is harmless. After
a reconnect, a peer gets the changes since its version if the journal still has them, and a full copy otherwise. Both
are sent in small steps, so that many channels do not lengthen a reactor iteration.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

CHANNEL: Final = 1
"""The key names a channel or a pattern."""
USER: Final = 2
"""The key names a user."""
PROCEDURE: Final = 3
"""The key names a procedure. Its value holds the provider count and policy (``provider_selection.value_of``)."""
SESSION: Final = 4
"""The key names a session that has migrated to this node."""

HERE: Final = 1
"""This node has subscribers or sessions for the key, and wants its messages."""
WATCHED: Final = 2
"""A local client watches the presence of the channel or pattern."""
OCCUPIED: Final = 4
"""The channel has members, counting those within their grace period. For ``$user.NAME``, the user is online."""

CHANGES_MAX: Final = 65_536
"""The most changes that the journal retains for reconnecting peers."""
CHANGES_MIN: Final = 2048
"""The minimum number of changes that the journal retains.

Between the two limits, it retains as many changes as there are keys. Replaying more would cost as much as sending a
full copy.
"""
STEP: Final = 250
"""The number of keys per record, which take 0.1 ms to encode and 1 ms to apply."""

Key = tuple[int, str, str]
"""The kind (such as ``CHANNEL``), realm and name."""
Change = tuple[int, str, str, int]
"""A key followed by its bits, which are 0 if it was removed."""


class LocalInterest:
    """This node's interest, with a journal of recent changes. ``boot`` identifies the process lifetime."""

    __slots__ = ("_journal", "bits", "boot", "oldest", "version")

    def __init__(self, boot: int) -> None:
        self.boot = boot
        self.version = 1
        self.oldest = 1
        """The journal holds all changes after this version."""
        self.bits: dict[Key, int] = {}
        self._journal: list[Key] = []

    def set(self, key: Key, bit: int, wanted: bool) -> bool:
        """Set or clear ``bit`` for ``key``, and return whether that changed anything."""
        before = self.bits.get(key, 0)
        return self.put(key, before | bit if wanted else before & ~bit)

    def put(self, key: Key, after: int) -> bool:
        """Replace the bits of ``key``, removing it if they are 0. Return whether that changed anything."""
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
        """Return the changes after ``version``, reading at most ``limit`` journal entries.

        The result is a pair: the version reached, and the changes.
        """
        at = version - self.oldest
        keys = dict.fromkeys(self._journal[at : at + limit])
        return min(version + limit, self.version), self.now(keys)

    def now(self, keys: Iterable[Key]) -> list[Change]:
        """Return the current bits of ``keys``, as changes."""
        bits = self.bits
        return [(*key, bits.get(key, 0)) for key in keys]


class InterestCursor:
    """Tracks how much of this node's interest has been sent to one peer.

    ``boot`` and ``version`` come from the peer, and identify the copy that it already has.
    """

    __slots__ = ("_all", "_begun", "_interest", "told")

    def __init__(self, interest: LocalInterest, boot: int, version: int) -> None:
        self._interest = interest
        self._begun = False
        self._all: list[Key] | None = None
        """The keys that remain to be sent in a full copy, consumed from the end."""
        self.told = version if boot == interest.boot and version <= interest.version else 0

    @property
    def done(self) -> bool:
        """Whether the peer is up to date. At least one record is always sent, even if nothing has changed."""
        return self._begun and self._all is None and self.told == self._interest.version

    def next(self, limit: int = STEP) -> tuple[int, list[Change], bool]:
        """Return the next batch of changes to send, as ``(version, changes, reset)``.

        ``version`` is 0 if more batches follow. If ``reset`` is true, the peer must discard its old copy first.
        """
        interest = self._interest
        self._begun = True
        reset = False
        if self._all is None:
            if self.told >= interest.oldest:
                self.told, changes = interest.since(self.told, limit)
                return self.told, changes, False
            # The peer knows nothing, or the journal does not go back far enough.
            reset = True
            self.told = interest.version
            self._all = list(interest.bits)
        changes = interest.now(self._all[-limit:])
        del self._all[-limit:]
        if self._all:
            return 0, changes, reset
        self._all = None
        return self.told, changes, reset
