"""Keeps a node with a full disk from blocking others, and keeps idle Raft groups from pinning the shared log.

The log deletes its segments oldest first. A group takes snapshots only as it grows, so an idle one would pin its last
segment and all later ones. ``make_room`` appends a no-op entry to such a group and then takes a snapshot.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from relay.errors import RelayError
from relay.interfaces.slot_commands import ForgetKeys

if TYPE_CHECKING:
    from relay.cluster.slots.manager import SlotGroup


class DiskWatch:
    """Rejects requests and transfers leadership while the disk is full.

    The replica stores must wait for space, because they cannot skip entries, but clients and other nodes should not.
    """

    def __init__(self) -> None:
        self._log_was_full = False

    def look(self, slots: Sequence[SlotGroup], log_full: str | None) -> None:
        """Check for a full disk. ``log_full`` counts only on the second check in a row, as a snapshot may free space.
        """
        store_full = next((each.view.full for each in slots if each.view.full), "")
        lasting, self._log_was_full = self._log_was_full, log_full is not None
        why = store_full or (f"this node's log is full: {log_full}" if lasting and log_full else "")
        for slot in slots:
            if store_full and slot.group.leading:
                slot.group.transfer(0, _nothing)  # this moves its queues too; MultiRaft does it for a full log
            slot.refuse(why)


def make_room(slots: Iterable[SlotGroup], holding: Container[int], log_bytes: int) -> None:
    """Snapshot the groups in ``holding``, which pin the oldest segment, unless their store is larger than the log."""
    for slot in slots:
        if slot.number in holding and log_bytes >= slot.view.size_bytes:
            slot.line.send(ForgetKeys(0), partial(_applied, slot))


def _applied(slot: SlotGroup, entry: object, error: RelayError | None) -> None:
    if error is None:  # otherwise it is retried at a later check
        slot.group.take_snapshot(_nothing)


def _nothing(index: object, error: RelayError | None) -> None:
    """Ignore the outcome; failures are logged elsewhere."""
