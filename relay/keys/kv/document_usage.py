"""Counts the space that each realm's documents take in the keys.

The counts are derived from the keys, so they are neither in a snapshot nor used when a command is applied.
"""

from __future__ import annotations

from collections import Counter

from relay.keys.kv.internal_keys import CONFIG_PREFIX


def realm_of_document(key: str) -> str | None:
    """Return the percent-encoded realm of the document that is stored in ``key``, or None if it holds no document."""
    if not key.startswith(CONFIG_PREFIX):
        return None
    realm = key.removeprefix(CONFIG_PREFIX).partition("/")[0]
    return None if realm.startswith("!") else realm  # The others are the records of config sources.


class DocumentUsage:
    """The number and size of the documents, by percent-encoded realm. A realm without documents has no entry."""

    def __init__(self) -> None:
        self.count_by_realm: Counter[str] = Counter()
        self.bytes_by_realm: Counter[str] = Counter()

    def add(self, realm: str, added_keys: int, added_bytes: int) -> None:
        """Charge a change to ``realm``. Negative amounts release space."""
        for usage, amount in ((self.count_by_realm, added_keys), (self.bytes_by_realm, added_bytes)):
            usage[realm] += amount
            if not usage[realm]:
                del usage[realm]
