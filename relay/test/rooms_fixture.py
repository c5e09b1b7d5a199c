"""Cores with rooms on one fake clock, joined by links in memory; and a game that writes down what it is told."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import msgspec
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.app import Application
from relay.client.pictures import Pictures
from relay.config import Config
from relay.config.auth import EVERYTHING, Permit
from relay.config.rooms import Rooms as Options
from relay.core.here import Here
from relay.core.hub import error_message
from relay.core.pending import error_of
from relay.core.rooms.kinds import Kinds
from relay.core.rooms.rooms import Rooms
from relay.rooms import Member, Room
from relay.test.core_fixture import Core, Guest
from relay.wire import kinds, remote, rooms
from relay.wire.message import Message
from relay.wire.remote import Other, Target
from relay.wire.rooms import Picture

LINK_S = 0.01


class Score(msgspec.Struct):
    """The state of a ``Game``."""

    points: dict[str, int] = {}
    steps: int = 0


class Game(Room):
    """An input is a number of points. With the property ``still`` steps change nothing."""

    pattern = "game.*"
    seats = 2
    rate = 10
    hold_s = 5
    spectators = 1
    spectator_rate = 2
    state: Score
    heard: ClassVar[list[str]] = []

    def created(self) -> None:
        self.state, self.secret = Score(), "made"

    def admit(self, member: Member) -> None:
        if member.info == "rude":
            raise errors.ApplicationError("not you", app_code=1007, data={"why": "rude"})

    def joined(self, player: Member) -> None:
        self.state.points[player.user] = 0
        self.send("hello", player.user, to=player)

    def away(self, player: Member) -> None:
        self.heard.append(f"away {player.user}")

    def back(self, player: Member) -> None:
        self.heard.append(f"back {player.user}")

    def left(self, player: Member, reason: str) -> None:
        self.heard.append(f"{reason} {player.user}")
        del self.state.points[player.user]

    def input(self, player: Member, points: int) -> None:
        self.state.points[player.user] += 100 // (100 // points)

    def step(self, tick: int, now: float) -> None:
        self.state.steps += not self.properties.get("still")

    def asked(self, member: Member, name: str, value: Any) -> Any:
        if name == "kick":
            self.kick(self.players[value])
        elif name == "close":
            self.state.steps = -1
            self.close()
        elif name == "lock":
            self.locked = True
        return self.secret

    def closed(self) -> None:
        self.heard.append("closed")

    def save(self) -> Any:
        return self.secret

    def restore(self, saved: Any) -> None:
        self.secret = saved + ", moved"


class Links:
    """As much of ``IElsewhere`` as rooms use. ``silent``: this node hears nothing; ``lost``: nobody is linked to it."""

    reports = grouped = False

    def __init__(self, case: RoomCase, number: int) -> None:
        self.node = number
        self.silent = self.lost = False
        self._case = case

    def others(self) -> list[Other]:
        """As ``IElsewhere``."""
        linked = [each.links.node for each in self._case.nodes if not each.links.lost and not self.lost]
        return [Other(each, 1 << each, (remote.ROOMS,)) for each in linked if each != self.node]

    def find(self, realm: str, target: Target, passed: int = 0) -> int:
        """As ``IElsewhere``."""
        having = (each for each in self.others() if target.name in self._case.nodes[each.node - 1].core.hub.sessions)
        return next((each.bit for each in having), 0)

    def tell(self, realm: str, target: Target, message: Message, sender: object, done: object) -> None:
        """As ``IElsewhere``."""
        self._carry(target.node, lambda here: here.tell(realm, target, message))

    def pull(self, node: int, realm: str, target: Target, message: Message, sender: object, heard: Any) -> object:
        """As ``IElsewhere``."""
        def reply(answer: Message) -> None:
            self._case.clock.callLater(LINK_S, heard, answer)

        def ask(here: Here) -> None:
            try:
                here.pull(realm, target, message, reply)
            except errors.RelayError as error:
                reply(error_message(error, 0))

        self._carry(node, ask)
        return lambda: None

    def _carry(self, bit: int, do: Callable[[Here], object]) -> None:
        there = self._case.nodes[bit.bit_length() - 2]

        def arrive() -> None:
            there.here.source.node = 1 << self.node
            do(there.here)

        if not (self.lost or there.links.lost or there.links.silent):
            self._case.clock.callLater(LINK_S, arrive)


class Node:
    """One core with rooms."""

    def __init__(self, case: RoomCase, number: int, classes: Any, permit: Permit, options: Options) -> None:
        core = self.core = Core(Config(rooms=options), permit, case.clock, f"n{number}-")
        core.rng.seed(number)
        self.draining = False
        self.links = Links(case, number)
        self.here = Here(core.hub, core.router, core.sessions, f"n{number}-")
        # Only rooms know of the links: the rest of the core is a node on its own.
        self.rooms = Rooms(
            core.hub, core.node, core.router.channels, Kinds(classes), lambda: self.draining, core.rng.randbytes
        )
        self.rooms._nodes._hub = Linked(core.hub, self.links)  # type: ignore[assignment]  # stands for it
        application = Application(core.node, core.config.handlers, core.clock, core.hub.metrics)
        application.add(self.rooms.procedures, own=True)
        core.hub.provide(application.providers())
        self.rooms.start()


class Linked:
    """A hub, with ``elsewhere``."""

    def __init__(self, hub: object, elsewhere: Links) -> None:
        self._hub = hub
        self.elsewhere = elsewhere

    def __getattr__(self, name: str) -> Any:
        return getattr(self._hub, name)


class Player:
    """A client. ``came``: all pictures, ``told``: events and why it has left, as far as ``read``."""

    def __init__(self, case: RoomCase, node: Node, user: str, **hello: Any) -> None:
        self._case = case
        self.guest = Guest(node.core)
        self.welcome = self.guest.hello(user=user, **hello)
        self.pictures = Pictures()
        self.came: list[Picture] = []
        self.told: list[tuple[str, Any]] = []
        self.seat: dict[str, Any] = {}

    def call(self, name: str, /, **body: Any) -> Any:
        """The answer. Raises the error."""
        return self.answer(self.guest.send(kinds.PULL, f"$room.{name}", body))

    def answer(self, seq: int) -> Any:
        """Wait for it."""
        while not any(each.seq == seq for each in self.guest.got):
            self._case.wait(LINK_S)
        answer = self.guest.answer(seq)
        if answer.kind == kinds.ERROR:
            raise error_of(answer)
        return msgspec.json.decode(answer.body) if answer.body else None

    def join(self, room: str = "game.*", **wish: Any) -> str:
        """The room's name, when the first picture has come."""
        self.seat = self.call("join", room=room, **{"create": not wish.keys() & {"key", "spectator", "code"}, **wish})
        self._case.wait(0.15)
        name: str = self.seat["room"]
        return name

    def ask(self, name: str, value: object = None) -> Any:
        """The room."""
        return self.call("ask", room=self.seat["room"], name=name, value=value)

    def say(self, **said: Any) -> None:
        """An input, or what confirms a picture."""
        self.guest.send(kinds.PUSH, rooms.INPUT, {"room": self.seat["room"], **said}, seq=0)

    def read(self) -> Any:
        """Take what has come, and confirm it; the newest state."""
        for each in self.guest.take(kinds.PUSH):
            if each.name == rooms.STATE:
                self.came.append(msgspec.json.decode(each.body, type=Picture))
                self.pictures.add(self.came[-1], self._case.clock.seconds())
            else:
                said = msgspec.json.decode(each.body)
                self.told.append((said["name"], said["value"]))
        self.say(tick=self.pictures.stills[-1].tick)
        return self.pictures.stills[-1].state


class RoomCase(SynchronousTestCase):
    """``count`` nodes."""

    count = 1

    def setUp(self) -> None:
        self.start()

    def start(self, *classes: type[Room], permit: Permit = EVERYTHING, **options: Any) -> None:
        """New nodes."""
        Game.heard.clear()
        self.clock = Clock()
        self.nodes: list[Node] = []
        for number in range(1, self.count + 1):
            self.nodes.append(Node(self, number, classes or (Game,), permit, Options(**options)))

    def wait(self, seconds: float) -> None:
        """Let time pass."""
        self.clock.pump([LINK_S] * round(seconds / LINK_S))

    def player(self, user: str, node: int = 0, **hello: Any) -> Player:
        """At the last node, unless another is named."""
        return Player(self, self.nodes[node - 1], user, **hello)

    def homes(self) -> list[int]:
        """For each room, the node that it lives on."""
        return [each.links.node for each in self.nodes for _ in each.rooms.host.stages]
