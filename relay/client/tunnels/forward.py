"""Client-to-client port forwarding.

The forwarded streams are multiplexed over a peer-to-peer conversation (``docs/guides/peer-to-peer.md``). At first, the
conversation goes through the node. The two clients can later switch to a direct path without losing data, so the
multiplexer never has to reconnect. The caller names the service in the invitation's ``info``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Final, Self, cast

from relay import errors
from relay.client.api import Client
from relay.client.events import Event
from relay.client.tunnels.local_connection import LocalConnection
from relay.client.tunnels.options import Exposure, Forward, target_of
from relay.client.tunnels.service import AccessRecord, LocalService, Tasks, reason_of
from relay.errors import RelayError
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.messages import FlowWindows
from relay.wire.tunnels.mux import Mux
from relay.wire.tunnels.stream import NOBODY, Stream

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct
    from relay.wire.signaling import CallInvite

PUSH: Final = "tunnel"
"""The name of the one-way messages that carry the multiplexer's data.

It is also the key under which the service name is stored in an invitation's ``info``.
"""
ENVELOPE_BYTES: Final = 64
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
        direct.on_push(PUSH, self._handle_push)
        self.mux.attach(self._write, 0)
        tasks.spawn(self._close_with_conversation())

    async def close(self) -> None:
        """Close the multiplexer and the conversation."""
        self.mux.close("the other client has stopped")
        await self.direct.close()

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
        self._services: dict[str, LocalService] = {}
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
        if name in self._services:
            raise errors.ConfigError(f"two services have the name {name}")
        if not self._services:
            self._cleanups.append(self._client.on_direct(self._handle_conversation, accept=self._accepts))
        self._services[name] = LocalService(exposure, self._tasks.spawn, lambda record: self._on_visit(name, record))
        return name

    async def forward(self, forward: Forward, port: int | None = None) -> int:
        """Connect to the other client's service, then listen locally.

        Args:
            port: Overrides the port of ``forward.listen``; 0 picks a free one.

        Returns:
            The listening port, or 0 for a Unix socket.

        Raises:
            Refused: If the other client does not offer the service to this user.
            ConfigError: If the local address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        host, configured_port = target_of(forward.listen)
        opener = _SessionOpener(
            lambda: self._open_session(forward), lambda record: self._on_visit(str(forward.name), record)
        )
        await opener.get_session()

        def accept() -> asyncio.Protocol:
            return _AcceptedConnection(opener, self._tasks)

        try:
            if configured_port:
                server = await loop.create_server(accept, host, configured_port if port is None else port)
            else:
                server = await loop.create_unix_server(accept, host)
        except OSError as error:
            raise errors.ConfigError(f"cannot listen on {target_of(forward.listen)}: {reason_of(error)}") from None
        self._cleanups.append(server.close)
        return int(server.sockets[0].getsockname()[1]) if configured_port else 0

    def stop_accepting(self) -> None:
        """Stop accepting conversations and connections. Open ones continue."""
        cleanups = self._cleanups
        self._cleanups = []
        self._services = {}
        for cleanup in cleanups:
            cleanup()

    async def _open_session(self, forward: Forward) -> DirectMuxSession:
        try:
            direct = await self._client.direct(forward.user, info={PUSH: str(forward.name)})
        except errors.Refused:
            user = self._client.welcome.user or "USER"
            hint = f"{forward.user} must run: relay expose tcp {forward.name} --to {user}"
            raise errors.Refused(f"{forward.user} offers this user no service {forward.name}; {hint}") from None
        direct.on_path(lambda path: self._on_path(forward, path))
        return self._add_session(direct, None)

    def _service(self, user: str, info: object) -> LocalService | None:
        name = info.get(PUSH) if isinstance(info, dict) else None
        service = self._services.get(name) if isinstance(name, str) else None
        return service if service is not None and _matches_user(user, service.exposure.to) else None

    def _accepts(self, invite: CallInvite) -> bool:
        return self._service(invite.user, invite.info) is not None

    def _handle_conversation(self, direct: Direct) -> None:
        service = self._service(direct.user, direct.info)
        if service is None:
            direct.abort()
        else:
            self._add_session(direct, service)

    def _add_session(self, direct: Direct, service: LocalService | None) -> DirectMuxSession:
        session = DirectMuxSession(direct, service, self._tasks)
        self._sessions = [existing for existing in self._sessions if not existing.mux.over]
        self._sessions.append(session)
        return session


class _SessionOpener:
    """Holds the conversation for one forwarded port. If it is broken, a new one is opened when needed."""

    def __init__(
        self, open_session: Callable[[], Awaitable[DirectMuxSession]], on_access: Callable[[AccessRecord], object]
    ) -> None:
        self.on_access = on_access
        self._open_session = open_session
        self._session: DirectMuxSession | None = None
        self._lock = asyncio.Lock()

    async def get_session(self) -> DirectMuxSession:
        async with self._lock:
            if self._session is None or self._session.mux.over:
                self._session = await self._open_session()
            elif not self._session.direct.paths._is_dependable:
                self._session = await self._replace(self._session)
            return self._session

    async def _replace(self, old: DirectMuxSession) -> DirectMuxSession:
        """Open a new conversation, since the other client may have been restarted. Open streams keep the old one."""
        try:
            new = await self._open_session()
        except RelayError as error:
            if old.mux.over or not error.temporary:
                raise
            return old  # The other client may yet reconnect.
        old._tasks.spawn(old._close_when_idle())
        return new


class _AcceptedConnection(asyncio.Protocol):
    """A connection to a forwarded port, whose input is buffered until a stream has been opened for it.

    The buffer may hold several chunks, because the event loop can read once more after reading is paused.
    """

    def __init__(self, opener: _SessionOpener, tasks: Tasks) -> None:
        self._opener = opener
        self._tasks = tasks
        self._early_data: list[bytes] = []
        self._eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._tasks.spawn(self._attach_stream())

    def data_received(self, data: bytes) -> None:
        self._early_data.append(bytes(data))  # On Windows, Python 3.11 passes a bytearray.
        self._transport.pause_reading()

    def eof_received(self) -> bool:
        self._eof = True
        return True

    async def _attach_stream(self) -> None:
        transport = self._transport
        try:
            session = await self._opener.get_session()
            stream = session.mux.open(StreamOpenInfo(0), NOBODY)
        except RelayError as error:
            transport.abort()
            self._opener.on_access(AccessRecord("", error=str(error)))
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


# Former names, kept for compatibility.
Joined = DirectMuxSession
