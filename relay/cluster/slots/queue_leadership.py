"""Which queues this node runs: those of the groups that it leads.

    elected ─▶ its store has all that was acknowledged ─▶ the queues are taken over ─▶ ``open``
    another leads ─▶ handed over at once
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
from relay.interfaces.slot_commands import Pause, Puts, Settles

log = Logger(namespace="relay.cluster.slots.leading")

AGAIN_S = 0.1
"""Before a store that cannot catch up is asked again."""


class QueueRunner(Protocol):
    """Who runs the queues: ``relay.core.queues.cluster.failover``."""

    def take_over(self, states: Sequence[QueueState]) -> None:
        """They are this node's from now on."""

    def hand_over(self, theirs: Callable[[str, str], bool]) -> None:
        """Those for whose realm and name ``theirs`` is true are not, any more."""

    def came(self, put: QueuePut) -> None:
        """A message that the leader before had on its way is stored."""

    def gone(self, settle: QueueSettlement) -> None:
        """The same of a settlement."""

    def paused(self, realm: str, queue: str, paused: bool) -> None:
        """The same of a pause."""

    def look(self) -> None:
        """Other nodes may lead."""


class LedQueues:
    """One per node. ``open``: the groups whose queues run here."""

    def __init__(self, slots: SlotManager, runs: QueueRunner, clock: IReactorTime) -> None:
        self.open: set[int] = set()
        self._opening: set[int] = set()
        self._slots = slots
        self._runs = runs
        self._clock = clock
        slots.on_leader.append(lambda number: clock.callLater(0, self._changed, number))
        slots.on_other.append(self._other)

    def _changed(self, number: int) -> None:
        """A group has another leader, or none."""
        slot = next((each for each in self._slots if each.number == number), None)
        if slot is None:
            return
        if slot.group.leading and number not in self.open | self._opening:
            self._opening.add(number)
            self._open(slot)
        elif not slot.group.leading and number in self.open:
            self.open.discard(number)
            self._runs.hand_over(lambda realm, name: self._slots.of(realm, name) is slot)
        self._runs.look()

    def _open(self, slot: SlotGroup) -> None:
        """Take its queues over, when it is certain what is in them."""

        def caught_up(error: RelayError | None) -> None:
            if error is None:
                slot.view.queues.states(known)
            else:
                known(error)

        def known(states: Sequence[QueueState] | RelayError) -> None:
            self._opening.discard(slot.number)
            if not slot.group.leading:
                return
            if isinstance(states, RelayError):
                log.info("queues of group {group} are not available yet: {error}", group=slot.number, error=str(states))
                self._clock.callLater(AGAIN_S, self._changed, slot.number)
                return
            self.open.add(slot.number)
            self._runs.take_over(states)
            self._runs.look()

        slot.catch_up(caught_up)

    def _other(self, slot: SlotGroup, entry: AppliedEntry) -> None:
        """Something that another node had proposed was applied."""
        if slot.number not in self.open or entry.command is None:
            return
        operation = entry.command.operation
        if type(operation) is Pause:
            self.happened(operation)
        elif type(operation) in (Puts, Settles):
            for each in entry.batch:
                self.happened(each)

    def happened(self, what: QueuePut | QueueSettlement | Pause) -> None:
        """Something has become of a queue that runs here, and not by who runs it."""
        if type(what) is Pause:
            self._runs.paused(what.realm, what.queue, what.paused)
        elif type(what) is QueuePut and what.error is None and not what.repeated:
            self._runs.came(what)
        elif type(what) is QueueSettlement and what.error is None:
            self._runs.gone(what)
