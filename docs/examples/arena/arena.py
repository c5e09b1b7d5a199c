"""A game for relay's rooms: steer a blob, eat food and smaller blobs, grow, and get slower."""

import math
import random
from typing import Annotated

from msgspec import Meta, Struct

from relay.rooms import Member, Room, checkpointed

SIZE = 1600
SIGHT = 700
FOOD = 150
MASS = 10.0
"""The initial and minimum mass of a blob."""


class Food(Struct):
    x: int
    y: int


class Blob(Struct):
    name: str
    hue: int
    x: float = 0.0
    y: float = 0.0
    mass: float = MASS
    dx: float = 0.0
    dy: float = 0.0
    away: bool = False


class World(Struct):
    blobs: dict[str, Blob] = {}
    food: dict[str, Food] = {}


class Steer(Struct):
    """A player's input. relay rejects input that does not match these types."""

    dx: Annotated[float, Meta(ge=-1, le=1)]
    dy: Annotated[float, Meta(ge=-1, le=1)]


def radius(blob: Blob) -> float:
    return 5 * math.sqrt(blob.mass)


def somewhere() -> tuple[int, int]:
    return random.randrange(SIZE), random.randrange(SIZE)


@checkpointed(every_s=2)
class Arena(Room):
    pattern = "arena.*"
    seats = 16
    rate = 20
    hold_s = 20
    spectators = 100
    state: World

    def created(self) -> None:
        self.state = World(food={str(number): Food(*somewhere()) for number in range(FOOD)})

    def joined(self, player: Member) -> None:
        self.state.blobs[player.id] = Blob(player.user[:16] or "nobody", random.randrange(360), *somewhere())

    def away(self, player: Member) -> None:
        self.state.blobs[player.id].away = True

    def back(self, player: Member) -> None:
        self.state.blobs[player.id].away = False

    def left(self, player: Member, reason: str) -> None:
        del self.state.blobs[player.id]

    def input(self, player: Member, value: Steer) -> None:
        blob, length = self.state.blobs[player.id], max(1.0, math.hypot(value.dx, value.dy))
        blob.dx, blob.dy = round(value.dx / length, 2), round(value.dy / length, 2)

    def step(self, tick: int, now: float) -> None:
        here = [each for each in self.state.blobs.values() if not each.away]
        for blob in here:
            way = 450 / blob.mass**0.25 / self.rate
            blob.x = round(min(max(blob.x + blob.dx * way, 0), SIZE), 1)
            blob.y = round(min(max(blob.y + blob.dy * way, 0), SIZE), 1)
            if tick % 20 == 0:
                blob.mass = max(MASS, round(blob.mass * 0.99, 1))
            reach = radius(blob)
            for food in self.state.food.values():
                if abs(food.x - blob.x) < reach and math.hypot(food.x - blob.x, food.y - blob.y) < reach:
                    food.x, food.y = somewhere()
                    blob.mass += 1
            for other in here:
                if blob.mass > 1.2 * other.mass and math.hypot(other.x - blob.x, other.y - blob.y) < reach:
                    self.send("eaten", {"who": other.name, "by": blob.name})
                    blob.mass += other.mass / 2
                    other.mass, (other.x, other.y) = MASS, somewhere()

    def view(self, member: Member) -> World:
        """Show players only the food near them. Spectators see everything."""
        if member.spectator:
            return self.state
        own = self.state.blobs[member.id]
        return World(self.state.blobs, self.near(self.state.food, own.x, own.y, SIGHT))
