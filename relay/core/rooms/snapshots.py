"""Delta-encodes the state snapshots that a room's members receive after each step.

Each snapshot contains the changes since the latest snapshot that the client has acknowledged. Snapshots may therefore
be lost, replaced or reordered without any retransmission. A client that has not acknowledged any snapshot receives the
full state.

Without ``view``, a room makes one copy of its state for each step, and encodes one delta for each tick that its members
have confirmed. A snapshot is marked with an internal field, so that the JSON encoding of frames does not parse it
again. No frame can carry that mark, so a snapshot from another process is checked like any other body.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.core.rooms.state_deltas import compute_delta, is_nested_within, values_differ
from relay.core.rooms.state_tables import encode_state
from relay.rooms import Member
from relay.wire import kinds
from relay.wire.message import Fields, Message
from relay.wire.rooms import STATE, UNCONFIRMED_MAX, State, StateUpdate

FLAGS: Final = kinds.UNRELIABLE | kinds.LATEST
SHALLOW_DEPTH_MAX: Final = 32
"""A state that is nested no deeper is marked, so that the JSON encoding of frames need not check it again."""


class MemberState:
    """The runner's record of one member: its session, its input and the snapshots sent to it.

    Attributes:
        seq: The sequence number of the member's latest input. The input itself is in ``value``.
        applied_seq: The sequence number of the last input passed to the room.
        join_id: The ID of the join that took the seat, or "".
        is_user_verified: Whether the user was authenticated when the seat was taken.
        since: When the member disconnected.
        base: The tick of the latest snapshot that the member's client has acknowledged.
        final_view: What the member sees of the final state, once the room is closing.
        last_rate: The rate that was last sent to the member's client, or 0 if that is unknown.
        rate_tick: The tick at which it changed. Snapshots repeat the rate until the client acknowledges one of them.
    """

    __slots__ = (
        "applied_seq",
        "base",
        "changed_tick",
        "final_view",
        "is_user_verified",
        "join_id",
        "key",
        "last_rate",
        "last_seq",
        "last_view",
        "member",
        "rate_tick",
        "sent",
        "seq",
        "session",
        "since",
        "value",
    )

    def __init__(self, member: Member, session: str, key: str) -> None:
        self.member = member
        self.session = session
        self.key = key
        self.join_id = ""
        self.is_user_verified = False
        self.since = 0.0
        self.value: Any = None
        self.final_view: State | None = None
        self.seq = self.applied_seq = self.base = 0
        self.sent: dict[int, State] = {}
        """The acknowledged snapshot and all later ones, by tick."""
        self.last_seq = 0
        self.last_view: State | None = None
        """The value of ``applied_seq`` and the room state as of the latest snapshot.

        ``changed_tick`` is the tick at which this pair last changed.
        """
        self.changed_tick = 0
        self.last_rate = 0.0
        self.rate_tick = 0

    def announce_rate(self, rate: float, tick: int) -> None:
        """Send a new rate with the snapshot for ``tick``, even if the state has not changed."""
        self.last_rate = rate
        self.rate_tick = self.changed_tick = tick

    def confirmed(self, tick: int) -> None:
        """Record that the client has received the snapshot for ``tick``."""
        if tick > self.base and tick in self.sent:
            self.base = tick
            for sent_tick in list(self.sent):
                if sent_tick < tick:
                    del self.sent[sent_tick]


def encode_first_snapshot(room: str, member: Member, tick: int, now: float, view: State) -> Message:
    """Return a reliable message with the whole state, for a member that has joined between two steps.

    It must not become the base of a delta, because a returning client may have a different state for the same tick.
    """
    snapshot = StateUpdate(room, member.id, tick, round(now, 4), view)
    return Message(kinds.PUSH, STATE, encode_state(snapshot), kinds.JSON)


class SnapshotEncoder:
    """Encodes the snapshots of one tick.

    Members share one encoded delta if they see the same state and last acknowledged the same snapshot.
    """

    def __init__(self, room: str, tick: int, now: float, whole: bool) -> None:
        self._room = room
        self._tick = tick
        self._now = round(now, 4)
        self._whole = whole
        self._cache: dict[tuple[int, int], tuple[msgspec.Raw, list[tuple[str, ...]], Fields, object]] = {}
        self._last_comparison: tuple[State | None, State | None, bool] = (None, None, False)

    def encode_for(self, occupant: MemberState, view: State) -> Message | None:
        """Return the snapshot message for a member, or None if its client is up to date."""
        sent = occupant.sent
        old = sent.get(occupant.base)
        has_changed = occupant.last_seq != occupant.applied_seq or self._differ(occupant.last_view, view)
        occupant.last_seq = occupant.applied_seq
        occupant.last_view = view
        if has_changed:
            occupant.changed_tick = self._tick
        elif occupant.base >= occupant.changed_tick:
            return None

        if len(sent) > UNCONFIRMED_MAX:
            sent.clear()
            old = None
        if self._whole:
            old = None

        encoded = self._cache.get((id(old), id(view)))
        if encoded is None:
            removed: list[tuple[str, ...]] = []
            state = view if old is None else compute_delta(old, view, removed)
            fields: Fields = {kinds.CONFLATION_KEY: self._room}
            if is_nested_within(state, SHALLOW_DEPTH_MAX):
                fields[kinds._OWN_JSON] = True
            # The entry refers to both states, or another member's view could get the same id() and so this delta.
            encoded = self._cache[id(old), id(view)] = msgspec.Raw(encode_state(state)), removed, fields, (old, view)

        delta, removed_paths, fields, _ = encoded
        sent[self._tick] = view
        base = 0 if old is None else occupant.base
        snapshot = StateUpdate(
            self._room,
            occupant.member.id,
            self._tick,
            self._now,
            delta,
            base,
            removed_paths or (),
            occupant.applied_seq,
            occupant.last_rate if occupant.base < occupant.rate_tick else 0,
        )
        return Message(kinds.PUSH, STATE, encode_state(snapshot), kinds.JSON, FLAGS, 0, fields)

    def _differ(self, old: State | None, new: State) -> bool:
        """Compare two states. Members who see the same state ask about the same pair, which is compared once."""
        last_old, last_new, differ = self._last_comparison
        if old is not last_old or new is not last_new:
            differ = values_differ(old, new)
            self._last_comparison = (old, new, differ)
        return differ
