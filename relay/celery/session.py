"""Runs the relay client of one kombu connection, and translates its errors.

The client reconnects by itself, to any of the broker's URLs. A worker is not told of that, because Celery would drop
its unacknowledged tasks, and those that are running would run a second time. ``prefetch`` says what becomes of the
tasks that have not started.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from kombu import Connection
from kombu.exceptions import OperationalError

from relay.celery.jobs import MESSAGE_BYTES_MAX
from relay.celery.prefetch import PrefetchedJobs
from relay.client.api import Client
from relay.client.background import background_loop, client_options
from relay.client.events import Event
from relay.client.protocol.effects import Changed
from relay.errors import ConfigError, ConnectionClosed, Full, RelayError, Unavailable
from relay.wire.handshake import STOP_NOTICE
from relay.wire.hosts import bracket_host

DEFAULT_PORT: Final = 8000
_DEFAULT_WEBSOCKET_PATH: Final = "/ws"
_DEFAULT_TIMEOUT_S: Final = 4.0
_RETRY_DELAY_S: Final = 0.2
_CLOSE_TIMEOUT_S: Final = 2.0
_FRAME_OVERHEAD_BYTES: Final = 65_536

log = logging.getLogger("relay.celery")


class BrokerUnavailable(OperationalError):  # type: ignore[misc]
    """A failure after which kombu should connect again and retry."""


def to_kombu_error(error: RelayError, *, is_closed: bool = False) -> Exception:
    """Return the exception that Celery expects instead of ``error``. ``is_closed`` says that the client has ended."""
    is_outage = isinstance(error, ConnectionClosed) or (error.temporary and not isinstance(error, Full))
    error_class = BrokerUnavailable if is_outage or is_closed else OperationalError
    translated: Exception = error_class(f"relay: {error} ({error.label})")
    return translated


class Session:
    """A client in the background loop, for use from blocking code. Creating it connects.

    Attributes:
        account: A value that is equal for this process's sessions with the same nodes and login.
    """

    def __init__(self, connection: Connection) -> None:
        self.loop = background_loop()
        self._timeout_s: float = connection.connect_timeout or _DEFAULT_TIMEOUT_S
        self._outage_reason = ""
        self._is_node_stopping = False
        self.prefetched = PrefetchedJobs()
        try:
            self.client = self.loop.wait(self._connect(connection))
        except RelayError as error:
            raise to_kombu_error(error) from error
        self.account = (self.loop, frozenset(_node_urls(connection)), connection.userid, connection.password)

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run ``coroutine`` in the client's thread, and wait for its result."""
        try:
            return self.loop.wait(coroutine)
        except RelayError as error:
            self.check_connected()  # That names the cause of a timeout.
            raise to_kombu_error(error, is_closed=self.client.state == "closed") from error

    def request[T](self, function: Callable[..., Awaitable[T]], *args: Any, **kwargs: Any) -> T:
        """Make a request that is safe to repeat, and retry it while a cluster elects a leader."""
        return self.run(self._retry(lambda: function(*args, **kwargs)))

    def check_connected(self) -> None:
        """Raise ``BrokerUnavailable`` if the client is reconnecting."""
        if self._outage_reason:
            raise BrokerUnavailable(f"relay: the connection is lost: {self._outage_reason}")

    def close(self) -> None:
        if self.loop.is_running:
            self.loop.wait(self._close())

    def close_soon(self) -> None:
        """Close without waiting, as a finalizer must, because it can run in the client's own thread."""
        if self.loop.is_running and self.client.state != "closed":
            self.loop.submit(self._close())

    async def _connect(self, connection: Connection) -> Client:
        tls_files = None if connection.ssl is True else connection.ssl
        options = client_options(
            tls_files,
            connect_timeout_s=self._timeout_s,
            request_timeout_s=self._timeout_s,
            close_timeout_s=_CLOSE_TIMEOUT_S,
            held_s_max=math.inf,  # Celery has time limits of its own.
            frame_bytes_max=MESSAGE_BYTES_MAX + _FRAME_OVERHEAD_BYTES,
            stop_notice=True,
        )
        user = connection.userid or ""
        secret = connection.password or ""
        client = await self.loop.connect(
            _node_urls(connection),
            user=user,
            password=secret if user else "",
            token="" if user else secret,
            options=options,
            on_state=self._on_state,
        )
        client.on_push(STOP_NOTICE, self._on_stop_notice)
        return client

    def _on_stop_notice(self, event: Event) -> None:
        self._is_node_stopping = True
        self.prefetched.give_back()

    def _on_state(self, change: Changed) -> None:
        if change.state == "waiting":
            if self._is_node_stopping:
                self.prefetched.give_back()  # A job from another process of the node can follow the notice.
            if not self._outage_reason:
                log.warning("No connection to relay at %s: %s", change.address, change.reason)
            self._outage_reason = f"{change.address}: {change.reason}"
        elif change.state == "ready":
            self._is_node_stopping = False
            if self._outage_reason:
                log.warning("Connected to relay at %s", change.address)
            self._outage_reason = ""

    async def _retry[T](self, request: Callable[[], Awaitable[T]]) -> T:
        now = asyncio.get_running_loop().time
        deadline = now() + self._timeout_s
        while True:
            try:
                return await request()
            except Unavailable:
                if now() >= deadline:
                    raise
            await asyncio.sleep(_RETRY_DELAY_S)

    async def _close(self) -> None:
        await asyncio.sleep(0)  # The handlers of the jobs that have just been settled send their acks first.
        await self.client.close(release_jobs=True)


def _node_urls(connection: Connection) -> list[str]:
    """Return the addresses of all the nodes in the broker's URL."""
    nodes = [Connection(url) for url in connection.alt] or [connection]
    schemes = {node.transport_cls for node in nodes}
    if len(schemes) > 1:
        raise ConfigError("the broker's URLs have different schemes; begin all with the same one, such as relays://")

    is_secure = connection.ssl or schemes & {"relays", "relay-wss"}
    if schemes & {"relay-ws", "relay-wss"}:
        scheme = "wss" if is_secure else "ws"
        path = _websocket_path(connection)
    else:
        scheme = "tls" if is_secure else "tcp"
        path = ""
    urls = []
    for node in nodes:
        host = bracket_host(node.hostname or "localhost")
        port = node.port or connection.transport.default_port
        urls.append(f"{scheme}://{host}:{port}{path}")
    return urls


def _websocket_path(connection: Connection) -> str:
    """Return the WebSocket's path. It is an option, because the URL's own path is the prefix of the site's names."""
    path = connection.transport_options.get("websocket_path", _DEFAULT_WEBSOCKET_PATH)
    if not isinstance(path, str) or not path.startswith("/"):
        raise ConfigError(f"the transport option websocket_path is {path!r}; give a path such as /chat/ws")
    return path
