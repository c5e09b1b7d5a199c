"""Gives each scenario a driver, a token endpoint and a network that it can break. All scenarios share one node."""

import asyncio
import atexit
import contextlib
import functools
import itertools
import math
import time
import traceback
import uuid
from collections import defaultdict

import jwt

from relay import errors
from relay.client import connect
from relay.test.interop.client.behaviour.driver_process import CURRENT_SOURCES, DriverProcess, driver_command
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.polling import until
from relay.test.support.servers.node_process import NodeProcess

SECRET = "a secret for the behaviour tests, 32 bytes or more"
WAIT_S = 30
CONNECT_TIMEOUT_MS = 10_000
ACTIONS = ("publish", "subscribe", "presence", "call", "register", "push", "enqueue", "consume", "manage")


@functools.cache
def node():
    issuer = {"algorithms": ["HS256"], "secret": SECRET, "leeway_s": 0, "guest_permissions": {"publish": ["**"]}}
    process = NodeProcess(
        {
            "auth": {"jwt": [issuer], "expiry_warning_s": 3},
            "channels": [
                {"pattern": "*.short", "history": {"messages_max": 2}},
                {"pattern": "*.live"},
                {"pattern": "**", "history": {}},
            ],
            "queues": [{"pattern": "**", "deliveries_max": 1}],
            "handlers": {"plugins": [f"{__package__}.{module}:Plugin" for module in ("plugin", "naming", "stalling")]},
        }
    )
    atexit.register(process.close)
    return process.start()


def sign(user, lifetime_s=600, channel=None, secret=SECRET, **overrides):
    """Return a login token that allows everything, or a subscription token for ``channel``."""
    claims = {"sub": user, "iat": time.time(), "exp": math.ceil(time.time()) + lifetime_s}
    if channel is None:
        claims["permissions"] = {action: ["**"] for action in ACTIONS}
    else:
        claims["channel"] = channel
    return jwt.encode(claims | overrides, jwt.Key.load(secret, "HS256"))


def unique_name():
    return uuid.uuid4().hex


async def connect_observer():
    permissions = {action: ["**"] for action in ACTIONS} | {"call": ["**", "$admin.**"]}
    return await connect(node().tcp, token=sign("observer", permissions=permissions))


class TokenEndpoint:
    """An application's HTTP endpoint for tokens.

    Attributes:
        state: ``up``, ``down``, ``html`` (an error page with the status 200), ``hanging`` or ``signed out``.
        overrides: Further arguments for ``sign``.
        failures: The number of requests that got no token.
        release: If it is an event, a token that is signed now is sent only once that is set.
    """

    def __init__(self, user, channel=None):
        self.user = user
        self.channel = channel
        self.lifetime_s = 600
        self.overrides = {}
        self.state = "up"
        self.failures = 0
        self.issued = 0
        self.release = None

    async def start(self, stack):
        self._stack = stack
        server = await asyncio.start_server(self._respond, "127.0.0.1", 0)
        stack.callback(server.close)
        self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"

    def recover(self):
        self.state = "up"
        self.lifetime_s = 600
        self.overrides = {}

    async def _respond(self, reader, writer):
        self._stack.callback(writer.close)
        if not await reader.read(65536):
            return
        if self.state == "up":
            self.issued += 1
            body = sign(self.user, self.lifetime_s, self.channel, **self.overrides)
            if self.release is not None:
                await self.release.wait()
        else:
            self.failures += 1
            body = "<html>Bad gateway</html>"
        if self.state != "hanging":
            status = {"down": 503, "signed out": 401}.get(self.state, 200)
            writer.write(f"HTTP/1.0 {status} X\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
            writer.close()


class Application:
    """One driver and its surroundings.

    Attributes:
        name: A unique name for its user, channel, queue or procedure.
        events: The values that the driver has emitted, by event.
        received: The values that the subscriptions have received, by their channel or pattern.
        observer: Another client, which is connected directly to the node.
    """

    def __init__(self):
        self.name = unique_name()
        self.events = defaultdict(list)
        self.received = defaultdict(list)
        self.login = TokenEndpoint(self.name)
        self.channel_tokens = TokenEndpoint(self.name, channel=self.name)
        self.network = BadNetwork(("127.0.0.1", node().web))
        self._ids = itertools.count()
        self._names = {}
        self._responses = {}

    async def start(self, stack, language):
        await self.login.start(stack)
        await self.channel_tokens.start(stack)
        await self.network.start()
        stack.push_async_callback(self.network.stop)
        self.observer = await stack.enter_async_context(await connect_observer())

        self._driver = await stack.enter_async_context(DriverProcess(language))
        self._driver.receivers[self.name] = self._receive
        stack.callback(self._check_unhandled)

    def _check_unhandled(self):
        assert not self._driver.unhandled, self._driver.unhandled

    def _receive(self, line):
        if "event" in line:
            self.events[line["event"]].append(line.get("value"))
            if line["event"] == "event":
                self.received[self._names[line["handle"]]].append(line["value"])
        else:
            self._responses[line["id"]] = line

    def run(self, op, **arguments):
        """Send a command now, and return a task for its result."""
        number = next(self._ids)
        self._names[number] = arguments.get("name")
        self._driver.send(app=self.name, id=number, op=op, **arguments)
        return asyncio.create_task(self._result(number))

    async def _result(self, number):
        response = await self.until(lambda: self._responses.get(number))
        error = response.get("error")
        if error is not None:
            raise errors.from_wire(error.get("code", 1), error["text"], temporary=False, outcome=error.get("outcome"))
        return response.get("result")

    def connect(self, timeout_ms=CONNECT_TIMEOUT_MS, token=None):
        """Log in with ``token``, or by default with those of the endpoint."""
        login = {"token_url": self.login.url} if token is None else {"token": token}
        url = f"ws://127.0.0.1:{self.network.port}/ws"
        return self.run("connect", url=url, device=self.name, timeout_ms=timeout_ms, **login)

    def subscribe_with_tokens(self):
        return self.run("subscribe", name=self.name, token_url=self.channel_tokens.url)

    async def until(self, condition):
        def describe():
            return f"a condition; the driver emitted {dict(self.events)} and logged {self._driver.log}"

        return await until(condition, describe, timeout_s=WAIT_S, interval_s=0.05)

    async def go_offline(self):
        """Break the connection until ``go_online`` is called."""
        await self.until(lambda: self.events["connected"][-1:] == [True])
        self.network.down = True
        for link in list(self.network.links):
            link.reset()
        await self.until(lambda: not self.events["connected"][-1])

    async def end_session(self):
        """End the session on the node, as the end of its resume window would."""
        await self.observer.call("$admin.session.end", {"device": self.name})

    def go_online(self):
        self.network.down = False

    async def has_left(self):
        """Return whether the application's channel has no members."""
        return (await self.observer.presence(self.name)).count == 0

    async def published(self):
        """Return the sender and value of each publication in the application's channel."""
        return [(event.sender_user, event.value) for event in (await self.observer.history(self.name)).events]


def in_clients(*languages, variants=()):
    """Turn ``async def scenario(test, application)`` into a test that runs it in each client.

    If there are ``variants``, it runs once for each, which it gets as a third argument. The runs are concurrent,
    because they mostly wait for tokens to expire.
    """
    argument_lists = [(variant,) for variant in variants] or [()]

    def decorate(scenario):
        async def run_one(test, language, arguments):
            try:
                async with contextlib.AsyncExitStack() as stack:
                    application = Application()
                    await application.start(stack, language)
                    await scenario(test, application, *arguments)
            except Exception:  # noqa: BLE001 - reported together with the failures of the other clients
                return f"In the {language} client {arguments or ''}:\n{traceback.format_exc()}"
            return ""

        async def run_all(test):
            runs = [run_one(test, language, arguments) for language in languages for arguments in argument_lists]
            return "".join(await asyncio.gather(*runs))

        def test_method(test):
            for language in languages:
                driver_command(language, CURRENT_SOURCES)  # This skips the test if a toolchain is missing.
            failures = asyncio.run(run_all(test))
            if failures:
                test.fail(failures)

        return test_method

    return decorate


def in_asyncio(scenario):
    """Turn ``async def scenario(test, client)`` into a test that gets a connected Python client."""

    async def run(test):
        async with asyncio.timeout(2 * WAIT_S), await connect_observer() as client:
            await scenario(test, client)

    def test_method(test):
        node()
        asyncio.run(run(test))

    return test_method
