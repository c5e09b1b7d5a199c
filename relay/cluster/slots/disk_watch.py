"""Handles a full disk, and frees the space that idle Raft groups occupy in the log.

All groups share one log, which deletes its segments oldest first. A group takes snapshots only when it gets new
entries. An idle group would therefore keep its segment, and all later segments, from ever being deleted. ``make_room``
appends a no-op entry to such a group and then takes a snapshot.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from functools import partial
from typing import TYPE_CHECKING

from relay.cluster.kv.commands import Txn
from relay.errors import RelayError
from relay.interfaces import IRaftGroup
from relay.interfaces.slot_commands import ForgetKeys

if TYPE_CHECKING:
    from relay.cluster.coordination.kv_client import KeyValueClient
    from relay.cluster.slots.manager import SlotGroup


class DiskWatch:
    """Rejects requests and transfers leadership to other nodes while this node's disk is full.

    The replica stores cannot skip log entries, so they wait for free space. This class keeps clients and other nodes
    from having to wait with them.
    """

    def __init__(self) -> None:
        self._log_was_full = False

    def look(self, slots: Sequence[SlotGroup], log_full: str | None) -> None:
        """Check whether the disk is full.

        ``log_full`` takes effect only if it is true in two consecutive checks, because a snapshot may free space in
        between.
        """
        store_full = next((each.view.full for each in slots if each.view.full), "")
        lasting, self._log_was_full = self._log_was_full, log_full is not None
        why = store_full or (f"this node's log is full: {log_full}" if lasting and log_full else "")
        for slot in slots:
            if store_full and slot.group.leading:
                slot.group.transfer(0, _nothing)  # this moves its queues too; MultiRaft does it for a full log
            slot.refuse(why)


def make_room(slots: Collection[SlotGroup], keys: KeyValueClient, holding: Container[int], log_bytes: int) -> None:
    """Take snapshots of the groups in ``holding``, which prevent the oldest log segment from being deleted.

    Nothing is done while the log is no larger than the groups need for members that fall behind.
    """
    if log_bytes < sum(slot.group.log_allowance_bytes for slot in slots):
        return
    for slot in slots:
        if slot.number in holding:
            slot.line.send(ForgetKeys(0), partial(_applied, slot.group))
    if keys.group.number in holding:
        keys.propose_unnumbered(Txn(()), partial(_applied, keys.group))


def _applied(group: IRaftGroup, result: object, error: RelayError | None) -> None:
    if error is None:  # otherwise it is retried at a later check
        group.take_snapshot(_nothing)


def _nothing(index: object, error: RelayError | None) -> None:
    """Ignore the outcome; failures are logged elsewhere."""
