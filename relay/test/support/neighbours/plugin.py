"""An application with quick handlers, handlers that never end, and rooms."""

import time

from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay import app
from relay.interfaces import IRelayPlugin
from relay.rooms import Room

PLUGIN = f"{__name__}:Shop"
ROOM = f"{__name__}:Table"


@app.route("shop")
class Handlers:
    def __init__(self):
        self._waiting = set()

    @app.pull
    async def greet(self, name: str) -> str:
        return f"hello, {name}"

    @app.pull
    async def wait(self) -> None:
        await self._wait_for_release()

    @app.pull
    async def hold(self, text: str) -> None:
        await self._wait_for_release()

    @app.pull
    async def clock(self) -> float:
        return time.process_time()

    @app.push
    async def note(self) -> None:
        await self._wait_for_release()

    async def _wait_for_release(self):
        # Without a reference, the collector would end the coroutine.
        waiting = Deferred(self._waiting.discard)
        self._waiting.add(waiting)
        await waiting


@implementer(IRelayPlugin)
class Shop:
    name = "shop"

    def routes(self):
        return [Handlers()]


class Table(Room):
    pattern = "table.*"
    rate = 1
    empty_s = 3600
