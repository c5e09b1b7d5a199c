"""The context for a compatibility scenario: its listener's address, its connections and a relay client."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import attrs
import jwt

from relay.client.aio import connect
from relay.client.events import Event
from relay.client.options import ClientOptions
from relay.test.interop.compat import pipes
from relay.test.interop.compat.pipes import HOST, Pipe
from relay.test.support.fixtures.token import SECRET
from relay.util.ports import free_port

API_KEY: Final = "the-key-of-the-back-ends-in-this-test"
SCENARIO_S: Final = 120.0
LONG_TIMEOUT_S: Final = 600.0
"""The value for timeouts that no scenario tests. A stalled host must not reach it."""
DATAGRAM_SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "UDP": {"transport": "udp"},
    "QUIC": {"transport": "quic"},
    "KCP": {"transport": "kcp", "kcp": {"cipher": "null", "smux": False, "error_correction": "off"}},
    "KCP, smux": {"transport": "kcp", "kcp": {"cipher": "null", "error_correction": "10/3"}},
}
"""The settings of the datagram listeners, as in the manual."""
SECURE: Final = ("TLS", "WebSocket, TLS", "QUIC")


@attrs.define(eq=False)
class ListenerSpec:
    """A listener, with the dialect's section in ``options`` and its other settings in ``more``.

    If ``listens`` is false, it is only a port that another section of the configuration uses.
    """

    dialect: str
    transport: str
    variant: str = ""
    options: dict[str, Any] = attrs.Factory(dict)
    more: dict[str, Any] = attrs.Factory(dict)
    listens: bool = True
    _port: int = 0

    @property
    def port(self) -> int:
        self._port = self._port or free_port()
        return self._port

    def listener(self, tls: dict[str, str]) -> dict[str, Any]:
        below = DATAGRAM_SETTINGS.get(self.transport, {})
        return {
            "address": f"udp:{HOST}:{self.port}" if below else f"tcp:{self.port}:interface={HOST}",
            "protocols": [self.dialect, *(["websocket"] if "WebSocket" in self.transport else [])],
            **({self.dialect: self.options} if self.options else {}),
            **({"tls": tls} if self.transport in SECURE else {}),
            **below,
            **self.more,
        }


Scenario = Callable[["Stage", ListenerSpec], Awaitable[None]]


@attrs.frozen
class Row:
    """One scenario on one listener."""

    way: ListenerSpec
    scenario: Scenario

    @property
    def feature(self) -> str:
        """The first line of the scenario's docstring."""
        return (self.scenario.__doc__ or "").splitlines()[0].rstrip(".")


def rows(ways: Iterable[ListenerSpec], *scenarios: Scenario) -> list[Row]:
    return [Row(way, scenario) for way in ways for scenario in scenarios]


def assert_equal(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"got {actual!r:.400}, wanted {expected!r:.400}")


async def failure(action: Awaitable[object]) -> BaseException:
    """Return the exception that ``action`` must raise."""
    (outcome,) = await asyncio.gather(action, return_exceptions=True)
    assert isinstance(outcome, BaseException), f"no error, but {outcome!r}"
    return outcome


def token(user: str, *channels: str) -> str:
    """Return a token that logs ``user`` in and subscribes to ``channels``."""
    return jwt.encode(
        {"sub": user, "subscriptions": list(channels), "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256")
    )


class Stage(contextlib.AsyncExitStack):
    """Opens one scenario's connections, and closes them afterwards. ``url`` is for relay's own protocol."""

    _numbers = itertools.count(1000)

    def __init__(self, url: str, certificate: str, tls: ssl.SSLContext) -> None:
        super().__init__()
        self.url = url
        self.certificate = certificate
        self._tls = tls
        self._smux: dict[ListenerSpec, pipes.Smux] = {}

    def unique_name(self) -> str:
        """Return a unique user or channel name. It is numeric, because Janus requires that of users."""
        return str(next(self._numbers))

    async def relay_client(self, user: str = "") -> Any:
        options = ClientOptions(
            connect_timeout_s=LONG_TIMEOUT_S, request_timeout_s=LONG_TIMEOUT_S, close_timeout_s=SCENARIO_S
        )
        return await self.enter_async_context(await connect(self.url, user=user or self.unique_name(), options=options))

    async def provider(self, name: str, answer: Callable[[Event], Any] = lambda pull: pull.body[::-1]) -> Any:
        """Register a procedure, which by default reverses the body. Return a queue of its calls and pushes."""
        calls: asyncio.Queue[Event] = asyncio.Queue()

        def handle(pull: Event) -> Any:
            calls.put_nowait(pull)
            return answer(pull)

        own = await self.relay_client()
        await own.register(name, handle)
        own.on_push(name, calls.put_nowait)
        return calls

    async def pipe(self, way: ListenerSpec, **websocket: Any) -> Pipe:
        """Open a connection. All smux streams to one listener share a session."""
        tls = self._tls if way.transport in SECURE else None
        if way.transport == "KCP, smux":
            if way not in self._smux:
                self._smux[way] = await pipes.datagrams(way.port, pipes.Smux)
                self.push_async_callback(self._smux[way].close)
            pipe: Pipe = self._smux[way].open()
        elif way.transport == "QUIC":
            pipe = await pipes.quic(way.port, self.certificate)
        elif way.transport in DATAGRAM_SETTINGS:
            pipe = await pipes.datagrams(way.port, pipes.Kcp if way.transport == "KCP" else pipes.Datagrams)
        elif "WebSocket" in way.transport:
            pipe = await pipes.websocket(way.port, tls, **websocket)
        else:
            pipe = await pipes.tcp(way.port, tls)
        self.push_async_callback(pipe.close)
        return pipe

    async def http(
        self, way: ListenerSpec, path: str, body: Any = None, headers: dict[str, str] | None = None, key: bool = True
    ) -> Any:
        """Return the status and body of the response to a GET, or to a POST of bytes or JSON."""
        fields = ({"X-API-Key": API_KEY} if key else {}) | (headers or {})
        if isinstance(body, dict):
            body, fields["Content-Type"] = json.dumps(body).encode(), "application/json"
        request = urllib.request.Request(f"http://{HOST}:{way.port}{path}", body, fields)

        def ask() -> tuple[int, Any]:
            try:
                answer = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)
            except urllib.error.HTTPError as error:
                answer = error
            with answer:
                data = answer.read()
            return answer.status, json.loads(data) if "json" in answer.headers.get("Content-Type", "") else data

        return await asyncio.to_thread(ask)
