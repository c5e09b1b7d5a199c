"""Moves persistent sessions to a live node when the process that held them is lost.

A session's *holder* is the process that serves it. Once a holder has been unreachable for ``UNREACHABLE_S``, the leader
of each Raft group adopts that holder's sessions in batches. If a client reconnects sooner, the node that it connects to
catches up with the log and adopts the session immediately.

If two nodes try to adopt the same session, the one whose command comes first in the Raft log succeeds. A holder may
turn out to be alive, having only been cut off by a network partition. When it catches up with the log, it learns that
it has lost its sessions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from relay.cluster.slots.interfaces import AppliedEntry
from relay.cluster.slots.manager import SlotGroup, SlotManager
from relay.errors import RelayError
from relay.interfaces.records import OwnedSession, StoredSession
from relay.interfaces.slot_commands import AdoptSessions
from relay.internode.exchange import MessageExchange
from relay.util.node_ids import NodeId

log = Logger()

UNREACHABLE_S: Final = 0.5
"""How long a holder must be unreachable before its sessions are adopted.

If the holder is alive and only its link has broken, the link is normally restored within this time.
"""
UNKNOWN_S: Final = 2.0
"""The delay before adopting the sessions of a holder that this node has never seen.

It is longer than ``UNREACHABLE_S`` because this node may have just started, and may still be connecting to the holder.
"""
ADOPTION_ALERT_S: Final = 2.0
"""How long after an adoption other nodes may still be unaware of the session's new location."""
POLL_INTERVAL_S: Final = 1.0
FAST_POLL_S: Final = 0.1
"""The shorter poll interval that applies while there may be orphaned sessions."""
SESSIONS_PER_COMMAND: Final = 100
"""The number of sessions adopted per command."""

Device = tuple[str, str, str]


def group_for_device(slots: SlotManager, device: Device) -> SlotGroup:
    """Return the group that stores the session of a realm, user and device. Raises ``Unavailable``."""
    realm, user, name = device
    return slots.group_for(realm, f"{user}\0{name}")


class OrphanAdopter:
    """Makes this process the holder of sessions whose previous holder is lost.

    ``holder`` identifies this process. ``adopted`` is called with each session that it adopts.
    """

    def __init__(
        self,
        slots: SlotManager,
        exchange: MessageExchange,
        clock: IReactorTime,
        holder: str,
        adopted: Callable[[StoredSession], object],
    ) -> None:
        self._slots = slots
        self._peers = exchange.peers
        self._clock = clock
        self._holder = holder
        self._on_adopted = adopted
        self._adoption_deadlines: dict[int, dict[str, float]] = {}
        """For each group, the unreachable holders and when their sessions will be adopted."""
        self._reachable_holders: dict[int, set[str]] = {}
        """For each group, the holders that were reachable at the last poll."""
        self._unchecked_groups: set[int] = set()
        """The groups that have not been checked since a node was lost."""
        self._adopting_groups: set[int] = set()
        self._adopting_sessions: set[int] = set()
        """The sessions whose adoption is in flight."""
        self._alert_until_s = 0.0
        self._poll_call: IDelayedCall | None = None
        exchange.add_peer_callbacks(self._node_lost, lambda node: None)

    @property
    def may_have_orphans(self) -> bool:
        """Whether there may be orphaned sessions."""
        return bool(self._unchecked_groups) or self._clock.seconds() < self._alert_until_s

    def start(self) -> None:
        """Start polling, once the slot groups are running."""
        self._poll_call = self._clock.callLater(0, self._poll)

    def stop(self) -> None:
        """Stop adopting sessions."""
        if self._poll_call is not None:
            self._poll_call.cancel()
            self._poll_call = None

    def _is_reachable(self, holder: str) -> bool:
        return holder == self._holder or bool(self._peers.find_session_issuer(f"{holder}-"))

    # --- adoption by the leader -------------------------------------------------------------------------------------

    def _node_lost(self, node: NodeId) -> None:
        info = self._peers.by_node[node].info
        if self._poll_call is None or info is None:
            return
        for slot in self._slots:
            self._unchecked_groups.add(slot.number)
            self._reachable_holders.setdefault(slot.number, set()).add(info.prefix)
        self._poll_call.reset(0)

    def _poll(self) -> None:
        self._poll_call = self._clock.callLater(FAST_POLL_S if self.may_have_orphans else POLL_INTERVAL_S, self._poll)
        for slot in self._slots:
            slot.store.held_sessions.holders(partial(self._check_holders, slot))

    def _check_holders(self, slot: SlotGroup, holders: list[str] | RelayError) -> None:
        if isinstance(holders, RelayError) or self._poll_call is None:
            return

        now_s = self._clock.seconds()
        number = slot.number
        previously_reachable = self._reachable_holders.get(number, ())
        reachable = self._reachable_holders[number] = set(filter(self._is_reachable, holders))
        previous_deadlines = self._adoption_deadlines.get(number, {})
        deadlines: dict[str, float] = {}
        for holder in holders:
            if holder not in reachable:
                grace_s = UNREACHABLE_S if holder in previously_reachable else UNKNOWN_S
                deadlines[holder] = previous_deadlines.get(holder, now_s + grace_s)
        self._adoption_deadlines[number] = deadlines
        self._unchecked_groups.discard(number)
        if deadlines:
            self._alert_until_s = now_s + ADOPTION_ALERT_S

        lost_holder = next((holder for holder, at_s in deadlines.items() if at_s <= now_s), None)
        if lost_holder is None or not slot.group.leading or number in self._adopting_groups:
            return
        # A node that does not know the time cannot tell which of the sessions have expired.
        if not slot.supervisor.write_refusal():
            self._adopting_groups.add(number)
            self._adopt_next_batch(slot, lost_holder)

    def _adopt_next_batch(self, slot: SlotGroup, lost_holder: str) -> None:
        def sessions_listed(numbers: list[int] | RelayError) -> None:
            orphans = []
            if not isinstance(numbers, RelayError):
                orphans = [number for number in numbers if number not in self._adopting_sessions]
            if orphans and self._poll_call is not None and slot.group.leading and not self._is_reachable(lost_holder):
                self._adopt(slot, lost_holder, orphans, lambda: self._adopt_next_batch(slot, lost_holder))
            else:
                self._adopting_groups.discard(slot.number)

        slot.store.held_sessions.held_by(lost_holder, SESSIONS_PER_COMMAND, sessions_listed)

    def _adopt(self, slot: SlotGroup, lost_holder: str, numbers: list[int], callback: Callable[[], object]) -> None:
        """Propose an adoption, retrying until its outcome is known, so that no session is left without a holder.

        The adopted sessions are then read from the local replica. ``callback`` runs after the first attempt to
        read them, even if that attempt fails.
        """
        self._adopting_sessions.update(numbers)
        self._propose_adoption(slot, lost_holder, numbers, lambda: self._load_adopted(slot, numbers, callback))

    def _propose_adoption(
        self, slot: SlotGroup, lost_holder: str, numbers: list[int], on_known: Callable[[], object]
    ) -> None:
        def answered(entry: AppliedEntry | None, error: RelayError | None) -> None:
            if entry is None:
                # Retry with an empty command, only to learn the outcome. The holder may be back by then.
                self._clock.callLater(FAST_POLL_S, self._propose_adoption, slot, lost_holder, [], on_known)
            else:
                on_known()

        if self._poll_call is not None:
            slot.proposer.send(AdoptSessions(lost_holder, self._holder, numbers), answered)

    def _load_adopted(self, slot: SlotGroup, numbers: list[int], callback: Callable[[], object]) -> None:
        def sessions_read(result: list[StoredSession] | RelayError) -> None:
            if not isinstance(result, RelayError):
                self._adopting_sessions.difference_update(numbers)
                if self._poll_call is not None:
                    for session in result:
                        self._on_adopted(session)
            elif self._poll_call is not None:
                log.warn(
                    "reading {count} sessions that this node has adopted: {error}",
                    count=len(numbers),
                    error=str(result),
                )
                self._clock.callLater(POLL_INTERVAL_S, self._load_adopted, slot, numbers, lambda: None)
            callback()

        slot.store.held_sessions.read(numbers, self._holder, sessions_read)

    # --- adoption for a reconnecting client -------------------------------------------------------------------------

    def claim(
        self, device: Device, done: Callable[[OwnedSession | RelayError | None], object], abandoned: int = 0
    ) -> None:
        """Find a device's session, and adopt it if its holder is lost.

        ``abandoned`` is the number of a session that no process is serving any more, or 0. If that is the device's
        session, it is adopted even if its recorded holder is reachable.

        If a majority of the Raft group is unreachable, only a session that the local replica has is found. The result
        is otherwise an error, because the replica may be behind.
        """
        try:
            slot = group_for_device(self._slots, device)
        except RelayError as error:
            done(error)
            return

        def looked_up(lag_error: RelayError | None, result: list[OwnedSession] | RelayError) -> None:
            if isinstance(result, RelayError):
                done(result)
                return
            if not result:
                done(lag_error)
                return

            session = result[0]
            has_live_holder = session.number != abandoned and self._is_reachable(session.holder)
            if has_live_holder or session.number in self._adopting_sessions:
                done(session)
            elif lag_error is not None:
                done(lag_error)
            else:
                self._adopt(slot, session.holder, [session.number], lambda: done(session))

        def caught_up(lag_error: RelayError | None) -> None:
            slot.store.held_sessions.of_device(device, partial(looked_up, lag_error))

        slot.catch_up(caught_up)
