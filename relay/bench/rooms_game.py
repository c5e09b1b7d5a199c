"""The sample game for ``relay bench rooms``. Players move around a field, and see all players and nearby objects."""

from __future__ import annotations

import random
from typing import Final, TypedDict

from msgspec import Struct, convert

from relay.rooms import Member, Room

SIZE: Final = 1600
VIEW_RADIUS: Final = 700
THINGS: Final = 150
SPEED: Final = 10.0


class Thing(Struct):
    """An object on the field. One of them is relocated in each step."""

    x: int
    y: int


class Player(Struct):
    """A player's position. ``mark`` is the sequence number of their last input."""

    x: float
    y: float
    mark: int = 0


class World(TypedDict):
    """The state of a ``Field``."""

    players: dict[str, Player]
    things: dict[str, Thing]


class Field(Room):
    """The benchmark's room: a wrap-around field with moving players and scattered objects."""

    pattern = "field.*"
    state: World

    def created(self) -> None:
        self._directions: dict[str, tuple[float, float]] = {}
        self.state = {"players": {}, "things": {str(number): Thing(*_random_position()) for number in range(THINGS)}}

    def joined(self, player: Member) -> None:
        self.state["players"][player.id] = Player(*_random_position())
        self._directions[player.id] = 1.0, 0.0

    def left(self, player: Member, reason: str) -> None:
        del self.state["players"][player.id], self._directions[player.id]

    def input(self, player: Member, value: tuple[float, float, int]) -> None:
        dx, dy, self.state["players"][player.id].mark = value
        self._directions[player.id] = dx, dy

    def step(self, tick: int, now: float) -> None:
        for member, player in self.state["players"].items():
            dx, dy = self._directions[member]
            player.x, player.y = round((player.x + dx * SPEED) % SIZE, 1), round((player.y + dy * SPEED) % SIZE, 1)
        self.state["things"][str(tick % THINGS)] = Thing(*_random_position())

    def view(self, member: Member) -> object:
        own = self.state["players"][member.id]
        return {"players": self.state["players"], "things": self.near(self.state["things"], own.x, own.y, VIEW_RADIUS)}

    def save(self) -> object:
        return self._directions

    def restore(self, saved: object) -> None:
        self._directions = convert(saved, dict[str, tuple[float, float]])


def _random_position() -> tuple[int, int]:
    return random.randrange(SIZE), random.randrange(SIZE)
