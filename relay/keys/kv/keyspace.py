"""A sorted map of keys to values, with revision numbers.

Call ``commit`` after making all the changes of one command. If any key changed, ``commit`` increments the store's
revision by one and records an event for each change in the watch history.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator

from relay.keys.kv.commands import Event, Limits, Pair, utf8_bytes
from relay.keys.kv.document_usage import DocumentUsage, realm_of_document
from relay.keys.kv.internal_keys import SHARED_PREFIX
from relay.keys.kv.watch_history import WatchHistory


class KeySpace:
    """The keys and values of the store.

    Attributes:
        revision: The revision of the latest change, or 0 before the first.
        bytes: The total size of keys and values.
        shared_count, shared_bytes: The number and size of the keys that belong to the shared tables.
        documents: The number and size of the keys that hold each realm's documents.
    """

    def __init__(self) -> None:
        self.revision = 0
        self.bytes = 0
        self.shared_count = 0
        self.shared_bytes = 0
        self.documents = DocumentUsage()
        self.history = WatchHistory()
        self._pairs: dict[str, Pair] = {}
        self._order: list[str] = []  # the same keys, sorted
        self._changes: list[Event] = []

    def __len__(self) -> int:
        return len(self._order)

    # --- reading --------------------------------------------------------------------------------------------------

    def get(self, key: str) -> Pair | None:
        """Return the pair for ``key``, or None."""
        return self._pairs.get(key)

    def pairs(self) -> list[Pair]:
        """Return all pairs in key order."""
        return [self._pairs[key] for key in self._order]

    def between(self, start: str, end: str | None) -> Iterator[Pair]:
        """Yield the pairs with ``start <= key < end`` in order. Do not modify the keys while iterating."""
        for position in range(bisect_left(self._order, start), len(self._order)):
            key = self._order[position]
            if end is not None and key >= end:
                return
            yield self._pairs[key]

    def with_prefix(self, prefix: str, start: str = "") -> Iterator[Pair]:
        """Yield the pairs under ``prefix`` in order, from ``start``. Do not modify the keys while iterating."""
        for pair in self.between(max(prefix, start), None):
            if not pair.key.startswith(prefix):
                return
            yield pair

    # --- changing -------------------------------------------------------------------------------------------------

    def put(self, key: str, value: bytes, lease: int) -> Pair | None:
        """Set a key, and return the pair that it replaces, if any."""
        before = self._pairs.get(key)
        revision = self.revision + 1
        if before is None:
            pair = Pair(key, value, create_revision=revision, mod_revision=revision, version=1, lease=lease)
            insort(self._order, key)
            self._account(key, 1, utf8_bytes(key) + len(value))
        else:
            pair = Pair(key, value, before.create_revision, revision, before.version + 1, lease)
            self._account(key, 0, len(value) - len(before.value))

        self._pairs[key] = pair
        self._changes.append(Event(pair))
        return before

    def delete(self, key: str) -> Pair | None:
        """Delete a key, and return its pair, if any."""
        deleted = self.delete_all((key,))
        return deleted[0] if deleted else None

    def delete_all(self, keys: Iterable[str]) -> list[Pair]:
        """Delete keys, and return the pairs of those that existed."""
        deleted = []
        # Each removal from the sorted list moves its whole tail, so adjacent keys are removed together.
        start = end = 0
        for key in keys:
            before = self._pairs.pop(key, None)
            if before is None:
                continue
            if end == len(self._order) or self._order[end] != key:
                del self._order[start:end]
                start = end = bisect_left(self._order, key)
            end += 1

            self._account(key, -1, -utf8_bytes(key) - len(before.value))
            tombstone = Pair(key, b"", before.create_revision, self.revision + 1, 0)
            self._changes.append(Event(tombstone, deleted=True))
            deleted.append(before)
        del self._order[start:end]
        return deleted

    def _account(self, key: str, added_keys: int, added_bytes: int) -> None:
        self.bytes += added_bytes
        if key.startswith(SHARED_PREFIX):
            self.shared_count += added_keys
            self.shared_bytes += added_bytes
        realm = realm_of_document(key)
        if realm is not None:
            self.documents.add(realm, added_keys, added_bytes)

    def changed_keys(self) -> list[str]:
        """Return the keys changed since the last ``commit``, once for each change."""
        return [event.pair.key for event in self._changes]

    def commit(self, limits: Limits) -> list[Event]:
        """Finish the current command, and return an event for each change that it made."""
        events = self._changes
        if events:
            self._changes = []
            self.revision += 1
            self.history.append(events, limits)
        return events

    def skip_to_revision(self, revision: int, *, compact: bool = True) -> None:
        """Raise the store's revision to at least ``revision``. With ``compact``, discard the history up to it."""
        self.revision = max(self.revision, revision)
        if compact:
            self.history = WatchHistory(self.revision)

    def load(self, revision: int, pairs: list[Pair], history: WatchHistory) -> None:
        """Replace the contents with those of a snapshot. ``pairs`` must be in key order."""
        self.revision = revision
        self.history = history
        self._pairs = {pair.key: pair for pair in pairs}
        self._order = [pair.key for pair in pairs]
        self.bytes = self.shared_count = self.shared_bytes = 0
        self.documents = DocumentUsage()
        for pair in pairs:
            self._account(pair.key, 1, utf8_bytes(pair.key) + len(pair.value))
        self._changes = []
