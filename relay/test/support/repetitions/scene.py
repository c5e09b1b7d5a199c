"""Runs the operations of a client against a node on a fake clock, and decides how each one ends."""

import enum
import itertools
import random
import time
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.testing import AccumulatingProtocol

from relay.app import singleton, use_asyncio
from relay.client.aio import AsyncioRuntime
from relay.client.api import open_client
from relay.client.launcher import FINISHED
from relay.client.options import ClientOptions, DirectSettings
from relay.client.runtime import sleep
from relay.client.tx import _StreamProtocol
from relay.config.auth import EVERYTHING, Permit
from relay.config.loader.schema import as_written
from relay.core.sessions.in_process import ALL_PERMISSIONS, in_process_identity
from relay.errors import Denied, RelayError
from relay.rooms import Room
from relay.test.support.fixtures.in_process import LISTENER
from relay.test.support.fixtures.token import SECRET, sign
from relay.util.coroutines import CANCELLATIONS
from relay.wire import kinds, rooms

TIMEOUT_S = 0.15
TOKEN_LIFETIME_S = 30 * 86400
RETENTION_S = 5
RELEASES = (kinds.UNSUBSCRIBE, kinds.UNREGISTER, kinds.UNCONSUME, kinds.ACK, kinds.NACK)
ONLY_ROOMS = Permit(call=("game.*", "$room.**"))
OPTIONS = ClientOptions(
    request_timeout_s=TIMEOUT_S,
    close_timeout_s=TIMEOUT_S,
    held_s_max=RETENTION_S,
    backoff_s_min=0.01,
    backoff_s_max=0.01,
    direct=DirectSettings(attempts=False, rejoin_timeout_s=RETENTION_S),
)
SETTINGS = {
    "listeners": [{**LISTENER, "protocols": ["relay", "wamp", "mqtt"]}],
    "auth": {"jwt": [{"secret": SECRET, "algorithms": ["HS256"], "permissions": as_written(EVERYTHING)}]},
    "channels": [
        {
            "pattern": "kept.*",
            "retained": True,
            "history": {"age_s_max": RETENTION_S},
        }
    ],
    "queues": [
        {"pattern": "fresh.*", "lease_s": 1, **dict.fromkeys(("ttl_s", "idempotency_s", "result_ttl_s"), RETENTION_S)}
    ],
    "history": {"idempotency_window_s": RETENTION_S},
    "queue_limits": {"metrics_max": 1},
    "store": {"kind": "memory", "channel_idle_s": RETENTION_S},
    "key_groups": [{"name": "other"}],
    "rooms": {"classes": [f"{__name__}:Game"]},
}


class Ending(enum.Enum):
    SUCCESS = enum.auto()
    REFUSAL = enum.auto()
    TIMEOUT = enum.auto()
    CANCELLATION = enum.auto()
    LOST_SESSION = enum.auto()


class Game(Room):
    pattern = "game.*"

    def view(self, member):
        return {}

    def asked(self, member, name, value):
        return value


class Gatekeeper:
    """A plugin that refuses the messages of one session, and opens clients inside the node."""

    name = "gatekeeper"
    refused_session = None

    def before_message(self, session, message):
        # A session that may not give something up rightly keeps it.
        if session.id == self.refused_session and message.kind not in RELEASES and message.name != rooms.LEAVE:
            raise Denied("refused")

    @singleton
    async def lead(self):
        await Deferred()

    async def start(self, node):
        self.client = await node.connect(user="inside", options=OPTIONS)


@use_asyncio
class AsyncioGatekeeper(Gatekeeper):
    pass


class PipedAsyncioRuntime(AsyncioRuntime):
    def __init__(self, case):
        super().__init__(case.clock.loop, OPTIONS)
        self._case = case

    def open(self, address, line):
        self._case.dial(_StreamProtocol(line))
        return FINISHED


class Scene:
    """What an operation works with.

    Attributes:
        client: The client under test.
        peer: Another client of the same kind, whose requests always succeed.
        ending: How ``attempt`` makes an operation end.
        outcomes: The names of the exceptions that the attempts have raised.
    """

    def __init__(self, case, gatekeeper, is_inside):
        self._case = case
        self._gatekeeper = gatekeeper
        self._numbers = itertools.count()
        self.is_inside = is_inside
        self.uses_asyncio = isinstance(gatekeeper, AsyncioGatekeeper)
        self.ending = Ending.SUCCESS
        self.outcomes = set()
        self._runtime = gatekeeper.client._driver.runtime
        self.client = self.run(self.connect())
        self.peer = self.run(self.connect())

    def name(self, prefix="fresh."):
        return f"{prefix}{next(self._numbers)}"

    def token(self, user, **claims):
        claims = claims or {"permissions": msgspec.to_builtins(ALL_PERMISSIONS)}
        return sign({"sub": user, "jti": self.name(), "exp": time.time() + TOKEN_LIFETIME_S, **claims})

    async def connect(self, **settings):
        """Return a client of a new user."""
        user = self.name("user")
        if self.is_inside:
            return await self._case.node.connect(user=user, options=OPTIONS, **settings)
        settings.setdefault("token", lambda: self.token(user))
        if self.uses_asyncio:
            runtime = PipedAsyncioRuntime(self._case)
            return await open_client(runtime, random.random, ("tcp://node:8000",), options=OPTIONS, **settings)
        return await self._case.open_outside(OPTIONS, **settings)

    def sleep(self, seconds=0.01):
        return sleep(self._runtime, seconds)

    def spawn(self, coroutine):
        return self._runtime.spawn(coroutine)

    def run(self, coroutine):
        """Let time pass until ``coroutine`` has ended, and return its result."""
        outcome = []

        async def record():
            try:
                outcome.append(await coroutine)
            except Exception as error:  # noqa: BLE001 - it is raised below
                outcome.append(error)

        self.spawn(record())
        self._case.wait_until(lambda: outcome)
        if isinstance(outcome[0], Exception):
            raise outcome[0]
        return outcome[0]

    async def exchange(self, *chunks):
        """Send bytes over a new connection, drop it, and return what the node has sent."""
        protocol = AccumulatingProtocol()
        self._case.dial(protocol)
        for chunk in chunks:
            protocol.transport.write(chunk)
            await self.sleep()
        protocol.transport.abortConnection()
        return protocol.data

    def transport_of(self, client):
        """Return the node's end of a client's connection."""
        return client._driver._adapter.transport._transport.other

    def end_session(self):
        """Make the client lose its session, without a goodbye."""
        self.transport_of(self.client).abortConnection()
        self._case.session_of(self.client).close(kinds.INTERNAL)

    async def attempt(self, function, *args, **kwargs):
        """Await ``function``, and make it end as ``ending`` says. Return its result, or None if it has failed."""
        state = SimpleNamespace(result=None, has_ended=False)

        async def perform():
            try:
                state.result = await function(*args, **kwargs)
            except (RelayError, *CANCELLATIONS) as error:
                self.outcomes.add(type(error).__name__)
            state.has_ended = True

        if self.ending is Ending.SUCCESS:
            return await function(*args, **kwargs)

        session = self._case.session_of(self.client)
        transport = self.transport_of(self.client)
        identity = session.identity
        is_denied_inside = self.ending is Ending.REFUSAL and self.is_inside  # Hooks do not see such a client.
        if is_denied_inside:
            transport.protocol.connection.change_identity(
                in_process_identity(identity.realm, identity.user, ONLY_ROOMS)
            )
        elif self.ending is Ending.REFUSAL:
            self._gatekeeper.refused_session = session.id
        else:
            transport.pauseProducing()
        task = self.spawn(perform())
        await self.sleep()

        if self.ending is Ending.LOST_SESSION:
            self.end_session()
        if self.ending is not Ending.CANCELLATION and not state.has_ended:
            await self.sleep(TIMEOUT_S)
        task.cancel()  # Some operations would try again for much longer.
        self._gatekeeper.refused_session = None
        transport.resumeProducing()
        if is_denied_inside:
            transport.protocol.connection.change_identity(identity)

        await self.sleep()
        while not state.has_ended or self.client.state != "ready":
            await self.sleep()
        return state.result
