"""Replicates persistent sessions through Raft. A hash of the session's device selects the Raft group.

Each batch of changes is split into commands for the groups concerned. The results of the batches are reported in the
order in which the batches were submitted.

Each session has a *holder*, which is the process that serves it. A holder is identified by the prefix of the session
IDs that it issues. ``orphaned_sessions`` finds a new holder when that process is lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from msgspec import structs
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from zope.interface import implementer

from relay.cluster.slots.batching import COMMAND_BYTES_MAX, COMMAND_ITEMS_MAX
from relay.cluster.slots.interfaces import AppliedEntry
from relay.cluster.slots.manager import SlotGroup, SlotManager
from relay.cluster.slots.orphaned_sessions import OrphanAdopter, group_for_device
from relay.errors import RelayError
from relay.interfaces.records import (
    _JOURNAL_PART,
    POSITIONS_PART,
    OwnedSession,
    SessionChange,
    StoredSession,
)
from relay.interfaces.slot_commands import AdoptSessions, SessionRow, UpdateSessions
from relay.interfaces.storage import ISessionHolder, ISessionStore, ISharedSessions
from relay.internode.exchange import MessageExchange

log = Logger()

ROW_BYTES: Final = 1024
"""The maximum number of bytes that a session adds to a command, in addition to its state (``parts``) and messages.

It allows for names of up to 255 bytes each.
"""
MESSAGE_BYTES: Final = 24

Device = tuple[str, str, str]
Done = Callable[[RelayError | None], None]


class _Batch:
    """A batch of changes whose result has not been reported yet. ``remaining`` counts its pending commands."""

    __slots__ = ("done", "error", "remaining")

    def __init__(self, done: Done) -> None:
        self.done = done
        self.error: RelayError | None = None
        self.remaining = 1


class _CommandPacker:
    """Packs one group's changes into commands of about ``limit`` bytes.

    A frame that several sessions share is stored only once per command.
    """

    def __init__(self, holder: str, limit: int, frame_bytes_max: int) -> None:
        self.commands = [UpdateSessions(holder, [], [])]
        self.size = 0
        self._limit = limit
        self._frame_bytes_max = frame_bytes_max
        self._bytes_left = limit
        self._frame_indexes: dict[int, int] = {}

    def add(self, change: SessionChange, is_new: bool) -> None:
        """Add a change. If its messages do not fit, they continue in the next command.

        In that case, the session's positions in channel histories are written after all of its messages. Even if only
        some of the commands are stored, the stored positions are then never ahead of the stored messages.
        """
        size = ROW_BYTES + sum(len(name) + len(value) + MESSAGE_BYTES for name, value in change.parts.items())
        row = SessionRow(
            change.number, change.owner, is_new, change.parts, [], change.done, change.ends_ms, change.ended
        )
        self._reserve(size)
        self.commands[-1].rows.append(row)

        first_row = row
        for position, frame in change.messages:
            if len(frame) > self._frame_bytes_max:
                continue  # too large to replicate, so it stays in memory only
            frame_bytes = 0 if id(frame) in self._frame_indexes else len(frame)
            started_command = self._reserve(MESSAGE_BYTES + frame_bytes)
            if started_command:
                row = SessionRow(change.number, messages=[], ends_ms=change.ends_ms)
                self.commands[-1].rows.append(row)
                self._bytes_left = self._limit - ROW_BYTES - len(frame)

            frames = self.commands[-1].frames
            frame_index = self._frame_indexes.setdefault(id(frame), len(frames))
            if frame_index == len(frames):
                frames.append(frame)
            row.messages.append((position, frame_index))

        if row is first_row:
            return
        positions = {
            name: value for name, value in change.parts.items() if name.startswith((POSITIONS_PART, _JOURNAL_PART))
        }
        if positions:
            first_row.parts = {name: value for name, value in change.parts.items() if name not in positions}
            self._reserve(size)
            self.commands[-1].rows.append(SessionRow(change.number, parts=positions, ends_ms=change.ends_ms))

    def _reserve(self, size: int) -> bool:
        """Reserve ``size`` bytes, and return whether that started a new command."""
        last = self.commands[-1]
        is_full = bool(last.rows) and (size > self._bytes_left or len(last.rows) >= COMMAND_ITEMS_MAX)
        if is_full:
            self.commands.append(UpdateSessions(last.holder, [], []))
            self._bytes_left = self._limit
            self._frame_indexes = {}
        self._bytes_left -= size
        self.size += size
        return is_full


@implementer(ISharedSessions)
class SlotSessions:
    """The replicated session store.

    Args:
        holder: Identifies this process as a holder of sessions.
        local_store: The local session store that the node used before it replicated sessions. Its sessions are migrated
            to this store.
    """

    def __init__(
        self,
        slots: SlotManager,
        exchange: MessageExchange,
        clock: IReactorTime,
        holder: str,
        first: int,
        command_bytes_max: int,
        local_store: ISessionStore | None = None,
    ) -> None:
        self.first = first
        self.on_lost: list[Callable[[int], object]] = []
        """Called with the number of each session that another node has adopted."""
        self._slots = slots
        self._holder = holder
        self._bytes_max = command_bytes_max
        self._local_store = local_store
        self._unmigrated: dict[int, int] = {}
        """For each session that is still only in the old local store (``local_store``), its number in that store."""
        self._devices: dict[int, Device] = {}
        """The device of each session held here, which determines its group."""
        self._unreplicated: set[int] = set()
        """The sessions held here that may not be replicated yet."""
        self._batches: deque[_Batch] = deque()
        self._core: ISessionHolder | None = None
        self.orphans = OrphanAdopter(slots, exchange, clock, holder, self._adopted)
        slots.on_foreign_entry.append(self._foreign_entry_applied)

    def serve(self, core: ISessionHolder) -> None:
        """Report adopted and lost sessions to ``core``. Start ``orphans`` to adopt those of lost holders."""
        self._core = core

    # --- ISharedSessions --------------------------------------------------------------------------------------------

    @property
    def troubled(self) -> bool:
        """Whether there may be orphaned sessions."""
        return self.orphans.may_have_orphans

    def claim(
        self, device: Device, done: Callable[[OwnedSession | RelayError | None], object], abandoned: int = 0
    ) -> None:
        """Find a device's session, and adopt it if its holder is lost.

        ``abandoned`` is the number of a session that no process is serving any more, or 0. If that is the device's
        session, it is adopted even if its recorded holder is reachable.
        """
        self.orphans.claim(device, done, abandoned)

    def take(self) -> Sequence[StoredSession]:
        """Return the sessions in the old local store, with new numbers.

        Each session remains in that store until it has been replicated.
        """
        sessions = () if self._local_store is None else self._local_store.take()
        renumbered = dict(enumerate(sessions, self.first + 1))
        self._unmigrated = {number: session.number for number, session in renumbered.items()}
        return [structs.replace(session, number=number) for number, session in renumbered.items()]

    def change(self, batch: Sequence[SessionChange], done: Done, holder: str = "") -> None:
        """Replicate a batch of changes. Pass ``holder`` to act for another worker of this node."""
        pending = _Batch(done)
        self._batches.append(pending)
        try:
            for slot, command in self._build_commands(batch, holder or self._holder):
                pending.remaining += 1
                updated = {row.number for row in command.rows if row.owner is None}
                unconfirmed = updated & self._unreplicated
                slot.proposer.send(command, partial(self._stored, pending, command, unconfirmed))
        except RelayError as error:
            pending.error = error
        self._command_done(pending)

    def _build_commands(
        self, batch: Sequence[SessionChange], holder: str
    ) -> Iterator[tuple[SlotGroup, UpdateSessions]]:
        """Yield the commands for a batch, with their groups. Raises ``RelayError``."""
        groups: dict[int, tuple[SlotGroup, _CommandPacker]] = {}
        for change in batch:
            if change.owner is not None and change.number not in self._devices:
                _, realm, user, device = change.owner
                self._devices[change.number] = realm, user, device
                self._unreplicated.add(change.number)
            elif change.ended:
                self._delete_local_copy(change.number)

        held_changes = [change for change in batch if change.number in self._devices]
        limit = min(COMMAND_BYTES_MAX, self._bytes_max // 2)
        for change in held_changes:
            slot = group_for_device(self._slots, self._devices[change.number])
            if slot.number not in groups:
                groups[slot.number] = slot, _CommandPacker(holder, limit, self._bytes_max - 2 * ROW_BYTES)
            _, packer = groups[slot.number]
            packer.add(change, is_new=change.number in self._unreplicated)

        refusal = None
        for slot, packer in groups.values():
            has_messages = any(command.frames for command in packer.commands)
            try:
                slot.check_writable("", packer.size if has_messages else 0)
            except RelayError as error:
                refusal = error
                continue
            for command in packer.commands:
                yield slot, command
        if refusal is not None:
            raise refusal

    def _stored(
        self,
        batch: _Batch,
        command: UpdateSessions,
        unconfirmed: set[int],
        entry: AppliedEntry | None,
        error: RelayError | None,
    ) -> None:
        """Handle a finished command.

        ``unconfirmed`` holds the numbers of the sessions that the command updates although their first write had not
        been confirmed. The command's result lists the sessions that this process has lost, but those in ``unconfirmed``
        are ignored, because the group may simply not have stored them yet.
        """
        if entry is None:
            batch.error = error
        else:
            for row in command.rows:
                if row.ended:
                    self._devices.pop(row.number, None)
                if row.ended or (row.first and row.owner is not None):
                    self._unreplicated.discard(row.number)
                    self._delete_local_copy(row.number)
            self._sessions_lost([number for number in entry.result if number not in unconfirmed])
        self._command_done(batch)

    def _command_done(self, batch: _Batch) -> None:
        batch.remaining -= 1
        while self._batches and not self._batches[0].remaining:
            oldest = self._batches.popleft()
            oldest.done(oldest.error)

    def _delete_local_copy(self, number: int) -> None:
        local_number = self._unmigrated.pop(number, None)
        if local_number is not None and self._local_store is not None:
            self._local_store.change([SessionChange(local_number, ended=True)], lambda error: None)

    # --- other holders ----------------------------------------------------------------------------------------------

    def _foreign_entry_applied(self, slot: SlotGroup, entry: AppliedEntry) -> None:
        operation = None if entry.command is None else entry.command.operation
        if type(operation) is AdoptSessions:
            self._sessions_lost(entry.result)

    def _sessions_lost(self, numbers: Sequence[int]) -> None:
        assert self._core is not None
        for number in numbers:
            if self._devices.pop(number, None) is not None:
                self._core.lost(number)
                for callback in self.on_lost:
                    callback(number)

    def _adopted(self, session: StoredSession) -> None:
        assert self._core is not None
        self._devices[session.number] = session.realm, session.user, session.device
        try:
            self._core.adopt(session)
        except Exception:  # noqa: BLE001 - one unreadable session must not affect the others
            log.failure("taking over the session of {device!r} of {user!r}", device=session.device, user=session.user)
            self.change([SessionChange(session.number, ended=True)], lambda error: None)
