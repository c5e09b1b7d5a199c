"""Client-to-client port forwarding.

The forwarded streams are multiplexed over a peer-to-peer conversation (``docs/guides/peer-to-peer.md``). At first, the
conversation goes through the node. The two clients can later switch to a direct path without losing data, so the
multiplexer never has to reconnect. The caller names the service in the invitation's ``info``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Self, cast

from relay import errors
from relay.client.api import Client
from relay.client.events import Event
from relay.client.tunnels.forward_peer import ForwardPeer
from relay.client.tunnels.local_connection import LocalConnection
from relay.client.tunnels.options import Exposure, Forward, Target, target_of
from relay.client.tunnels.service import AccessRecord, LocalService, Tasks, reason_of
from relay.errors import RelayError
from relay.wire.signaling import TUNNEL_SERVICE, service_key
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.messages import FlowWindows
from relay.wire.tunnels.mux import Mux
from relay.wire.tunnels.stream import NOBODY, Stream

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct

PUSH: Final = "tunnel"
"""The name of the one-way messages that carry the multiplexer's data."""
ENVELOPE_BYTES: Final = 64
ANSWER_S: Final = 10.0
"""How long the other client may stay silent before that is reported."""
FRESH_S: Final = 0.1
"""A client that was heard this recently counts as alive without a ping."""
_IDLE_POLL_S: Final = 1.0


class DirectMuxSession:
    """A multiplexer that runs over a peer-to-peer conversation.

    Incoming streams are connected to ``service``. If ``service`` is None, the other side may not open streams.
    """

    def __init__(self, direct: Direct, service: LocalService | None, tasks: Tasks) -> None:
        self.direct = direct
        self.mux = Mux(self, FlowWindows(), time.monotonic, asyncio.get_running_loop().call_soon)
        self._service = service
        self._tasks = tasks
        self._blocked = False
        self._heard = asyncio.Event()  # It is also set when the conversation ends.
        direct.on_push(PUSH, self._handle_push)
        self.mux.attach(self._write, 0)
        tasks.spawn(self._close_with_conversation())

    async def close(self) -> None:
        """Close the multiplexer and the conversation."""
        self.mux.close("the other client has stopped")
        await self.direct.close()

    def close_when_idle(self) -> None:
        """Close the session once its streams have ended."""
        self._tasks.spawn(self._close_when_idle())

    async def answers(self, timeout_s: float) -> bool:
        """Return whether the other client's multiplexer has just been heard, or answers a ping in time."""
        is_fresh = self.mux.received and time.monotonic() - self.mux.heard_at < FRESH_S
        if not is_fresh and not self.mux.over:
            self._heard.clear()
            self.mux.ping()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._heard.wait()
            except TimeoutError:
                return False
        return not self.mux.over

    # --- StreamAcceptor ---------------------------------------------------------------------------------------------

    def opened(self, stream: Stream, opening: StreamOpenInfo) -> None:
        """Connect a new stream to the service. The client address in ``opening`` is untrusted and ignored."""
        if self._service is None:
            raise errors.RemoteProtocolError("only the caller opens streams")
        self._service.take(stream, StreamOpenInfo(0), self.direct.user)

    def datagram(self, number: int, flow: int, data: bytes) -> None:
        """Ignore datagrams, since only TCP is forwarded."""

    def left(self, why: str) -> None:
        """End the conversation because the other side closed the multiplexer."""
        self.direct.abort()

    def _handle_push(self, event: Event) -> None:
        self._heard.set()
        try:
            self.mux.receive(event.body)
        except RelayError as error:
            self._abort(error)

    def _write(self, data: bytes) -> None:
        step = self.direct.message_bytes_max - ENVELOPE_BYTES
        has_capacity = True
        try:
            for offset in range(0, len(data), step):
                has_capacity &= self.direct.tell(PUSH, data[offset : offset + step])
        except RelayError as error:
            self.mux.pipe.detach()
            asyncio.get_running_loop().call_soon(self._abort, error)
            return

        if not has_capacity and not self._blocked:
            self._blocked = True
            self.mux.writable(False)
            self._tasks.spawn(self._wait_for_window())

    async def _wait_for_window(self) -> None:
        try:
            await self.direct.room()
        except RelayError as error:
            self._abort(error)
        else:
            self._blocked = False
            self.mux.writable(True)

    async def _close_when_idle(self) -> None:
        while not self.mux.over:
            await asyncio.sleep(_IDLE_POLL_S)
            if not self.mux.streams:
                await self.close()

    async def _close_with_conversation(self) -> None:
        error = await self.direct.wait_closed()
        self.mux.close(str(error or "the conversation has ended"), tell=False)
        self._heard.set()

    def _abort(self, error: RelayError) -> None:
        self.mux.close(str(error), tell=False)
        self.direct.abort()


class Forwards:
    """Offers services to other clients, and forwards local ports to the services that they offer.

    Use it with ``async with``.

    Args:
        on_visit: Called with the service name and an ``AccessRecord`` for each connection or failure.
        on_path: Called when the network path of a forwarded port changes. The arguments are the port's ``Forward`` and
            the new path, which is ``node`` or ``direct``.
    """

    def __init__(
        self,
        client: Client,
        on_visit: Callable[[str, AccessRecord], object] = lambda name, record: None,
        on_path: Callable[[Forward, str], object] = lambda forward, path: None,
    ) -> None:
        self._client = client
        self._on_visit = on_visit
        self._on_path = on_path
        self._tasks = Tasks()
        self._watchers = Tasks()
        self._service_names: set[str] = set()
        self._sessions: list[DirectMuxSession] = []
        self._cleanups: list[Callable[[], object]] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stop_accepting()
        await asyncio.gather(*(session.close() for session in self._sessions))
        self._tasks.cancel()
        self._sessions = []

    @property
    def streams(self) -> int:
        """The number of open connections."""
        return sum(len(session.mux.streams) for session in self._sessions)

    def offer(self, exposure: Exposure) -> str:
        """Offer a service to the users in ``exposure.to`` (``**`` for all) and return its name.

        Raises ``ConfigError``.
        """
        name = exposure.wanted().name or str(target_of(exposure.target).port)
        if name in self._service_names:
            raise errors.ConfigError(f"two services have the name {name}")
        # Looking a user up in a string would admit every part of the name.
        users = (exposure.to,) if isinstance(exposure.to, str) else exposure.to
        service = LocalService(exposure, self._tasks.spawn, partial(self._on_visit, name))
        stop = self._client._conversations.provide(
            service_key({TUNNEL_SERVICE: name}),
            partial(self._handle_conversation, name, service),
            partial(_matches_user, users=users),
        )
        self._cleanups.append(stop)
        self._service_names.add(name)
        return name

    async def forward(self, forward: Forward, port: int | None = None) -> int:
        """Connect to the other client's service, then listen locally.

        Args:
            port: Overrides the port of ``forward.listen``; 0 picks a free one.

        Returns:
            The listening port, or 0 for a Unix socket.

        Raises:
            Refused: If the other client does not offer the service to this user.
            DeadlineExceeded: If it does not answer.
            ConfigError: If the local address cannot be bound.
        """
        address = target_of(forward.listen)
        options = self._client.options
        # A new connection waits out an outage for as long as the open ones do.
        timeout_s = max(options.request_timeout_s, options.direct.rejoin_timeout_s)
        peer = ForwardPeer(self._client, forward, partial(self._start_session, forward), timeout_s)
        await peer.get_session()
        return await self._bind(peer, address, port)

    async def listen(
        self, forward: Forward, on_state: Callable[[RelayError | None], object], port: int | None = None
    ) -> int:
        """Listen locally at once, and connect to the other client's service whenever it is available.

        Args:
            on_state: Called with None when the other client has been reached, and with the error when it cannot be.
                It is called for the first attempt, and then once for each change between those two states.
            port: Overrides the port of ``forward.listen``; 0 picks a free one.

        Returns:
            The listening port, or 0 for a Unix socket.

        Raises:
            ConfigError: If the local address cannot be bound.
        """
        peer = ForwardPeer(self._client, forward, partial(self._start_session, forward), ANSWER_S)
        bound_port = await self._bind(peer, target_of(forward.listen), port)
        self._watchers.spawn(peer.watch(partial(self._client._driver.callbacks.call, on_state)))
        return bound_port

    def stop_accepting(self) -> None:
        """Stop accepting conversations and connections. Open ones continue."""
        cleanups = self._cleanups
        self._cleanups = []
        self._service_names.clear()
        self._watchers.cancel()
        for cleanup in cleanups:
            cleanup()

    async def _bind(self, peer: ForwardPeer, address: Target, port: int | None) -> int:
        loop = asyncio.get_running_loop()
        on_access = partial(self._on_visit, str(peer.forward.name))
        accept = partial(_AcceptedConnection, peer, on_access, self._tasks)
        try:
            if address.port:
                server = await loop.create_server(accept, address.host, address.port if port is None else port)
            else:
                server = await loop.create_unix_server(accept, address.host)
        except OSError as error:
            raise errors.ConfigError(f"cannot listen on {address}: {reason_of(error)}") from None
        self._cleanups.append(server.close)
        return int(server.sockets[0].getsockname()[1]) if address.port else 0

    async def _start_session(self, forward: Forward, direct: Direct) -> DirectMuxSession | None:
        """Start a multiplexer on a new conversation. Return None if the other client has not done the same."""
        session = self._add_session(direct, None)
        # Every client rejects this call. A provider's first ping precedes that reply, so nobody waits for a timeout.
        with suppress(RelayError):
            await direct.call(PUSH, timeout_s=ANSWER_S)
        if not session.mux.received:
            return None

        on_path = partial(self._on_path, forward)
        direct.on_path(on_path)
        if direct.path == "direct":
            self._client._driver.callbacks.call(on_path, direct.path)
        return session

    def _handle_conversation(self, name: str, service: LocalService, direct: Direct) -> None:
        if name in self._service_names:
            self._tasks.spawn(self._close_if_abandoned(self._add_session(direct, service)))
        else:
            direct.abort()

    async def _close_if_abandoned(self, session: DirectMuxSession) -> None:
        """End a conversation whose caller withdrew the invitation too late. It would count against both clients."""
        if not await session.answers(self._client.options.request_timeout_s):
            session.direct.abort()

    def _add_session(self, direct: Direct, service: LocalService | None) -> DirectMuxSession:
        session = DirectMuxSession(direct, service, self._tasks)
        self._sessions = [existing for existing in self._sessions if not existing.mux.over]
        self._sessions.append(session)
        return session


class _AcceptedConnection(asyncio.Protocol):
    """A connection to a forwarded port, whose input is buffered until a stream has been opened for it.

    The buffer may hold several chunks, because the event loop can read once more after reading is paused.
    """

    def __init__(self, peer: ForwardPeer, on_access: Callable[[AccessRecord], object], tasks: Tasks) -> None:
        self._peer = peer
        self._on_access = on_access
        self._tasks = tasks
        self._early_data: list[bytes] = []
        self._eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._tasks.spawn(self._attach_stream())

    def data_received(self, data: bytes) -> None:
        self._early_data.append(data)
        self._transport.pause_reading()

    def eof_received(self) -> bool:
        self._eof = True
        return True

    async def _get_session(self) -> DirectMuxSession:
        if self._peer.timeout_s <= ANSWER_S:
            return await self._peer.get_session()
        report = asyncio.get_running_loop().call_later(ANSWER_S, self._report_silence)
        try:
            return await self._peer.get_session()
        finally:
            report.cancel()

    def _report_silence(self) -> None:
        self._on_access(AccessRecord("", error=f"still waiting: {self._peer.describe_silence(ANSWER_S)}"))

    async def _attach_stream(self) -> None:
        transport = self._transport
        try:
            session = await self._get_session()
            stream = session.mux.open(StreamOpenInfo(0), NOBODY)
        except RelayError as error:
            transport.abort()
            self._on_access(AccessRecord("", error=str(error)))
            return
        if transport.is_closing():
            stream.reset("the connection at the client has broken")
            return

        local = LocalConnection(stream)
        transport.set_protocol(local)
        local.connection_made(transport)
        if not self._eof:
            transport.resume_reading()
        local.data_received(b"".join(self._early_data))
        if self._eof:
            local.eof_received()


def _matches_user(user: str, users: Iterable[str]) -> bool:
    return "**" in users or (bool(user) and user in users)
