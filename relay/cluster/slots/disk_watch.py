"""Handles a full disk, and frees the space that idle Raft groups occupy in the log.

All groups share one log, which deletes its segments oldest first. A segment can be deleted only after every group with
entries in it has taken a snapshot, and a group takes snapshots only when it gets new entries. An idle group would
therefore prevent the deletion of a segment that holds its entries, and of all later segments. ``free_log_space``
appends a no-op entry to such a group and then takes a snapshot.

That keeps the log small in normal operation. A log that is full anyway takes no such entry, and ``MultiRaft`` frees it.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from functools import partial
from typing import TYPE_CHECKING

from relay.errors import RelayError
from relay.interfaces import IRaftGroup
from relay.interfaces.slot_commands import ForgetKeys
from relay.keys.kv.commands import Txn

if TYPE_CHECKING:
    from relay.cluster.slots.manager import SlotGroup
    from relay.keys.kv_client import KeyValueClient


class DiskWatch:
    """Rejects requests and transfers leadership to other nodes while this node's disk is full.

    A replica must apply every log entry, so it stalls until there is free space. This class prevents clients and other
    nodes from being stalled along with it.
    """

    def __init__(self) -> None:
        self._log_was_full = False

    def check(self, slots: Sequence[SlotGroup], log_full: str | None) -> None:
        """Check whether the disk is full, and make the groups in ``slots`` reject or accept requests accordingly.

        ``log_full`` is an error message if the Raft log cannot be written for lack of space, and None otherwise.
        Requests are rejected for that reason only if the log is full in two consecutive checks, because a snapshot may
        free space in between.
        """
        store_full = next((slot.store.full for slot in slots if slot.store.full), "")
        reason = store_full
        if not reason and log_full and self._log_was_full:
            reason = f"this node's log is full: {log_full}"
        self._log_was_full = log_full is not None

        for slot in slots:
            if store_full and slot.group.leading:
                slot.group.transfer(0, _noop)  # this moves its queues too; MultiRaft does it for a full log
            slot.set_refusal(reason)


def free_log_space(
    slots: Collection[SlotGroup], keys: KeyValueClient, pinning_groups: Container[int], log_bytes: int
) -> None:
    """Take snapshots of some Raft groups, so that the oldest segment of the log can be deleted.

    ``pinning_groups`` are the numbers of the groups that need that segment. ``log_bytes`` is the current size of
    the log.

    Each group is allowed to retain some log entries, so that a lagging member can catch up without a snapshot. This
    function does nothing until the log has reached the sum of those allowances.
    """
    if log_bytes < sum(slot.group.log_allowance_bytes for slot in slots):
        return
    for slot in slots:
        if slot.number in pinning_groups:
            slot.proposer.send(ForgetKeys(0), partial(_take_snapshot, slot.group))
    if keys.group.number in pinning_groups:
        compact_keys(keys)


def compact_keys(keys: KeyValueClient) -> None:
    """Append a no-op entry to a key-value store's Raft group, and then take a snapshot."""
    keys.propose_unnumbered(Txn(()), partial(_take_snapshot, keys.group))


def _take_snapshot(group: IRaftGroup, result: object, error: RelayError | None) -> None:
    if error is None:  # otherwise it is retried at a later check
        group.take_snapshot(_noop)


def _noop(index: object, error: RelayError | None) -> None:
    """Ignore the outcome; failures are logged elsewhere."""
