"""Counts the rooms of each session, including those that it is still joining."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import attrs

if TYPE_CHECKING:
    from relay.core.sessions.session import Session


@attrs.define
class _UnfinishedJoins:
    """A session's joins that are under way.

    Attributes:
        settled_rooms: The rooms that the session entered before these joins, or through one that has finished.
        names: The name or pattern that each of them asks for.
    """

    settled_rooms: set[str]
    names: list[str] = attrs.Factory(list)


class SeatCounter:
    """Counts a room once, although its first message can put a session into it before the join has finished.

    Args:
        rooms_by_session: The rooms that each session is in.
    """

    def __init__(self, rooms_by_session: Mapping[Session, Collection[str]]) -> None:
        self._rooms_by_session = rooms_by_session
        self._joins: dict[Session, _UnfinishedJoins] = {}

    def count_with(self, session: Session, name: str) -> int:
        """Return how many rooms the session may end up in if it also joins the room or pattern ``name``."""
        rooms = set(self._rooms_by_session.get(session, ()))
        joins = self._joins.get(session) or _UnfinishedJoins(rooms)
        names = [*joins.names, name]
        other_rooms = (rooms & joins.settled_rooms).difference(names)
        return max(len(other_rooms) + len(names), len(rooms | {name}))

    def start_join(self, session: Session, name: str) -> None:
        """Count a join until ``finish_join``."""
        if session not in self._joins:
            self._joins[session] = _UnfinishedJoins(set(self._rooms_by_session.get(session, ())))
        self._joins[session].names.append(name)

    def finish_join(self, session: Session, name: str, joined_room: str | None) -> None:
        """Stop counting a join. ``joined_room`` is None if it has failed."""
        joins = self._joins[session]
        joins.names.remove(name)
        if not joins.names:
            del self._joins[session]
        elif joined_room is not None:
            # Forget the rooms that have been left, or overlapping joins would let the set grow.
            joins.settled_rooms.intersection_update(self._rooms_by_session.get(session, ()))
            joins.settled_rooms.add(joined_room)
