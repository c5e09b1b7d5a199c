"""The plugin that ``test_asyncio_libraries`` runs."""

import asyncio

import asyncpg
import httpx
import msgspec
from twisted.logger import Logger
from zope.interface import implementer

from relay.app import PluginSettings, use_asyncio
from relay.interfaces import IRelayPlugin


class Options(msgspec.Struct):
    dsn: str


class Work:
    def __init__(self, plugin):
        self._plugin = plugin

    async def fetch(self, url: str, within_s: float | None) -> str:
        try:
            async with asyncio.timeout(within_s):
                return (await self._plugin.http.get(url)).text
        except TimeoutError:
            return "too slow"

    async def query(self, sleep_s: float, result: int) -> int:
        return await self._plugin.pool.fetchval("SELECT $2::int FROM pg_sleep($1)", sleep_s, result)

    async def all(self, url: str, sleep_s: float) -> list[str | int]:
        async with asyncio.TaskGroup() as group:
            page = group.create_task(self.fetch(url, None))
            row = group.create_task(self.query(sleep_s, 1))
            reply = group.create_task(self._plugin.client.call("echo", 2))
        return [page.result(), row.result(), reply.result().value]


@implementer(IRelayPlugin)
@use_asyncio
class Libraries:
    name = "lib"
    options = PluginSettings(Options)

    def routes(self):
        return [Work(self)]

    async def start(self, node):
        self.http = httpx.AsyncClient(timeout=None, trust_env=False)
        self.pool = await asyncpg.create_pool(self.options.dsn, min_size=1, max_size=1)
        self.client = await node.connect()
        await self.client.register("echo", lambda call: call.value)
        Logger().info("the libraries are ready")

    async def stop(self):
        await self.http.aclose()
        await self.pool.close()
