"""Remembers which channels with a cluster-wide history had publications recently.

When this node takes over a session from a failed node, it reads the events that the session missed from the histories.
A history can be read only by channel name. If the session subscribes to a pattern, this table supplies the names of the
matching channels. It also knows since when it is complete, so that an older gap can be announced.

A stored session remembers its exact position in only about 1,000 recently active channels, so the missed events of the
others are found by their time. To avoid a gap, a session with a pattern does not migrate while its own node lags behind
the durable histories, as with a full disk. Let that node catch up, or stop it.
"""

from __future__ import annotations

from typing import Final

from relay.wire.name_table import NameTable

GENERATION_MAX: Final = 20_000
"""The number of channels after which a new table (generation) is started. Only the last two tables are kept."""
SLACK_MS: Final = 60_000
"""How much earlier than requested ``find`` starts looking.

This allows for clock skew between nodes, and for publications that the store does not report individually.
"""


class _Entry:
    __slots__ = ("at_ms", "channel")

    def __init__(self, channel: str, at_ms: int) -> None:
        self.channel = channel
        self.at_ms = at_ms


class RecentChannels:
    """The time of the latest publication in each recently used channel, by realm.

    Attributes:
        complete_since_ms: The Unix time up to which there may have been publications in channels that ``find`` omits.
    """

    def __init__(self, now_ms: int) -> None:
        self.complete_since_ms = now_ms
        self._previous_until_ms = 0
        """The time of the latest publication that the previous generation has recorded."""
        self._current: dict[str, NameTable[_Entry]] = {}
        self._previous: dict[str, NameTable[_Entry]] = {}
        self._entries: dict[tuple[str, str], _Entry] = {}
        """The entries of the current generation by realm and channel, for fast lookup."""

    def published(self, realm: str, channel: str, at_ms: int) -> None:
        """Record a publication that was accepted at the Unix time ``at_ms``."""
        entry = self._entries.get((realm, channel))
        if entry is not None:
            entry.at_ms = at_ms
            return

        if len(self._entries) >= GENERATION_MAX:
            self.note_unseen_until(self._previous_until_ms)
            self._previous_until_ms = max(entry.at_ms for entry in self._entries.values())
            self._previous = self._current
            self._current = {}
            self._entries = {}
        if realm not in self._current:
            self._current[realm] = NameTable()
        entry = self._entries[realm, channel] = _Entry(channel, at_ms)
        self._current[realm].put(channel, entry)

    def note_unseen_until(self, time_ms: int) -> None:
        """Record that this table lacks some of the publications up to a Unix time."""
        self.complete_since_ms = max(self.complete_since_ms, time_ms)

    def find(self, realm: str, pattern: str, since_ms: int) -> list[str]:
        """Return the channels that match ``pattern`` and may have had a publication since ``since_ms``."""
        tables = [generation[realm] for generation in (self._previous, self._current) if realm in generation]
        entries = (entry for table in tables for entry in table.find(pattern))
        return list({entry.channel: None for entry in entries if entry.at_ms >= since_ms - SLACK_MS})
