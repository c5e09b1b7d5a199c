"""The plugins, component and room that ``test_application_nodes`` runs in its nodes."""

import asyncio
import os
from functools import partial

import msgspec
from autobahn.twisted.wamp import ApplicationSession
from google.protobuf.wrappers_pb2 import Int32Value
from twisted.logger import Logger

from relay.app import PluginSettings, route, singleton, use_asyncio
from relay.client import tx
from relay.client.options import ClientOptions
from relay.rooms import Room
from relay.test.support.polling import until

JOB_MAY_END = "job-may-end"
"""The file, in the node's directory, that a job waits for."""
PAUSE_S = 0.1

log = Logger()


class Options(msgspec.Struct):
    greeting: str = "hello"
    has_store: bool = True


@route("app")
class Procedures:
    def __init__(self, plugin):
        self._plugin = plugin

    def pid(self) -> int:
        return self._plugin.pid

    def greeting(self) -> str:
        return self._plugin.greeting

    def increment(self, number: Int32Value) -> Int32Value:
        return Int32Value(value=number.value + 1)

    async def increment_through_twisted(self, url: str, number: int) -> int:
        from twisted.internet import reactor

        async with asyncio.timeout(60), await tx.connect(reactor, url) as client:
            reply = await client.call("app.increment", Int32Value(value=number))
        return reply.decode(Int32Value).value

    async def count(self) -> int:
        """Increment a document under a lock."""
        client = self._plugin.client
        async with client.lock("counter"):
            count = (await client.config.get("counter")).value + 1
            await client.config.put("counter", count)
        return count


@use_asyncio
class Plugin:
    name = "app"
    options = PluginSettings(Options)

    def routes(self):
        return [Procedures(self)]

    async def start(self, node):
        self.client = await node.connect(options=ClientOptions(close_timeout_s=20))
        await self.client.consume(f"jobs.{os.getpid()}", self.work)
        await asyncio.sleep(1)  # Clients connect meanwhile, and their calls need the attributes below.
        self.pid = os.getpid()
        self.greeting = self.options.greeting

    async def stop(self):
        await self.client.publish("stopping", self.pid)
        if self.options.has_store:
            await self.client.keys.put(f"stopped/{self.pid}", "yes")

    async def work(self, job):
        log.info("job {value} began", value=job.value)
        await until(partial(os.path.exists, JOB_MAY_END))
        await self.client.keys.put(f"done/{job.value}", "yes")

    @options.changed
    async def options_changed(self, old):
        self.greeting = self.options.greeting

    @singleton(light=True)
    async def beat(self):
        while True:
            await self.client.publish("beats", self.pid)
            await asyncio.sleep(PAUSE_S)


class StrictPlugin:
    name = "strict"

    @singleton
    async def run(self):
        pass


class Backend(ApplicationSession):
    async def onJoin(self, details):
        await self.register(self.authorize, "backend.authorize")
        await self.register(self.authenticate, "backend.authenticate")
        await self.register(os.getpid, "backend.pid")

    def authenticate(self, realm, authid, details):
        return {"role": "frontend", "ticket": "the ticket"}

    def authorize(self, session, uri, action, options):
        return uri not in ("config.delete", "config.secret")


class Lobby(Room):
    pattern = "lobby.*"

    def created(self):
        self.state = {}

    async def admit(self, member):
        async with await self.node.connect() as client:
            await client.keys.put(f"admitted/{self.name}", "yes")
