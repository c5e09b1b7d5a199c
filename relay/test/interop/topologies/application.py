"""The room classes and the plugins that the nodes of a fleet load."""

import os
import time

from pydantic import BaseModel, Field
from zope.interface import implementer

from relay.app import Context
from relay.errors import Denied, Unavailable
from relay.interfaces import IRelayPlugin
from relay.rooms import Room, backend_method
from relay.wire import kinds
from relay.wire.message import Message


class Table(Room):
    pattern = "table.*"
    rate = 2

    def created(self):
        self.state = {}

    def joined(self, player):
        self.state[player.user] = 1

    @backend_method
    def declare(self, winner, is_final: bool = False):
        self.state["winner"] = winner
        if is_final:
            self.close()


class Tournament(Table):
    pattern = "tournament.*"

    async def admit(self, member):
        await self.node.publish("plain.entrants", member.user)

    @backend_method
    def prize_money(self, stake: int):
        return stake * len(self.players)


class Ticker(Room):
    pattern = "ticker.*"
    rate = 100

    def step(self, tick, now):
        self.send("tick", tick)


class Cards(BaseModel):
    deck: str = Field(default="", exclude=True)


class Poker(Room):
    pattern = "poker.*"
    rate = 1
    state: Cards

    def created(self):
        self.state = Cards()

    @backend_method
    def fill_deck(self, size: int):
        self.state.deck = "x" * size

    @backend_method
    def count_deck(self):
        return len(self.state.deck)

    @backend_method
    def show_pid(self):
        return os.getpid()


class Shop:
    """Provides the procedures ``shop.…``, which use the node API."""

    def __init__(self, plugin):
        self._plugin = plugin

    async def announce(self, ctx: Context, channel: str) -> None:
        await self._plugin.node.publish(channel, "sale")

    def notify(self, ctx: Context, user: str) -> None:
        self._plugin.node.push_user("default", user, "", Message(kinds.PUSH, "note", b"shipped", kinds.TEXT))

    def enrol(self, ctx: Context, user: str) -> None:
        self._plugin.node.subscribe_user("default", user, "plain.customers")


@implementer(IRelayPlugin)
class ShopPlugin:
    name = "shop"

    def routes(self):
        return [Shop(self)]

    def start(self, node):
        self.node = node

    def session_started(self, session):
        # No other kind of error would do, because the nodes must log no traceback.
        if session.user.startswith("unlucky"):
            raise Unavailable("the till is closed")

    def before_publish(self, session, message):
        if message.name == "plain.moderated" and message.body == b"spam":
            raise Denied("no spam")


class Brake:
    """Provides ``brake.hold``, after which this process cannot finish stopping while ``directory`` exists."""

    directory = ""

    def hold(self, ctx: Context, directory: str) -> None:
        self.directory = directory


@implementer(IRelayPlugin)
class BrakePlugin:
    name = "brake"

    def __init__(self):
        self._brake = Brake()

    def routes(self):
        return [self._brake]

    def stop(self):
        directory = self._brake.directory
        if os.path.exists(directory):
            os.mkdir(os.path.join(directory, "stopping"))
        while os.path.exists(directory):
            time.sleep(0.05)
