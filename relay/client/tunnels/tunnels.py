"""Keeps a client's tunnels open across lost connections and node restarts.

One task (``_maintain``) repeatedly reconciles the actual state with the desired one. The tunnels' streams share one
multiplexed connection to the node. If that connection is lost, the streams continue on a new one.

If the client reconnects to a node that has no record of its tunnels, all tunnels are reopened there with the same names
and ports. Streams to the previous node continue until they end.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Final, Self

import msgspec

from relay import errors
from relay.client.api import Client
from relay.client.events import Event
from relay.client.tunnels.mux_session import ClientMuxSession
from relay.client.tunnels.options import LOOPBACK, Exposure, target_of
from relay.client.tunnels.service import AccessRecord, LocalService, Tasks, reason_of
from relay.client.tunnels.udp_flows import UdpFlows, place_of
from relay.errors import RelayError
from relay.util.backoff import Backoff
from relay.util.cycles import copy_error
from relay.wire.hosts import bracket_host
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.messages import (
    PREFIX,
    Lease,
    OpenTunnelCommand,
    TunnelClosedNotice,
    TunnelGrant,
    TunnelRequest,
)
from relay.wire.tunnels.mux import PING_S
from relay.wire.tunnels.stream import Stream

log = logging.getLogger("relay.client")


LOOK_S: Final = 0.1
AGAIN_S_MAX: Final = 2.0
"""The maximum backoff after a failure."""
OVERDUE_S: Final = PING_S + 1.0
"""A multiplexed connection that has been silent for this long has missed a ping."""
HEALTH_S: Final = 5.0
FAILED_CHECKS: Final = 2
"""A service is unhealthy after this many consecutive failed checks."""


class Tunnel:
    """A tunnel, as returned by ``Tunnels.expose``.

    Attributes:
        url: The public address.
        healthy: Whether the local service is passing its health checks.
    """

    def __init__(self, number: int, wanted: TunnelRequest, service: LocalService) -> None:
        self.number = number
        self.wanted = wanted
        self.service = service
        self.url = ""
        self.healthy = self.told_healthy = True
        self.flows: UdpFlows | None = None
        self.carrier: ClientMuxSession | None = None
        """The multiplexed connection (``ClientMuxSession``) on which the tunnel is open."""
        self.error: RelayError | None = None
        self.opened = asyncio.Event()
        self.closed = asyncio.Event()

    async def wait_closed(self) -> RelayError | None:
        """Wait until the tunnel closes. Return the error, or None if this client closed it."""
        await self.closed.wait()
        return self.error


class Tunnels:
    """Manages a client's tunnels. Use it with ``async with``.

    Args:
        allow: The targets to which the node's operators may open tunnels. An invalid one raises ``ConfigError``.
        on_visit: Called with the tunnel and an ``AccessRecord`` for each request or connection.
        on_change: Called when a tunnel opens, reopens or closes, or its health changes.
    """

    def __init__(
        self,
        client: Client,
        allow: Iterable[str | int] = (),
        on_visit: Callable[[Tunnel, AccessRecord], object] | None = None,
        on_change: Callable[[Tunnel], object] = lambda tunnel: None,
    ) -> None:
        self.tunnels: dict[int, Tunnel] = {}
        self._client = client
        self._allowed_targets = [target_of(target) for target in allow]
        self._on_visit = on_visit
        self._on_change = on_change
        self._numbers = count(1)
        self._requested: set[int] = set()
        """The numbers of the tunnels that the node may hold. Those that are not in ``tunnels`` must be closed."""
        self._router = _TunnelRouter()
        self._mux_session: ClientMuxSession | None = None
        self._draining_sessions: list[ClientMuxSession] = []
        self._lease_owner: object = None
        """The session ID and the node for which the current multiplexed connection was set up."""
        self._welcome = client.welcome
        self._reconnected_at = -inf
        self._tasks = Tasks()
        self._reconcile_lock = asyncio.Lock()
        self._cleanups: list[Callable[[], object]] = []

    async def __aenter__(self) -> Self:
        await self._reconcile()
        self._cleanups = [
            self._client.on_push(f"{PREFIX}.closed", self._closed_by_node).stop,
            self._client.on_push(f"{PREFIX}.draining", self._node_draining).stop,
            self._client.on_call(f"{PREFIX}.asked", self._handle_open_command),
        ]
        self._tasks.spawn(self._maintain())
        self._tasks.spawn(self._tick())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._tasks.cancel()
        for stop in self._cleanups:
            stop()
        self._cleanups = []
        for tunnel in list(self.tunnels.values()):
            self._end(tunnel, None)
        await asyncio.gather(*(session.close("the client has stopped") for session in self._mux_sessions()))

    @property
    def streams(self) -> int:
        """The number of open connections."""
        return sum(len(session.mux.streams) for session in self._mux_sessions())

    async def expose(self, exposure: Exposure) -> Tunnel:
        """Open a tunnel and keep it open. Raises ``RelayError`` if the node rejects it or does not respond."""
        if exposure.to:
            raise errors.ConfigError("a service restricted to certain users needs Forwards.offer, not a tunnel")

        number = next(self._numbers)
        on_visit = self._on_visit
        on_access = None if on_visit is None else lambda record: on_visit(tunnel, record)
        tunnel: Tunnel = Tunnel(number, exposure.wanted(), LocalService(exposure, self._tasks.spawn, on_access))
        self.tunnels[number] = self._router.tunnels[number] = tunnel

        try:
            async with asyncio.timeout(self._client.options.request_timeout_s):
                await tunnel.opened.wait()
        except TimeoutError:
            self._end(tunnel, errors.DeadlineExceeded(f"opening the tunnel timed out: {tunnel.error or 'no answer'}"))
        except asyncio.CancelledError:
            self._end(tunnel, None)
            raise
        if tunnel.closed.is_set() and tunnel.error is not None:
            raise copy_error(tunnel.error)
        if exposure.health_s or exposure.health_path:
            self._tasks.spawn(self._monitor_health(tunnel))
        return tunnel

    async def withdraw(self, tunnel: Tunnel) -> None:
        """Close a tunnel to new connections. Open ones continue. Raises ``RelayError``."""
        try:
            async with self._reconcile_lock:
                self.tunnels.pop(tunnel.number, None)
                await self._close_on_node(tunnel.number)
        finally:
            self._end(tunnel, None)

    # --- reconciliation ---------------------------------------------------------------------------------------------

    async def _maintain(self) -> None:
        backoff = Backoff(LOOK_S, AGAIN_S_MAX)
        while self._client.state != "closed":
            try:
                async with self._reconcile_lock:
                    await self._reconcile()
                backoff.reset()
            except RelayError as error:
                log.info("tunnels: %s", error)
                backoff.increase()
            await asyncio.sleep(backoff.delay_s)

        reason = await self._client.wait_closed()
        for tunnel in list(self.tunnels.values()):
            self._end(tunnel, reason or errors.ConnectionClosed("the client is closed"))

    async def _reconcile(self) -> None:
        client = self._client
        mux_session = self._mux_session
        owner = client.welcome.session, client.welcome.node
        if mux_session is None or mux_session.mux.over or owner != self._lease_owner:
            mux_session = await self._acquire_lease()
            self._lease_owner = owner
        if not mux_session.attached:
            try:
                await mux_session.connect(client.address)
            except errors.Gone:
                self._lease_owner = None
                raise

        # This comes first, because a new tunnel may want the name of one that was given up.
        for number in self._requested - self.tunnels.keys():
            await self._close_on_node(number)

        for tunnel in list(self.tunnels.values()):
            if tunnel.carrier is not mux_session:
                await self._open(tunnel, mux_session)
            elif tunnel.healthy != tunnel.told_healthy:
                healthy = tunnel.healthy
                await client.call(f"{PREFIX}.health", {"number": tunnel.number, "healthy": healthy})
                tunnel.told_healthy = healthy
                self._on_change(tunnel)

        failures = [tunnel.error for tunnel in self.tunnels.values() if tunnel.error is not None]
        if failures:
            raise copy_error(failures[0])

    async def _acquire_lease(self) -> ClientMuxSession:
        previous = self._mux_session
        ticket = "" if previous is None or previous.mux.over else previous.lease.ticket
        try:
            lease = _decode_body(await self._client.call(f"{PREFIX}.carrier", ticket), Lease)
        except (errors.Denied, errors.Unsupported) as error:
            for tunnel in list(self.tunnels.values()):
                self._end(tunnel, error)
            raise

        if previous is not None and lease.ticket == ticket:
            for tunnel in list(self.tunnels.values()):
                if tunnel.carrier is previous and tunnel.number not in lease.tunnels:
                    self._end(tunnel, errors.Gone("the node closed the tunnel while the client was disconnected"))
            return previous

        if previous is not None:
            self._draining_sessions.append(previous)
        self._mux_session = ClientMuxSession(lease, self._router, self._client.options)
        return self._mux_session

    async def _open(self, tunnel: Tunnel, mux_session: ClientMuxSession) -> None:
        self._requested.add(tunnel.number)
        try:
            granted = _decode_body(await self._request_tunnel(tunnel), TunnelGrant)
            host = self._client.address.host or LOOPBACK
            if granted.secret:
                await self._open_udp_flows(tunnel, mux_session, host, granted)
        except RelayError as error:
            tunnel.error = error.with_traceback(None)  # The traceback refers to the tunnel.
            if isinstance(error, errors.NotFound):
                self._lease_owner = None
            # A node that is shutting down may still hold the tunnel's previous name or port.
            name_in_use = tunnel.url and isinstance(error, errors.Conflict)
            if not (name_in_use or error.temporary or error.outcome == "unknown"):
                self._end(tunnel, error)
            return

        if tunnel.closed.is_set():
            self._end(tunnel, tunnel.error)
            await self._close_on_node(tunnel.number)
            return

        tunnel.wanted = msgspec.structs.replace(tunnel.wanted, name=granted.name, port=granted.port)
        tunnel.url = granted.url.replace("://:", f"://{bracket_host(host)}:")
        tunnel.carrier = mux_session
        tunnel.error = None
        tunnel.told_healthy = True
        tunnel.opened.set()
        self._on_change(tunnel)

    async def _close_on_node(self, number: int) -> None:
        """Ask the node to close a tunnel. After a temporary failure, the next reconciliation asks again."""
        try:
            await self._client.call(f"{PREFIX}.close", number)
        except RelayError as error:
            if not error.temporary:
                self._requested.discard(number)
            raise
        self._requested.discard(number)

    async def _request_tunnel(self, tunnel: Tunnel) -> Event:
        request = {"number": tunnel.number, "wanted": tunnel.wanted}
        procedure = "open_protected" if tunnel.wanted.hashed_password else "open"
        return await self._client.call(f"{PREFIX}.{procedure}", request)

    async def _open_udp_flows(
        self, tunnel: Tunnel, mux_session: ClientMuxSession, host: str, granted: TunnelGrant
    ) -> None:
        try:
            service_address = await place_of(*tunnel.service.target)
            node_address = None if self._client.options.proxy else await place_of(host, granted.port)
        except OSError as error:
            raise errors.Unavailable(f"{tunnel.service.target}: {reason_of(error)}") from None
        if tunnel.flows is not None:
            tunnel.flows.close()
        send_over_mux = partial(mux_session.mux.datagram, tunnel.number)
        tunnel.flows = UdpFlows(service_address, node_address, granted.secret, send_over_mux)
        tunnel.flows.follow_addresses(tunnel.service.target, None if node_address is None else (host, granted.port))

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            for mux_session in self._mux_sessions():
                mux_session.tick()
            self._check_overdue_carrier()
            drained = [session for session in self._draining_sessions if not (session.attached and session.mux.streams)]
            for mux_session in drained:
                self._draining_sessions.remove(mux_session)
                self._tasks.spawn(mux_session.close("the client has gone to another node"))
            for tunnel in self.tunnels.values():
                if tunnel.flows is not None:
                    tunnel.flows.tick()

    def _check_overdue_carrier(self) -> None:
        """Replace a silent multiplexed connection early if the client's own has failed too, as on a new network."""
        now = time.monotonic()
        if self._client.welcome is not self._welcome:
            self._welcome = self._client.welcome
            self._reconnected_at = now

        carrier = self._mux_session
        if carrier is None or not carrier.attached or now - carrier.mux.heard_at < OVERDUE_S:
            return
        if self._reconnected_at > carrier.mux.heard_at:
            carrier.cut()
        else:
            self._client._driver.expect_traffic()

    async def _monitor_health(self, tunnel: Tunnel) -> None:
        failures = FAILED_CHECKS - 1  # A failure of the first check counts immediately.
        while not tunnel.closed.is_set():
            failures = 0 if await tunnel.service.answers() else failures + 1
            tunnel.healthy = failures < FAILED_CHECKS
            with suppress(TimeoutError):
                await asyncio.wait_for(tunnel.closed.wait(), tunnel.service.exposure.health_s or HEALTH_S)

    # --- messages from the node -------------------------------------------------------------------------------------

    def _closed_by_node(self, event: Event) -> None:
        if event.sender_session:
            return
        notice = _decode_body(event, TunnelClosedNotice)
        if notice.number in self.tunnels:
            self._end(self.tunnels[notice.number], errors.Gone(notice.why))

    def _node_draining(self, event: Event) -> None:
        """Ask for a new lease, because the node that has the tunnels is stopping."""
        if not event.sender_session:
            self._lease_owner = None

    async def _handle_open_command(self, event: Event) -> str:
        request = _decode_body(event, OpenTunnelCommand)
        if event.sender_session or target_of(request.target) not in self._allowed_targets:
            allowed = ", ".join(map(str, self._allowed_targets)) or "nothing"
            raise errors.Denied(f"the client does not allow tunnels to {request.target}; it allows {allowed}")
        exposure = Exposure(
            kind=request.wanted.kind, name=request.wanted.name, port=request.wanted.port, target=request.target
        )
        return (await self.expose(exposure)).url

    def _end(self, tunnel: Tunnel, error: RelayError | None) -> None:
        self.tunnels.pop(tunnel.number, None)
        if tunnel.flows is not None:
            tunnel.flows.close()
            tunnel.flows = None
        if tunnel.closed.is_set():
            return
        # Keep the route briefly, because streams that the node has already opened may still be in flight.
        asyncio.get_running_loop().call_later(AGAIN_S_MAX, self._router.forget, tunnel)
        tunnel.error = error
        tunnel.closed.set()
        tunnel.opened.set()
        if tunnel.url:
            self._on_change(tunnel)

    def _mux_sessions(self) -> list[ClientMuxSession]:
        return self._draining_sessions if self._mux_session is None else [self._mux_session, *self._draining_sessions]


class _TunnelRouter:
    """Routes streams and datagrams from the node by tunnel number, so the node can reach only exposed services."""

    def __init__(self) -> None:
        self.tunnels: dict[int, Tunnel] = {}

    def forget(self, tunnel: Tunnel) -> None:
        self.tunnels.pop(tunnel.number, None)
        tunnel.service.on_access = None  # It refers to the tunnel. Open connections have their own reference.

    def opened(self, stream: Stream, opening: StreamOpenInfo) -> None:
        tunnel = self.tunnels.get(opening.number)
        if tunnel is None or tunnel.wanted.kind == "udp":
            stream.reset("the client has no such tunnel")
        else:
            tunnel.service.take(stream, opening)

    def datagram(self, number: int, flow: int, data: bytes) -> None:
        tunnel = self.tunnels.get(number)
        if tunnel is not None and tunnel.flows is not None:
            tunnel.flows.receive(flow, data)

    def left(self, reason: str) -> None:
        log.info("tunnels: %s", reason)


def _decode_body[T](event: Event, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(event.body, type=kind)
    except msgspec.DecodeError as error:
        raise errors.RemoteProtocolError(f"invalid tunnel message from the node: {error}") from None
