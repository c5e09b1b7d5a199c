"""The table of the process that owns the node's store. It keeps no value for which the store has had no room.

A value is in the table, and so in views, before it is written. It is therefore refused at once if the store is full. A
write can still fail, because the value came from another worker, or because the room was taken meanwhile. The table
then returns to the stored value, and the subscribers are corrected.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.core.last_values.base import ChannelKey, content_of, decode_event
from relay.core.last_values.table import LastValueTable
from relay.errors import Full, RelayError

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.writes import Keep, OnWritten, ValueWriter
    from relay.interfaces import ILastValues
    from relay.interfaces.records import LastValue
    from relay.wire.message import Message

log = Logger()

LATE_WRITE_S: Final = 10.0
"""How long after its live event another worker's value may still reach the store."""


class StoredTable(LastValueTable):
    """A table whose values are written to ``store``, by the writer that ``create_writer`` returns."""

    def __init__(self, hub: Hub, create_writer: Callable[[Hub, Keep], ValueWriter], store: ILastValues) -> None:
        super().__init__(hub, create_writer(hub, self._keep), store.take)
        self._store = store
        self._reverted: dict[ChannelKey, float] = {}
        """When each channel recently returned to its stored value, unless it has had a publication since."""

    def publish(self, realm: str, event: Message, arrived: bool = False, is_will: bool = False) -> None:
        # Nobody could repeat a will, or an event that another process has already delivered.
        if event.body and not arrived and not is_will:
            refusal = self._store.refusal(len(event.body))
            if refusal:
                raise Full(refusal)

        super().publish(realm, event, arrived, is_will)
        if self._reverted:
            self._reverted.pop((realm, event.name), None)

    def sweep(self) -> None:
        super().sweep()
        if self._reverted:
            oldest = self._hub.clock.seconds() - LATE_WRITE_S
            self._reverted = {key: at for key, at in self._reverted.items() if at > oldest}

    def _keep(self, batch: Sequence[LastValue], done: OnWritten) -> None:
        last_change = self.changes

        def written(error: RelayError | None) -> None:
            if isinstance(error, Full):
                refused = [value for value in batch if value.frame]
                self._store.read_stored(refused, partial(self._revert, refused, last_change))
            elif error is None and self._reverted:
                self._reinstate(batch)
            done(error)

        self._store.keep(batch, written)

    def _revert(self, refused: list[LastValue], last_change: int, stored: Sequence[LastValue] | RelayError) -> None:
        if isinstance(stored, RelayError):
            log.warn("last values that were not stored remain until the node stops: {error}", error=str(stored))
            return

        for value, previous in zip(refused, stored, strict=True):
            entry = self.get(value.realm, value.channel)
            if entry is None or entry.number > last_change:
                continue
            if content_of(entry.event) == content_of(decode_event(value)):
                self.replace(previous, decode_event(previous) if previous.frame else None)
                self._reverted[value.realm, value.channel] = self._hub.clock.seconds()

    def _reinstate(self, batch: Sequence[LastValue]) -> None:
        """Adopt the stored values that were reverted in place of an equal one, which another worker wrote earlier."""
        for value in batch:
            if self._reverted.pop((value.realm, value.channel), None) is not None:
                self.replace(value, decode_event(value) if value.frame else None)
