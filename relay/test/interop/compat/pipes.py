"""Transports for the compatibility clients. Each is a ``Pipe`` to a loopback port."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, QuicEvent, StreamDataReceived
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed
from websockets.typing import Origin, Subprotocol

from relay.client.aio import AsyncioRuntime
from relay.client.options import ClientOptions, KcpSettings
from relay.client.transports.kcp import KcpConnection
from relay.wire.kcp import smux

HOST: Final = "127.0.0.1"
KCP: Final = KcpSettings(cipher="null", error_correction="10/3", profile="game")
"""The cipher and error correction that all the original clients use."""

Size = Callable[[bytes], int | None]
"""Returns the size of the first frame in some bytes, or None if more bytes are needed."""


class Pipe:
    """A connection. If ``whole`` is set, it carries messages, and each must be exactly one frame."""

    whole = False

    def __init__(self) -> None:
        self._pieces: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._buffer = b""

    async def send(self, data: bytes) -> None:
        raise NotImplementedError

    async def close(self) -> None:
        raise NotImplementedError

    def arrived(self, piece: bytes | None) -> None:
        """Accept data from the transport. None means that the connection has closed."""
        self._pieces.put_nowait(piece)

    async def piece(self) -> bytes:
        """Return the next data that arrives, or raise ``EOFError``."""
        piece = await self._pieces.get()
        if piece is None:
            self.arrived(None)
            raise EOFError(f"the server closed the connection, {len(self._buffer)} bytes into a frame")
        return piece

    async def frame(self, size_of: Size) -> bytes:
        """Return the next frame, or raise ``EOFError``."""
        if self.whole:
            message = await self.piece()
            assert size_of(message) == len(message), f"not one frame: {message[:40].hex(' ')}"
            return message
        while (size := size_of(self._buffer)) is None or size > len(self._buffer):
            self._buffer += await self.piece()
        frame = self._buffer[:size]
        self._buffer = self._buffer[size:]
        return frame

    async def ended(self) -> None:
        """Wait until the server closes the connection, and check that it sends nothing first."""
        more = self._buffer or await self._pieces.get()
        assert more is None, f"instead of the end: {more[:40].hex(' ')}"


class Socket(Pipe, asyncio.Protocol):
    transport: Any

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.arrived(data)

    def connection_lost(self, error: Exception | None) -> None:
        self.arrived(None)

    async def send(self, data: bytes) -> None:
        self.transport.write(data)

    async def close(self) -> None:
        self.transport.abort()


class Datagrams(Pipe, asyncio.DatagramProtocol):
    whole = True
    transport: Any

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, address: Any) -> None:
        self.arrived(data)

    async def send(self, data: bytes) -> None:
        self.transport.sendto(data)

    async def close(self) -> None:
        self.transport.close()


class WebSocket(Pipe):
    whole = True

    def __init__(self, connection: Any, text: bool) -> None:
        super().__init__()
        self.connection = connection
        self._text = text
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        try:
            while True:
                message = await self.connection.recv()
                assert isinstance(message, str) == self._text, f"a message of the other type: {message[:40]!r}"
                self.arrived(message.encode() if isinstance(message, str) else message)
        except ConnectionClosed:
            return
        finally:
            self.arrived(None)

    async def send(self, data: bytes) -> None:
        await self.connection.send(data, text=self._text)

    async def close(self) -> None:
        await self.connection.close()
        await self._reading


class Kcp(Pipe, asyncio.DatagramProtocol):
    """A KCP session. The peer cannot see when it closes."""

    def connection_made(self, transport: Any) -> None:
        def send(datagrams: Sequence[bytes]) -> None:
            for datagram in datagrams:
                transport.sendto(datagram)

        runtime = AsyncioRuntime(asyncio.get_running_loop(), ClientOptions(kcp=KCP))
        line: Any = self
        self.connection = KcpConnection(KCP, runtime, line, send, transport.close)

    def datagram_received(self, data: bytes, address: Any) -> None:
        self.connection.datagram(data)

    async def send(self, data: bytes) -> None:
        self.connection.write(data)

    async def close(self) -> None:
        # After the acknowledgement that is due, or the server would repeat its last segment.
        asyncio.get_running_loop().call_later(0, self.connection.abort)
        while await self._pieces.get() is not None:
            continue

    # relay.client.transports.adapter.TransportAdapter

    def received(self, data: bytes) -> None:
        self.arrived(data)

    def reached(self) -> None:
        pass

    def writable(self, yes: bool) -> None:
        pass

    def lost(self, reason: str) -> None:
        self.arrived(None)


class Smux(Kcp):
    """A session of KCP that carries streams of smux 2."""

    def __init__(self) -> None:
        super().__init__()
        self.mux = smux.Smux(True, 2)
        self.streams: dict[int, Stream] = {}

    def open(self) -> Stream:
        stream = Stream(self, self.mux.open())
        self.streams[stream.number] = stream
        self.flush()
        return stream

    def flush(self) -> None:
        output = self.mux.output
        self.mux.output = []
        for data in output:
            self.connection.write(data)

    def received(self, data: bytes) -> None:
        for what, number, piece in self.mux.input(data):
            if what == smux.DATA:
                self.streams[number].arrived(piece)
                self.mux.consumed(number, len(piece))
            elif what == smux.ENDED:
                self.streams[number].arrived(None)
        self.flush()


class Stream(Pipe):
    def __init__(self, session: Smux, number: int) -> None:
        super().__init__()
        self.session = session
        self.number = number

    async def send(self, data: bytes) -> None:
        self.session.mux.send(self.number, data)
        self.session.flush()

    async def close(self) -> None:
        self.session.mux.finish(self.number)
        self.session.flush()


class Quic(Pipe):
    """The first bidirectional stream of a connection of QUIC."""

    def __init__(self, connection: QuicConnection) -> None:
        super().__init__()
        self.connection = connection
        self.protocol = _QuicEvents(connection, self)
        self.transport: Any = None

    async def send(self, data: bytes) -> None:
        self.connection.send_stream_data(0, data)
        self.protocol.transmit()

    async def close(self) -> None:
        self.protocol.close()
        self.transport.close()


class _QuicEvents(QuicConnectionProtocol):
    def __init__(self, connection: QuicConnection, pipe: Pipe) -> None:
        super().__init__(connection)
        self._pipe = pipe

    def quic_event_received(self, event: QuicEvent) -> None:
        if isinstance(event, StreamDataReceived):
            assert event.stream_id == 0, event
            if event.data:
                self._pipe.arrived(event.data)
            if event.end_stream:
                self._pipe.arrived(None)
        elif isinstance(event, ConnectionTerminated):
            self._pipe.arrived(None)


async def tcp(port: int, tls: ssl.SSLContext | None = None) -> Pipe:
    return (await asyncio.get_running_loop().create_connection(Socket, HOST, port, ssl=tls))[1]


async def datagrams(port: int, kind: Callable[[], Any] = Datagrams) -> Any:
    return (await asyncio.get_running_loop().create_datagram_endpoint(kind, remote_addr=(HOST, port)))[1]


async def websocket(
    port: int,
    tls: ssl.SSLContext | None = None,
    path: str = "/",
    subprotocol: str = "",
    origin: str = "",
    text: bool = False,
) -> Pipe:
    opening: Awaitable[Any] = connect(
        f"{'wss' if tls else 'ws'}://{HOST}:{port}{path}",
        ssl=tls,
        proxy=None,
        compression=None,
        ping_interval=None,
        subprotocols=[Subprotocol(subprotocol)] if subprotocol else None,
        origin=Origin(origin) if origin else None,
        open_timeout=None,
    )
    connection = await opening
    assert (connection.subprotocol or "") == subprotocol, connection.subprotocol
    return WebSocket(connection, text)


async def quic(port: int, certificate: str) -> Pipe:
    """Connect without ALPN, as the Cable and erpc clients do."""
    configuration = QuicConfiguration(is_client=True, server_name=HOST, cafile=certificate)
    pipe = Quic(QuicConnection(configuration=configuration))
    loop = asyncio.get_running_loop()
    pipe.transport, _ = await loop.create_datagram_endpoint(lambda: pipe.protocol, local_addr=(HOST, 0))
    pipe.protocol.connect((HOST, port))
    await pipe.protocol.wait_connected()
    return pipe
