"""Runs the queues of the Raft groups that this node leads.

A new leader takes over a group's queues once its store has caught up with all acknowledged writes. It stops running
them as soon as it loses leadership.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.cluster.slots.interfaces import AppliedEntry
from relay.cluster.slots.manager import SlotGroup, SlotManager
from relay.errors import RelayError
from relay.interfaces.records import QueuePut, QueueSettlement, QueueState
from relay.interfaces.slot_commands import ImportRecords, Pause, PurgeQueue, Puts, Settles

log = Logger()

RETRY_S = 0.1
"""The delay before retrying if the store cannot catch up."""


class QueueRunner(Protocol):
    """The component that runs queues, implemented in ``relay.core.queues.cluster.failover``."""

    def take_over(self, states: Sequence[QueueState], term: int) -> None:
        """Start running these queues, whose group this node leads in ``term``."""

    def hand_over(self, theirs: Callable[[str, str], bool]) -> None:
        """Stop running the queues for which ``theirs(realm, name)`` is true."""

    def on_late_put(self, put: QueuePut) -> None:
        """Handle a message that the previous leader proposed and that has now been stored."""

    def on_late_settlement(self, settle: QueueSettlement) -> None:
        """Handle the settlement of a message (such as an acknowledgement) that the previous leader proposed."""

    def on_late_purge(self, realm: str, queue: str) -> None:
        """Handle a purge that the previous leader proposed."""

    def paused(self, realm: str, queue: str, paused: bool) -> None:
        """Handle a pause or resumption that the previous leader proposed."""

    def check_leaders(self) -> None:
        """Check for changed queue leaders."""


class LedQueues:
    """Starts and stops queues as leadership changes. ``running_groups`` holds the groups whose queues run here."""

    def __init__(self, slots: SlotManager, runner: QueueRunner, clock: IReactorTime) -> None:
        self.running_groups: set[int] = set()
        self._taking_over: set[int] = set()
        self._slots = slots
        self._runner = runner
        self._clock = clock
        slots.on_leader.append(lambda number: clock.callLater(0, self._leader_changed, number))
        slots.on_foreign_entry.append(self._foreign_entry_applied)

    def _leader_changed(self, number: int) -> None:
        """Handle a change of a group's leader."""
        slot = next((slot for slot in self._slots if slot.number == number), None)
        if slot is None or not self._slots.is_serving:
            return

        if slot.group.leading and number not in self.running_groups | self._taking_over:
            self._taking_over.add(number)
            self._take_over(slot)
        elif not slot.group.leading and number in self.running_groups:
            self.running_groups.discard(number)
            self._runner.hand_over(lambda realm, name: self._slots.group_for(realm, name) is slot)
        self._runner.check_leaders()

    def _take_over(self, slot: SlotGroup) -> None:
        """Take over a group's queues once the local store is up to date."""

        def caught_up(error: RelayError | None) -> None:
            if error is None:
                slot.store.queues.states(states_loaded)
            else:
                states_loaded(error)

        def states_loaded(states: Sequence[QueueState] | RelayError) -> None:
            self._taking_over.discard(slot.number)
            # Leadership can be lost while the states are being read, and then there was nothing to hand over yet.
            if not slot.group.leading:
                return
            if isinstance(states, RelayError):
                log.info("queues of group {group} are not available yet: {error}", group=slot.number, error=str(states))
                self._clock.callLater(RETRY_S, self._leader_changed, slot.number)
                return

            self.running_groups.add(slot.number)
            self._runner.take_over(states, slot.group.term)
            self._runner.check_leaders()

        slot.catch_up(caught_up)

    def _foreign_entry_applied(self, slot: SlotGroup, entry: AppliedEntry) -> None:
        """Handle an applied entry that another node or an import proposed."""
        # The previous leader may still be retrying proposals, which then reach the log after the takeover.
        if slot.number not in self.running_groups or entry.command is None:
            return
        operation = entry.command.operation
        if type(operation) is Pause:
            self.notify_runner(operation)
        elif type(operation) is PurgeQueue:
            self._runner.on_late_purge(operation.realm, operation.queue)
        elif type(operation) in (Puts, Settles):
            for change in entry.batch:
                self.notify_runner(change)
        elif type(operation) is ImportRecords:
            for change in entry.result.changes:
                self.notify_runner(change)

    def notify_runner(self, change: QueuePut | QueueSettlement | Pause) -> None:
        """Notify the ``QueueRunner`` of a change that another node made to a queue that runs here."""
        if type(change) is Pause:
            self._runner.paused(change.realm, change.queue, change.paused)
        elif type(change) is QueuePut and change.error is None and not change.repeated:
            self._runner.on_late_put(change)
        elif type(change) is QueueSettlement and change.error is None:
            self._runner.on_late_settlement(change)
