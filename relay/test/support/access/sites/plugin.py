"""A plugin for the nodes under test, through whose procedures the model operates in-process clients."""

from typing import Any

from zope.interface import implementer

from relay.app import Context
from relay.errors import Denied
from relay.interfaces import IRelayPlugin


@implementer(IRelayPlugin)
class Puppeteer:
    name = "puppeteer"

    def __init__(self):
        self._inside = Inside()

    def start(self, node):
        self._inside.node = node

    def routes(self):
        return [self._inside]


class Inside:
    """The procedures ``inside.…``. Each takes the name of a client."""

    node = None

    def __init__(self):
        self._clients = {}
        self._events = {}

    async def connect(self, ctx: Context, client: str, identity: dict[str, Any]) -> str:
        self._clients[client] = await self.node.connect(**identity)
        self._events[client] = []
        return self._clients[client].welcome.session

    async def close(self, ctx: Context, client: str) -> bool:
        del self._events[client]
        await self._clients.pop(client).close()
        return True

    async def request(self, ctx: Context, client: str, action: str, name: str, text: str) -> dict[str, Any]:
        """Return whether a request was allowed, and a call's result."""
        events = self._events[client]
        arguments = {
            "subscribe": lambda event: events.append((event.name, event.value["text"])),
            "register": lambda call: {},
            "publish": {"text": text},
            "call": text,
        }
        try:
            result = await getattr(self._clients[client], action)(name, arguments[action])
        except Denied:
            return {"is_allowed": False}
        return {"is_allowed": True, "result": result.value if action == "call" else None}

    def take_events(self, ctx: Context, client: str) -> dict[str, Any]:
        events = self._events[client].copy()
        self._events[client].clear()
        return {"state": self._clients[client].state, "events": events}
