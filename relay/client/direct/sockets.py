"""Unconnected UDP sockets for hole punching, on any event loop. They are dual-stack if the host supports IPv6."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import ifaddr

from relay.client.options import DATAGRAM_BUFFER_BYTES
from relay.client.runtime import Runtime, Task
from relay.errors import RelayError
from relay.nat.ice.address_policy import scope_of
from relay.nat.ice.hole_punch import LOCAL_CANDIDATES_MAX
from relay.nat.ice.nat_detection import SERVERS_MAX
from relay.nat.ice.stun import HostPort

READS_MAX: Final = 256
"""The maximum number of datagrams read per readiness event."""
DATAGRAM_BYTES_MAX: Final = 2048
SPARE_DESCRIPTORS: Final = 32
"""If the process runs out of file descriptors, this many of the newly opened sockets are closed again.

That leaves some descriptors for the application.
"""
STUN_PORT: Final = 3478
_IPV4_MAPPED_PREFIX: Final = "::ffff:"


class Sockets:
    """A set of UDP sockets, numbered from 0. ``receive(number, datagram, source)`` is called for each datagram."""

    def __init__(
        self, runtime: Runtime, receive: Callable[[int, bytes, HostPort], object], *, _loopback_only: bool = False
    ) -> None:
        self._loopback_only = _loopback_only
        self._runtime = runtime
        self._receive = receive
        self._sockets: dict[int, tuple[socket.socket, Task]] = {}

    def add(self, count: int) -> range:
        """Open ``count`` more sockets, or fewer if file descriptors run out.

        Running out of descriptors raises ``OSError`` only if the set has no socket at all. Any other failure to open a
        socket always raises ``OSError``.
        """
        first = len(self._sockets)
        for number in range(first, first + count):
            try:
                sock = _bind_loopback_socket() if self._loopback_only else _bind_socket()
            except OSError as error:
                if not number or error.errno not in (errno.EMFILE, errno.ENFILE):
                    raise
                for spare in range(max(first, number - SPARE_DESCRIPTORS), number):
                    self._close_socket(spare)
                break
            self._sockets[number] = sock, self._runtime.watch(sock.fileno(), partial(self._read, number, sock))
        return range(first, len(self._sockets))

    def local(self, hosts: Sequence[str]) -> tuple[HostPort, ...]:
        """Return the local addresses that socket 0 would use to reach ``hosts``, without sending anything."""
        sock, _ = self._sockets[0]
        port = sock.getsockname()[1]
        addresses: dict[HostPort, None] = {}
        for host in hosts:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((host, STUN_PORT))
                addresses[probe.getsockname()[0], port] = None
        return tuple(addresses)

    def host_candidates(self, node_hosts: Sequence[str]) -> tuple[HostPort, ...]:
        """Return socket 0's address on each interface (RFC 8445 section 5.1.1.1), those that lead to the node first."""
        sock, _ = self._sockets[0]
        port = sock.getsockname()[1]
        if self._loopback_only:
            return (sock.getsockname(),)
        addresses = [*self.local(node_hosts), *((host, port) for host in _interface_hosts())]
        return tuple(dict.fromkeys(addresses))[:LOCAL_CANDIDATES_MAX]

    def send(self, number: int, datagram: bytes, place: HostPort, life: int = 0) -> None:
        """Send a datagram with the TTL ``life`` (0 for the default). Send errors count as packet loss."""
        sock, _ = self._sockets[number]
        is_ipv4 = ":" not in place[0]
        destination = place
        if is_ipv4 and sock.family == socket.AF_INET6:
            host, port = place
            destination = (_IPV4_MAPPED_PREFIX + host, port)

        with suppress(OSError):
            if not life:
                sock.sendto(datagram, destination)
                return

            option = (socket.IPPROTO_IP, socket.IP_TTL) if is_ipv4 else (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)
            default_ttl = sock.getsockopt(*option)
            sock.setsockopt(*option, life)
            try:
                sock.sendto(datagram, destination)
            finally:
                sock.setsockopt(*option, default_ttl)

    def keep(self, kept: int) -> None:
        """Close all sockets except ``kept``, and enlarge its buffers for carrying data."""
        for number in list(self._sockets):
            if number != kept:
                self._close_socket(number)

        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            with suppress(OSError):
                self._sockets[kept][0].setsockopt(socket.SOL_SOCKET, option, DATAGRAM_BUFFER_BYTES)

    def close(self) -> None:
        """Close all sockets."""
        for number in list(self._sockets):
            self._close_socket(number)
        self._receive = lambda *_: None  # The original refers to the owner.

    def _read(self, number: int, sock: socket.socket) -> None:
        for _ in range(READS_MAX):
            try:
                datagram, source = sock.recvfrom(DATAGRAM_BYTES_MAX)
            except OSError:  # There is no more data, or the receiver closed the socket.
                return
            self._receive(number, datagram, (source[0].removeprefix(_IPV4_MAPPED_PREFIX), source[1]))

    def _close_socket(self, number: int) -> None:
        sock, reader = self._sockets.pop(number)
        reader.cancel()
        sock.close()


async def stun_servers(runtime: Runtime, urls: Sequence[str], hosts: Sequence[str]) -> list[HostPort]:
    """Resolve ``stun:HOST:PORT`` URLs. An empty host means the node, whose addresses are ``hosts``.

    The results all have the same address family, preferably IPv4. NAT detection needs this, because it compares the
    client addresses that the servers report. Names that do not resolve are skipped.
    """
    addresses: list[HostPort] = []
    stun_urls = [url for url in urls if url.startswith("stun:")]
    for url in stun_urls[:SERVERS_MAX]:
        host, colon, port = url.removeprefix("stun:").rpartition(":")
        if not colon or not port.isdecimal():
            host = url.removeprefix("stun:")
            port = str(STUN_PORT)
        with suppress(RelayError):
            ips = await runtime.resolve(host.strip("[]")) if host else hosts
            ipv4_first = sorted(ips, key=lambda ip: ":" in ip)
            if ipv4_first:
                addresses.append((ipv4_first[0], int(port)))

    ipv4_addresses = [(ip, port) for ip, port in addresses if ":" not in ip]
    return ipv4_addresses or addresses


def _interface_hosts() -> list[str]:
    """Return this host's public IP addresses, followed by its private ones."""
    try:
        adapters = ifaddr.get_adapters()
    except OSError:  # A sandbox may forbid listing interfaces. The route to the node still provides a candidate.
        return []
    addresses = [entry.ip for adapter in adapters for entry in adapter.ips]
    hosts = [address if isinstance(address, str) else address[0] for address in addresses]  # IPv6 comes as a tuple.
    return [host for scope in ("public", "private") for host in hosts if scope_of(host) == scope]


def _bind_loopback_socket() -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        sock.bind(("127.0.0.1", 0))
    except OSError:
        sock.close()
        raise
    return sock


def _bind_socket() -> socket.socket:
    try:
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    try:
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.setblocking(False)
        sock.bind(("", 0))
    except OSError:
        sock.close()
        raise
    return sock
