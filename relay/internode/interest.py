"""This node's interest: the channels, users, procedures and sessions for which peers should send it messages.

The interest is a table that maps keys to bit flags. For example, the key ``(CHANNEL, realm, "news")`` has the flag
``HERE`` while a local client is subscribed to ``news``.

Each change increments a version number and adds the changed key to a journal. For each peer, an ``InterestCursor``
turns the journal into INTEREST records (see ``codec``). This module does no I/O.

A record carries the current value of each key rather than a history of its changes. Repeated changes to a key are
therefore merged, and sending a record twice is harmless.

After a reconnect, a peer gets only the changes that it has missed, provided that the journal still has them. Otherwise
it gets a full copy of the table. In both cases the data is sent in small steps, so that a large table does not block
the reactor.

The journal is as long as the table, but between 2,048 and 65,536 changes. A step has 250 names.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

CHANNEL: Final = 1
"""The kind of key that names a channel or a pattern."""
USER: Final = 2
"""The kind of key that names a user."""
PROCEDURE: Final = 3
"""The kind of key that names a procedure.

Instead of flags, its value holds the number of providers and their policy (see ``provider_selection.pack_providers``).
"""
SESSION: Final = 4
"""The kind of key that names a session that has migrated to this node."""
PROCESS: Final = 5
"""The kind of key that describes the process as a whole."""
PROCESS_KEY: Final = (PROCESS, "", "")
UNLISTED: Final = 1
"""A flag of ``PROCESS_KEY``: the shared table may lack some of its names, so it wants all messages (``lookups``)."""

HERE: Final = 1
"""A flag: this node has subscribers or sessions for the key, and wants the messages addressed to it."""
WATCHED: Final = 2
"""A flag: a local client watches the presence of the channel or pattern."""
OCCUPIED: Final = 4
"""A flag: the channel has members on this node.

A member that has disconnected still counts until its grace period ends. On the channel ``$user.NAME``, the flag means
that the user is online.
"""
DISCONNECTED: Final = 8
"""A flag: the shared subscription has members on this node, but none of them is connected."""

CHANGES_MAX: Final = 65_536
"""The most changes that the journal retains for reconnecting peers."""
CHANGES_MIN: Final = 2048
"""The minimum number of changes that the journal retains.

Between ``CHANGES_MIN`` and ``CHANGES_MAX``, the journal retains as many changes as the table has keys. Replaying more
changes than that would cost as much as sending a full copy.
"""
KEYS_PER_STEP: Final = 250
"""The maximum number of keys in one record. A full record takes 0.1 ms to encode and 1 ms to apply."""

Key = tuple[int, str, str]
"""The kind (such as ``CHANNEL``), realm and name."""
Change = tuple[int, str, str, int]
"""The three fields of a ``Key``, followed by the key's flags. The flags are 0 if the key was removed."""


class LocalInterest:
    """This node's interest, with a journal of recent changes.

    ``boot`` is an ID that changes whenever this process restarts.
    """

    __slots__ = ("_journal", "boot", "flags_by_key", "oldest_version", "version")

    def __init__(self, boot: int) -> None:
        self.boot = boot
        self.version = 1
        self.oldest_version = 1
        """The journal holds all changes after this version."""
        self.flags_by_key: dict[Key, int] = {}
        self._journal: list[Key] = []

    def set(self, key: Key, bit: int, present: bool) -> bool:
        """Set or clear ``bit`` for ``key``, and return whether that changed anything."""
        flags = self.flags_by_key.get(key, 0)
        return self.put(key, flags | bit if present else flags & ~bit)

    def put(self, key: Key, flags: int) -> bool:
        """Replace the bits of ``key``, removing it if they are 0. Return whether that changed anything."""
        if flags == self.flags_by_key.get(key, 0):
            return False
        if flags:
            self.flags_by_key[key] = flags
        else:
            del self.flags_by_key[key]

        self.version += 1
        self._journal.append(key)
        retained = min(CHANGES_MAX, max(CHANGES_MIN, len(self.flags_by_key)))
        if len(self._journal) >= 2 * retained:
            self.oldest_version = self.version - retained
            del self._journal[:-retained]
        return True

    def changes_since(self, version: int, limit: int) -> tuple[int, list[Change]]:
        """Return the changes after ``version``, reading at most ``limit`` journal entries.

        The result is a pair: the version reached, and the changes.
        """
        start = version - self.oldest_version
        keys = dict.fromkeys(self._journal[start : start + limit])
        return min(version + limit, self.version), self.current_values(keys)

    def current_values(self, keys: Iterable[Key]) -> list[Change]:
        """Return a ``Change`` with the current flags of each key in ``keys``."""
        bits = self.flags_by_key
        return [(*key, bits.get(key, 0)) for key in keys]


class InterestCursor:
    """Tracks how much of this node's interest has been sent to one peer.

    The peer supplies ``boot`` and ``version`` to say what it already knows. ``boot`` identifies the run of this node's
    process that the peer's copy came from, and ``version`` is the version of that copy.
    """

    __slots__ = ("_interest", "_started", "_unsent_keys", "sent_version")

    def __init__(self, interest: LocalInterest, boot: int, version: int) -> None:
        self._interest = interest
        self._started = False
        self._unsent_keys: list[Key] | None = None
        """The keys that remain to be sent in a full copy, consumed from the end."""
        self.sent_version = version if boot == interest.boot and version <= interest.version else 0

    @property
    def is_caught_up(self) -> bool:
        """Whether everything has been sent to the peer.

        This is False until the first record has been produced, so that the peer gets one even if nothing has changed.
        """
        return self._started and self._unsent_keys is None and self.sent_version == self._interest.version

    def next_changes(self, limit: int = KEYS_PER_STEP) -> tuple[int, list[Change], bool]:
        """Return the next batch of changes to send, as ``(version, changes, reset)``.

        ``version`` is 0 if more batches follow. If ``reset`` is true, the peer must discard its old copy first.
        """
        interest = self._interest
        self._started = True
        reset = False
        if self._unsent_keys is None:
            if self.sent_version >= interest.oldest_version:
                self.sent_version, changes = interest.changes_since(self.sent_version, limit)
                return self.sent_version, changes, False
            # The peer knows nothing, or the journal does not go back far enough.
            reset = True
            self.sent_version = interest.version
            self._unsent_keys = list(interest.flags_by_key)

        changes = interest.current_values(self._unsent_keys[-limit:])
        del self._unsent_keys[-limit:]
        if self._unsent_keys:
            return 0, changes, reset
        self._unsent_keys = None
        return self.sent_version, changes, reset
