"""What each member of a room is sent after a step.

A picture says what has changed since the newest one that its client has confirmed. So any may be lost, replaced by a
newer one or overtaken, and nobody has to ask for anything again; who has confirmed none gets the whole state.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.rooms import Member
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.rooms import STATE, UNCONFIRMED_MAX, State, StateUpdate, changes

FLAGS: Final = kinds.UNRELIABLE | kinds.LATEST

_encode: Final = msgspec.json.Encoder().encode


class MemberState:
    """A member as its stage knows it. ``seq`` and ``value``: its newest input; ``taken``: the last that the room got.
    ``since``: when it went away."""

    __slots__ = ("base", "key", "member", "news", "sent", "seq", "session", "since", "taken", "told", "value")

    def __init__(self, member: Member, session: str, key: str) -> None:
        self.member = member
        self.session = session
        self.key = key
        self.since = 0.0
        self.value: Any = None
        self.seq = self.taken = self.base = 0
        self.sent: dict[int, State] = {}
        """By tick: the confirmed picture, and those after it."""
        self.told: tuple[int, State] | None = None
        """``taken`` and the state of the last picture; ``news``: the tick since which pictures have said just that."""
        self.news = 0

    def confirmed(self, tick: int) -> None:
        """Its client has the picture of ``tick``."""
        if tick > self.base and tick in self.sent:
            self.base = tick
            self.sent = {each: state for each, state in self.sent.items() if each >= tick}


def plain(state: object) -> State:
    """A copy of ``state`` as JSON has it. Raises ``TypeError``."""
    found = msgspec.to_builtins(state, str_keys=True)
    if type(found) is not dict:
        raise TypeError(f"the state of a room is a dictionary or a struct, not {type(state).__name__}")
    return found


class SnapshotEncoder:
    """Those of one tick. Members who see the same and have the same share the work."""

    def __init__(self, room: str, tick: int, now: float, whole: bool) -> None:
        self._room = room
        self._tick = tick
        self._now = round(now, 4)
        self._whole = whole
        self._made: dict[tuple[int, int], tuple[msgspec.Raw, list[tuple[str, ...]], object]] = {}

    def of(self, sitter: MemberState, view: State) -> Message | None:
        """None: its client has all that there is to know."""
        sent = sitter.sent
        old = sent.get(sitter.base)
        if sitter.told != (sitter.taken, view):
            sitter.told, sitter.news = (sitter.taken, view), self._tick
        elif sitter.base >= sitter.news:
            return None
        if len(sent) > UNCONFIRMED_MAX:
            sent.clear()
            old = None
        if self._whole:
            old = None
        made = self._made.get((id(old), id(view)))
        if made is None:
            gone: list[tuple[str, ...]] = []
            state = msgspec.Raw(_encode(view if old is None else changes(old, view, gone)))
            made = self._made[id(old), id(view)] = state, gone, (old, view)  # kept, so that the ids stay theirs
        sent[self._tick] = view
        base = 0 if old is None else sitter.base
        picture = StateUpdate(
            self._room, sitter.member.id, self._tick, self._now, made[0], base, made[1] or (), sitter.taken
        )
        return Message(kinds.PUSH, STATE, _encode(picture), kinds.JSON, FLAGS, 0, {kinds.CONFLATION_KEY: self._room})
