"""Watches the keys under a prefix, and delivers each change exactly once."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from relay.client.coordination.calls import StoreCalls, decode_reply
from relay.client.coordination.values import StoredPair
from relay.client.coordination.watch import Watch
from relay.client.events import Event
from relay.client.subscriptions import Replies
from relay.errors import Gone


class Change[T](msgspec.Struct, frozen=True):
    """A change of a key.

    Attributes:
        value: The new value, or None if the key was deleted.
        revision: The store's revision. The changes of one transaction share it.
        version: As in ``Entry``, like ``lease``. Both are 0 if the key was deleted.
    """

    key: str
    value: T | None
    deleted: bool
    revision: int
    version: int
    lease: int


class _WatchReply(msgspec.Struct):
    revision: int
    events: list[StoredPair]
    epoch: str = ""


class KeyWatch[T](Watch[T]):
    """Follows ``$raft.watch``.

    A reply names the revision at which a new call must start. If the reply ended in the middle of a revision, the new
    call repeats that revision from its beginning. The watch therefore counts the changes that it has of that revision.

    The first reply of a call names the store's epoch, which changes if its revisions have started again. A store that
    was restored without relay's commands keeps its epoch, so the watch also checks that the store is not behind it.

    Args:
        convert: Turns a change into the item to deliver.

    Attributes:
        next_revision: The revision at which the next call starts.
    """

    def __init__(
        self, calls: StoreCalls, prefix: str, convert: Callable[[StoredPair], T], revision: int, retry_for_s: float
    ) -> None:
        super().__init__(calls, retry_for_s)
        self._prefix = prefix
        self._convert = convert
        self.next_revision = revision
        self._epoch = ""
        """The epoch of the store whose revisions these are, or "" while no node has named it."""
        self._received_of_revision = 0
        self._repeats_expected = 0
        self._has_started = False
        self._awaits_first_reply = False
        self._checked_session = ""
        """The session in which the store was last known not to be behind."""
        self._changes: deque[StoredPair] = deque()

    async def _call(self) -> Replies:
        session = self._calls.session
        if self._has_started and (self._failing_since is not None or session != self._checked_session):
            await self._check_store_is_not_behind()
        self._checked_session = session
        self._awaits_first_reply = True
        self._repeats_expected = self._received_of_revision
        return self._watch_from(self.next_revision)

    def _watch_from(self, revision: int) -> Replies:
        arguments = {"prefix": self._prefix, "revision": revision}
        return self._open_stream(self._calls.key_procedure("watch"), arguments)

    async def _check_store_is_not_behind(self) -> None:
        """Raise ``Gone`` if the store's revisions have started again. The node would silently wait for ours."""
        async with self._watch_from(0) as replies:
            store_revision = decode_reply(await anext(replies), _WatchReply).revision - 1
        if store_revision + 1 < self.next_revision:
            raise Gone(
                f"the store is back at revision {store_revision}, so it has been emptied or restored; "
                "read the keys again, and start a new watch"
            )

    def _accept(self, reply: Event) -> None:
        batch = decode_reply(reply, _WatchReply)
        if batch.epoch and self._epoch and batch.epoch != self._epoch:
            self._end_call()
            raise Gone("the store has been emptied or restored; read the keys again, and start a new watch")
        self._epoch = batch.epoch or self._epoch

        repeated = min(self._repeats_expected, len(batch.events))
        self._repeats_expected -= repeated
        changes = batch.events[repeated:]
        self._changes += changes

        if batch.revision != self.next_revision:
            self.next_revision = batch.revision
            self._received_of_revision = 0
        self._received_of_revision += sum(change.revision == batch.revision for change in changes)
        self._has_started = True

        is_first_reply = self._awaits_first_reply
        self._awaits_first_reply = False
        if is_first_reply and self._calls.session != self._checked_session:
            # The call has waited for a new session, which may be with another store. The next call checks that.
            self._end_call()

    def _has_item(self) -> bool:
        return bool(self._changes)

    def _take_item(self) -> T:
        return self._convert(self._changes.popleft())


def to_change(value_type: Any, pair: StoredPair) -> Change[Any]:
    """Return a change whose value is a ``value_type``. Raises ``BadBody``."""
    deleted = pair.type == "delete"
    value = None if deleted else pair.decode(value_type)
    return Change(pair.key, value, deleted, pair.revision, pair.version, pair.lease)
