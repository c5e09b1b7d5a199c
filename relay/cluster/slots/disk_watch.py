"""Room on the disk: a node without any holds nobody up, and an idle group does not keep what busy ones wrote since.

The log lets go of its files oldest first. A group takes snapshots as it grows, so one that does not grow keeps its last
part, and all files behind it. It is given an entry that says nothing, and takes a snapshot behind that.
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
    """One per node. Its stores wait for room, as they may leave nothing out; its clients and the others must not."""

    def __init__(self) -> None:
        self._log_was_full = False

    def look(self, slots: Sequence[SlotGroup], log_full: str | None) -> None:
        """``log_full``: why writes wait for the log. That counts from the second look on: a snapshot may make room."""
        store_full = next((each.view.full for each in slots if each.view.full), "")
        lasting, self._log_was_full = self._log_was_full, log_full is not None
        why = store_full or (f"this node's log is full: {log_full}" if lasting and log_full else "")
        for slot in slots:
            if store_full and slot.group.leading:
                slot.group.transfer(0, _nothing)  # its queues go with it; with a full log the groups do so themselves
            slot.refuse(why)


def make_room(slots: Iterable[SlotGroup], holding: Container[int], log_bytes: int) -> None:
    """``holding``: the groups that keep the oldest file of a log of ``log_bytes``. A large store is copied only when
    the log has as much."""
    for slot in slots:
        if slot.number in holding and log_bytes >= slot.view.size_bytes:
            slot.line.send(ForgetKeys(0), partial(_applied, slot))


def _applied(slot: SlotGroup, entry: object, error: RelayError | None) -> None:
    if error is None:  # else it is tried again at a later look
        slot.group.take_snapshot(_nothing)


def _nothing(index: object, error: RelayError | None) -> None:
    """The log says what goes wrong."""
