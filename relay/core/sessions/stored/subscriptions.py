"""Tells which publications may reach a session in the node's own store, and so must wait for the store's sync.

The decision is made by name, before delivery, so that the other workers can make it too. With a cluster or the Redis
store, the table stays empty, because the session journal protects those publications.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from msgspec import structs
from twisted.internet.defer import Deferred

from relay.errors import Full, RelayError
from relay.wire import kinds, names
from relay.wire.binary import encode_frame
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

WAITING_MAX: Final = 100_000
"""The most acknowledgements that can wait for the store."""

OnStored = Callable[[RelayError | None], object]


class SessionWrites(Protocol):
    """Reports when the stored sessions are on disk."""

    def when_stored(self, callback: OnStored) -> None:
        """Call ``callback`` once everything that has been delivered to stored sessions is synced, or has failed."""

    def disconnect_unless_stored(self, publisher: Session, *, is_exactly_once: bool) -> bool:
        """Ensure that a reply that is sent to ``publisher`` now arrives only if the writes succeed.

        Returns:
            False if that is impossible, so that the reply itself must wait.
        """


class StoredSubscriptions:
    """The channels and patterns to which stored sessions subscribe.

    Attributes:
        counts: The number of subscriptions, by realm and name.
        writes: Set by whoever fills the table.
        on_changed: Called with a realm, a name, and whether the name has been added rather than removed.
    """

    writes: SessionWrites

    def __init__(self) -> None:
        self.counts: dict[tuple[str, str], int] = {}
        self.on_changed: list[Callable[[str, str, bool], object]] = []
        self._realms_by_pattern: names.PatternTable[str] = names.PatternTable()
        self._waiting_count = 0

    def add(self, realm: str, name: str) -> None:
        """Count a subscription."""
        key = realm, name
        self.counts[key] = self.counts.get(key, 0) + 1
        if self.counts[key] > 1:
            return

        if names.is_pattern(name):
            self._realms_by_pattern.add(name, realm)
        for callback in self.on_changed:
            callback(realm, name, True)

    def remove(self, realm: str, name: str) -> None:
        """Undo one call of ``add``."""
        key = realm, name
        self.counts[key] -= 1
        if self.counts[key]:
            return

        del self.counts[key]
        if names.is_pattern(name):
            self._realms_by_pattern.remove(name, realm)
        for callback in self.on_changed:
            callback(realm, name, False)

    def matches(self, realm: str, channel: str) -> bool:
        """Return whether a stored session subscribes to ``channel``."""
        if (realm, channel) in self.counts:
            return True
        return len(self._realms_by_pattern) > 0 and realm in self._realms_by_pattern.match(channel)

    def wait_for_store(self) -> Deferred[RelayError | None]:
        """Wait until the publications delivered so far are synced. The result is None, or the publisher's error."""
        result: Deferred[RelayError | None] = Deferred()

        def on_stored(error: RelayError | None) -> None:
            self._waiting_count -= 1
            result.callback(None if error is None else _error_for_publisher(error))

        self._waiting_count += 1
        if self._waiting_count > WAITING_MAX:
            on_stored(Full("too many publications are waiting for the disk; try again later"))
        else:
            self.writes.when_stored(on_stored)
        return result


def find_encoding_error(publication: Message) -> RelayError | None:
    """Return the publisher's error if a publication's fields are too large for a stored session, or else None.

    The session is written without such a message, so the success of that write says nothing about it.
    """
    if publication.fields is None or publication.flags & kinds.UNRELIABLE:
        return None
    try:
        encode_frame(structs.replace(publication, body=b""))
    except RelayError as error:
        return _error_for_publisher(error)
    return None


def _error_for_publisher(error: RelayError) -> RelayError:
    text = f"the publication was delivered, but not stored for persistent sessions: {error}"
    return type(error)(text, outcome="unknown")
