"""The context for a compatibility scenario: its listener's address, its connections and a relay client."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import attrs
import jwt

from relay.bench.ports import free_port
from relay.client.aio import connect
from relay.client.events import Event
from relay.client.options import ClientOptions
from relay.test.interop.compat import pipes
from relay.test.interop.compat.pipes import HOST, Pipe
from relay.test.support.fixtures.token import SECRET

API_KEY: Final = "the-key-of-the-back-ends-in-this-test"
SCENARIO_S: Final = 120.0
PATIENCE_S: Final = 600.0
"""For the time-outs of node and clients that no scenario is about: a machine that stalls must not reach them."""
BELOW: Final[dict[str, dict[str, Any]]] = {
    "UDP": {"transport": "udp"},
    "QUIC": {"transport": "quic"},
    "KCP": {"transport": "kcp", "kcp": {"cipher": "null", "smux": False, "error_correction": "off"}},
    "KCP, smux": {"transport": "kcp", "kcp": {"cipher": "null", "error_correction": "10/3"}},
}
"""The listeners on datagrams, as the manual has them."""
SECURE: Final = ("TLS", "WebSocket, TLS", "QUIC")


@attrs.define(eq=False)
class Way:
    """A listener. ``options``: its section for the dialect; ``more``: its other settings. Without
    ``listens`` it is a port that another section of the configuration names."""

    dialect: str
    transport: str
    variant: str = ""
    options: dict[str, Any] = attrs.Factory(dict)
    more: dict[str, Any] = attrs.Factory(dict)
    listens: bool = True
    _port: int = 0

    @property
    def port(self) -> int:
        """Chosen when it is first asked for."""
        self._port = self._port or free_port()
        return self._port

    def listener(self, tls: dict[str, str]) -> dict[str, Any]:
        """Its configuration."""
        below = BELOW.get(self.transport, {})
        return {
            "address": f"udp:{HOST}:{self.port}" if below else f"tcp:{self.port}:interface={HOST}",
            "protocols": [self.dialect, *(["websocket"] if "WebSocket" in self.transport else [])],
            **({self.dialect: self.options} if self.options else {}),
            **({"tls": tls} if self.transport in SECURE else {}),
            **below,
            **self.more,
        }


Scenario = Callable[["Stage", Way], Awaitable[None]]


@attrs.frozen
class Row:
    """A scenario on a listener."""

    way: Way
    scenario: Scenario

    @property
    def feature(self) -> str:
        """The first line of the scenario's docstring."""
        return (self.scenario.__doc__ or "").splitlines()[0].rstrip(".")


def rows(ways: Iterable[Way], *scenarios: Scenario) -> list[Row]:
    """Each scenario on each listener."""
    return [Row(way, each) for way in ways for each in scenarios]


def same(got: object, wanted: object) -> None:
    """Raises ``AssertionError`` with both."""
    if got != wanted:
        raise AssertionError(f"got {got!r:.400}, wanted {wanted!r:.400}")


async def failure(action: Awaitable[object]) -> BaseException:
    """What it raises; it has to."""
    (outcome,) = await asyncio.gather(action, return_exceptions=True)
    assert isinstance(outcome, BaseException), f"no error, but {outcome!r}"
    return outcome


def token(user: str, *channels: str) -> str:
    """With which a user logs in, as a member of these channels."""
    return jwt.encode({"sub": user, "subscriptions": list(channels)}, SECRET, "HS256")


class Stage(contextlib.AsyncExitStack):
    """For one scenario. ``url``: of relay's own protocol; ``certificate``: the file of the node's."""

    _numbers = itertools.count(1000)

    def __init__(self, url: str, certificate: str, tls: ssl.SSLContext) -> None:
        super().__init__()
        self.url = url
        self.certificate = certificate
        self._tls = tls
        self._smux: dict[Way, pipes.Smux] = {}

    def name(self) -> str:
        """For a user or a channel that no other scenario has; a number, as Janus' users are."""
        return str(next(self._numbers))

    async def own(self, user: str = "") -> Any:
        """relay's Python client."""
        options = ClientOptions(connect_timeout_s=PATIENCE_S, request_timeout_s=PATIENCE_S, close_timeout_s=SCENARIO_S)
        return await self.enter_async_context(await connect(self.url, user=user or self.name(), options=options))

    async def provider(self, name: str, answer: Callable[[Event], Any] = lambda pull: pull.body[::-1]) -> Any:
        """relay's client provides a procedure, which reverses bodies; a queue of what it gets."""
        asked: asyncio.Queue[Event] = asyncio.Queue()

        def handle(pull: Event) -> Any:
            asked.put_nowait(pull)
            return answer(pull)

        own = await self.own()
        await own.register(name, handle)
        own.on_push(name, asked.put_nowait)
        return asked

    async def pipe(self, way: Way, **websocket: Any) -> Pipe:
        """A connection; the streams of smux are all of one session."""
        tls = self._tls if way.transport in SECURE else None
        if way.transport == "KCP, smux":
            if way not in self._smux:
                self._smux[way] = await pipes.datagrams(way.port, pipes.Smux)
                self.push_async_callback(self._smux[way].close)
            pipe: Pipe = self._smux[way].open()
        elif way.transport == "QUIC":
            pipe = await pipes.quic(way.port, self.certificate)
        elif way.transport in BELOW:
            pipe = await pipes.datagrams(way.port, pipes.Kcp if way.transport == "KCP" else pipes.Datagrams)
        elif "WebSocket" in way.transport:
            pipe = await pipes.websocket(way.port, tls, **websocket)
        else:
            pipe = await pipes.tcp(way.port, tls)
        self.push_async_callback(pipe.close)
        return pipe

    async def http(
        self, way: Way, path: str, body: Any = None, headers: dict[str, str] | None = None, key: bool = True
    ) -> Any:
        """Status and answer of a GET, or of a POST of bytes or JSON."""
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
