"""The complete state of the key-value store: keys, leases, sessions and limits."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from relay.keys.kv.commands import ErrorLabel, Limits
from relay.keys.kv.keyspace import KeySpace
from relay.keys.kv.leases import Leases
from relay.keys.kv.sessions import Sessions

RESERVED: Final = "$"
"""The prefix of keys that only the state machine itself may write."""


class CommandRejected(Exception):
    """A command is invalid or exceeds a limit. Raised before anything has changed."""

    def __init__(self, label: ErrorLabel, text: str) -> None:
        super().__init__(text)
        self.label = label
        self.text = text


class KeyValueState:
    """Holds the store's state, and updates the leases when their keys change.

    Restoring a snapshot creates a new instance, so do not keep a reference to this object.
    """

    def __init__(self) -> None:
        self.keys = KeySpace()
        self.leases = Leases()
        self.sessions = Sessions()
        self.limits = Limits()

    def put(self, key: str, value: bytes, lease: int) -> int:
        """Set a key, and return its previous modification revision, or 0 if it is new."""
        before = self.keys.put(key, value, lease)
        self.leases.attach(key, lease, 0 if before is None else before.lease)
        return 0 if before is None else before.mod_revision

    def delete(self, keys: Iterable[str]) -> int:
        """Delete keys, and return how many existed."""
        deleted = self.keys.delete_all(keys)
        for pair in deleted:
            self.leases.detach(pair.key, pair.lease)
        return len(deleted)
