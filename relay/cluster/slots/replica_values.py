"""Keeps a node's table complete in the last values that the Raft groups store.

These are the values of durable histories and of channels without a history. The table follows the log, and is replaced
with the replica's values after a start, or when a snapshot has skipped a part of the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay.core.last_values.copies import TablePart, wait_for_deliveries
from relay.errors import RelayError, Unavailable
from relay.interfaces.records import LastValue

if TYPE_CHECKING:
    from relay.cluster.slots.manager import SlotGroup, SlotManager
    from relay.core.hub import Hub
    from relay.core.last_values.replicated import ReplicatedLastValues

LEADER_SEARCH_S: Final = 2.0
"""After this time, a starting node that knows of no leader has nobody to catch up with."""


class ReplicaValues:
    """The ``Authority`` for the last values in the Raft logs."""

    def __init__(self, hub: Hub, values: ReplicatedLastValues, slots: SlotManager) -> None:
        self._hub = hub
        self._values = values
        self._slots = slots
        self._parts: dict[SlotGroup, TablePart] = {}
        self._searching_until_s = 0.0
        values.table.completeness.add(self)
        values.table.completeness.delay_readers_while(self._is_catching_up)
        slots.on_skipped.append(lambda is_affected: self._invalidate())

    def start(self) -> None:
        """Start catching up. Call this once the stored values have been loaded."""
        self._searching_until_s = self._hub.clock.seconds() + LEADER_SEARCH_S
        for slot in self._slots:
            self._parts[slot] = TablePart(self._hub, self._values, partial(self._covers, slot), partial(_read, slot))
        self._invalidate()

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the table has every value that any node has acknowledged so far."""
        if not self._parts:
            raise Unavailable("this node has not loaded its last values yet")
        for slot in self._parts:
            await _catch_up(slot)
        await wait_for_deliveries(self._hub)
        for part in self._parts.values():
            part.check()

    def _is_catching_up(self) -> bool:
        if not self._parts:
            return True
        behind = [slot for slot, part in self._parts.items() if not part.has_loaded and not slot.caught_up]
        is_searching = self._hub.clock.seconds() < self._searching_until_s
        return any(is_searching or slot.group.leader for slot in behind)

    def _invalidate(self) -> None:
        for part in self._parts.values():
            part.invalidate()

    def _covers(self, slot: SlotGroup, realm: str, channel: str) -> bool:
        table = self._values.table
        kind = table.history_kind(channel)
        is_in_log = kind == "durable" or (not kind and table.store is not None)
        return is_in_log and self._slots.is_serving and self._slots.group_for(realm, channel) is slot


async def _catch_up(slot: SlotGroup) -> None:
    caught_up: Deferred[None] = Deferred()
    slot.catch_up(lambda error: caught_up.callback(None) if error is None else caught_up.errback(error), flush=False)
    await caught_up


async def _read(slot: SlotGroup) -> Sequence[LastValue]:
    await _catch_up(slot)
    reading: Deferred[Sequence[LastValue] | RelayError] = Deferred()
    slot.store.last_values.try_read(reading.callback)
    values = await reading
    if isinstance(values, RelayError):
        raise values
    if slot.store.damage:
        raise Unavailable(slot.store.damage)
    return values
