"""A UDP socket that reads many datagrams each time it becomes readable, and sends many per system call.

On Linux 5.0 and later, it uses UDP_GRO and UDP_SEGMENT. With these options, datagrams that have the same size and
address pass through the kernel in blocks of up to 64 KiB. This raises throughput from 250,000 to 1.5 million datagrams
a second. Without the options, each datagram takes one system call.

Datagrams that the kernel rejects are dropped, as they might be on a network. The protocols above this layer retransmit
what they need.

The reactor must provide ``IReactorFDSet``.
"""
# ruff: noqa: N802 - the names of methods are Twisted's

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from struct import Struct
from typing import Any, Final

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import IReactorFDSet, IReadDescriptor
from twisted.logger import Logger
from zope.interface import implementer

from relay.config.addresses import PORT_MAX
from relay.errors import ConfigError
from relay.protocols.datagram.reply_source import ReplyAddress, enable_packet_info, source_for_packet_info
from relay.util import platforms
from relay.util.fork_descriptors import mark_listener

log = Logger()

READS_MAX: Final = 1024
"""The maximum number of reads each time the socket becomes readable.

The limit is high because one UDP socket serves all of a port's clients, whereas each TCP client has its own socket,
which is read in every reactor iteration. With a low limit, datagrams would queue in the kernel whenever the node is
busy.
"""
READ_BYTES_MAX: Final = 262_144
"""The maximum number of bytes to read each time the socket becomes readable.

This equals the limit for one TCP connection, because all of the bytes may come from one client.
"""
BUFFER_BYTES: Final = 4_194_304
"""The requested size of the kernel's buffers. The actual size depends on ``net.core.rmem_max`` and on privileges."""
DATAGRAM_BYTES_MAX: Final = 65_535
SEGMENTS_MAX: Final = 64
SEGMENTED_BYTES_MAX: Final = 65_000

_UDP_SEGMENT: Final = 103
_UDP_GRO: Final = 104
_SO_SNDBUFFORCE: Final = 32
_SO_RCVBUFFORCE: Final = 33
_SIZE: Final = Struct("=H")
_ANCILLARY_BYTES: Final = 128

Address = tuple[Any, ...]
"""A socket address: host and port, plus flow info and scope ID for IPv6."""
Batch = list[tuple[bytes, Address]]


def datagram_address(address: str) -> tuple[str, int]:
    """Parse ``udp:HOST:PORT``, in which an IPv6 host may be bracketed. Raise ``ConfigError`` if it is invalid."""
    kind, _, rest = address.replace("\\", "").partition(":")
    host, colon, port = rest.rpartition(":")
    if kind != "udp" or not colon or not host:
        raise ConfigError(f"{address}: expected udp:HOST:PORT")
    if not port.isdecimal() or int(port) > PORT_MAX:
        raise ConfigError(f"{address}: expected a port from 0 to {PORT_MAX}, got {port!r}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def bound_socket(address: str, reuse_port: bool = False) -> socket.socket:
    """Return a bound, non-blocking UDP socket. Raise ``ConfigError`` for a bad address, or ``OSError`` from bind."""
    host, port = datagram_address(address)
    try:
        family, _, _, _, bind_address = socket.getaddrinfo(
            host, port, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST | socket.AI_PASSIVE
        )[0]
    except OSError:
        if host != "localhost":
            raise ConfigError(f"{address}: expected an IP address, got {host!r}") from None
        family = socket.AF_INET
        bind_address = ("127.0.0.1", port)

    sock = socket.socket(family, socket.SOCK_DGRAM)
    try:
        if reuse_port:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.setblocking(False)
        sock.bind(bind_address)
    except BaseException:
        sock.close()
        raise
    return sock


def address_of(address: Address) -> IPv4Address | IPv6Address:
    """Convert a socket address to a Twisted address."""
    if len(address) == 2:
        return IPv4Address("UDP", address[0], address[1])
    return IPv6Address("UDP", *address)


class DatagramSender:
    """The sending half of a UDP socket. ``dropped`` counts the datagrams that the kernel rejected."""

    __slots__ = ("_can_segment", "_socket", "dropped")

    def __init__(self, sock: socket.socket) -> None:
        self.dropped = 0
        self._socket = sock
        self._can_segment = _try_linux_option(sock, socket.IPPROTO_UDP, _UDP_SEGMENT, 0)

    def send(self, datagrams: Sequence[bytes], address: Address) -> None:
        """Send datagrams to one address. Consecutive datagrams of the same size share one system call."""
        count = len(datagrams)
        if count == 1:
            self._send_one(datagrams[0], address)
            return

        start = 0
        while start < count:
            size = len(datagrams[start])
            end = start + 1
            if self._can_segment and count - start > 1 and size:
                limit = min(count, start + SEGMENTS_MAX, start + SEGMENTED_BYTES_MAX // size)
                while end < limit and len(datagrams[end]) == size:
                    end += 1
                # The last datagram of a run may be shorter.
                if end < limit and 0 < len(datagrams[end]) < size:
                    end += 1

            if end - start == 1:
                self._send_one(datagrams[start], address)
            else:
                self._send_run(datagrams[start:end], size, address)
            start = end

    def _send_one(self, datagram: bytes, address: Address) -> None:
        try:
            if type(address) is ReplyAddress:
                self._socket.sendmsg((datagram,), (address.source,), 0, address)
            else:
                self._socket.sendto(datagram, address)
        except OSError:
            # The buffer is full, or the kernel is reporting an error for an earlier datagram.
            self.dropped += 1

    def _send_run(self, run: Sequence[bytes], size: int, address: Address) -> None:
        ancillary = [(socket.IPPROTO_UDP, _UDP_SEGMENT, _SIZE.pack(size))]
        if type(address) is ReplyAddress:
            ancillary.append(address.source)
        try:
            self._socket.sendmsg(run, ancillary, 0, address)
        except BlockingIOError:
            self.dropped += len(run)
        except OSError:
            # Segmentation is unavailable: the path MTU is too small, or the interface lacks checksum offload.
            for datagram in run:
                self._send_one(datagram, address)


@implementer(IReadDescriptor)
class DatagramSocket(DatagramSender):
    """A UDP socket that the reactor watches.

    Whenever it is readable, ``receive`` is called with a batch of datagrams.
    """

    def __init__(self, sock: socket.socket, reactor: IReactorFDSet, receive: Callable[[Batch], None]) -> None:
        super().__init__(sock)
        self._reactor = reactor
        self._receive = receive
        self._receive_message = platforms.message_receiver(sock)
        self._buffer = bytearray(DATAGRAM_BYTES_MAX)
        self._view = memoryview(self._buffer)

        for privileged_option, option in ((_SO_RCVBUFFORCE, socket.SO_RCVBUF), (_SO_SNDBUFFORCE, socket.SO_SNDBUF)):
            if not _try_linux_option(sock, socket.SOL_SOCKET, privileged_option, BUFFER_BYTES):
                with suppress(OSError):
                    sock.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        _try_linux_option(sock, socket.IPPROTO_UDP, _UDP_GRO, 1)

    @property
    def local_address(self) -> Address:
        """The local address."""
        address: Address = self._socket.getsockname()
        return address

    def start(self) -> None:
        """Start reading."""
        mark_listener(self._socket.fileno())
        enable_packet_info(self._socket)
        self._reactor.addReader(self)

    def duplicate(self) -> socket.socket:
        """Return a duplicate of the socket, which the caller owns."""
        return self._socket.dup()

    def close(self) -> None:
        """Stop reading and close the socket."""
        self._reactor.removeReader(self)
        self._socket.close()

    # --- IReadDescriptor --------------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return the descriptor, or -1 after closing."""
        return self._socket.fileno()

    def doRead(self) -> None:
        """Read the waiting datagrams, up to ``READS_MAX`` reads and ``READ_BYTES_MAX`` bytes."""
        batch: Batch = []
        receive = self._receive_message
        buffer = [self._buffer]
        view = self._view
        reads_left = READS_MAX
        bytes_left = READ_BYTES_MAX
        while reads_left and bytes_left > 0:
            reads_left -= 1
            try:
                size, ancillary, _, address = receive(buffer, _ANCILLARY_BYTES)
            except BlockingIOError:
                break
            except OSError:
                continue  # an ICMP error for a datagram sent earlier

            bytes_left -= size
            segment_size = 0
            for level, kind, data in ancillary:
                if level == socket.IPPROTO_UDP:
                    segment_size = int.from_bytes(data, sys.byteorder)
                else:
                    address = ReplyAddress(address)
                    address.source = source_for_packet_info(level, kind, data)

            if not segment_size:
                batch.append((bytes(view[:size]), address))
                continue
            batch += [
                (bytes(view[start : min(start + segment_size, size)]), address)
                for start in range(0, size, segment_size)
            ]

        if batch:
            try:
                self._receive(batch)
            except Exception:  # noqa: BLE001 - otherwise the reactor would close the socket that all clients share
                log.failure("unexpected error while handling datagrams")

    def connectionLost(self, reason: Any) -> None:
        """Close the socket when the reactor stops."""
        self._socket.close()

    def logPrefix(self) -> str:
        return "udp"


def _try_linux_option(sock: socket.socket, level: int, option: int, value: int) -> bool:
    if not platforms.HAS_LINUX_SOCKET_OPTIONS:
        return False  # The number may mean something else: 32 is SO_BROADCAST on macOS and Windows.
    try:
        sock.setsockopt(level, option, value)
    except OSError:
        return False
    return True
