"""A game in which players steer across a field of sheep. ``game_colyseus.mjs`` has the same rules.

The sheep walk in straight lines, so ``game_players.mjs`` can compute where each must be at any tick.
"""

from msgspec import Struct

from relay.rooms import Member, Room

FIELD_SIZE = 1600


class Entity(Struct):
    x: int
    y: int
    dx: int
    dy: int
    health: int
    kind: str


class World(Struct):
    tick: int
    players: dict[str, Entity]
    sheep: dict[str, Entity]


class Direction(Struct):
    dx: int
    dy: int


def create_entity(number: int, kind: str) -> Entity:
    x = number * 613 % FIELD_SIZE
    y = number * number * 389 % FIELD_SIZE
    return Entity(x, y, dx=1 + number % 7, dy=1 + number % 5, health=100, kind=kind)


class Field(Room):
    pattern = "field.*"
    seats = 8
    rate = 1  # The players raise it for each round.
    state: World

    def created(self) -> None:
        sheep = {str(number): create_entity(number, "sheep") for number in range(self.properties["entities"])}
        self.state = World(tick=0, players={}, sheep=sheep)
        self.restore(None)

    def restore(self, saved: object) -> None:
        self.moving = list(self.state.sheep.values())[: self.properties["moving"]]

    def joined(self, player: Member) -> None:
        self.state.players[player.id] = create_entity(len(self.state.players), "player")

    def input(self, player: Member, value: Direction) -> None:
        entity = self.state.players[player.id]
        entity.dx = value.dx
        entity.dy = value.dy

    def asked(self, member: Member, name: str, value: float) -> None:
        """Set the rate of ticks, which the players lower between rounds."""
        self.rate = value

    def step(self, tick: int, now: float) -> None:
        self.state.tick += 1
        for entity in (*self.state.players.values(), *self.moving):
            entity.x = (entity.x + entity.dx) % FIELD_SIZE
            entity.y = (entity.y + entity.dy) % FIELD_SIZE
