"""The interface of a store that sends a node only some of a session journal's entries."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple, Protocol

from relay.core.journal.entries import Position
from relay.interfaces.records import Publication


class JournalEnd(NamedTuple):
    """A journal's latest entry, and the total size of all entries that it has ever had."""

    position: Position
    written_bytes: int


class MatchingEntries(NamedTuple):
    """The entries that a search has found, and the last one that it has examined."""

    entries: list[Publication]
    end: Position


class FeedReceiver(Protocol):
    """Receives the entries from a ``JournalFeed``."""

    def entry_stored(self, epoch: str, entry: Publication) -> None:
        """Handle an entry. They arrive in order, once for each name or pattern that matches."""

    def feed_interrupted(self) -> None:
        """Take note that entries may have been missed. This is called before any later entry arrives."""


class JournalFeed(Protocol):
    """Sends the new entries of one realm that match some names or patterns. The coroutines raise ``RelayError``."""

    @property
    def needs_confirmation(self) -> bool:
        """Whether the store shows entries before they are as durable as their publishers require."""

    def follow(self, name: str) -> None:
        """Add a name or pattern. It takes effect during the next ``find_end`` at the latest."""

    def unfollow(self, name: str) -> None:
        """Undo ``follow``."""

    def close(self) -> None:
        """Stop, after all names have been unfollowed."""

    async def find_end(self) -> JournalEnd | None:
        """Return the journal's end, or None if the feed is not working.

        All that the feed has sent up to that entry has been received. It will send every later entry that matches,
        until it is interrupted.
        """

    async def confirm(self, epoch: str) -> None:
        """Wait until all entries of ``epoch`` that have been sent or read so far are durable."""

    async def search(self, names: Collection[str], after: int, last_offset: int) -> MatchingEntries | None:
        """Examine one page of stored entries. Return None if the journal lacks any in the range."""


OpenFeed = Callable[[str, FeedReceiver], JournalFeed]
"""Creates the feed of a realm."""
