"""The relayed ports of a TURN server: thousands of UDP sockets that the reactor watches through one descriptor.

Each TURN allocation has one of these sockets. Giving every socket its own reactor reader and buffer would account for
most of the cost of an allocation, so the sockets share one selector.
"""
# ruff: noqa: N802 - the names of methods are Twisted's

from __future__ import annotations

import errno
import os
import secrets
import selectors
import socket
from collections.abc import Callable, Collection
from typing import Any, Final, cast

from twisted.internet.interfaces import IReactorFDSet, IReadDescriptor
from twisted.logger import Logger
from zope.interface import implementer

from relay.nat.ice.turn.allocation import Allocation, RelayedPort
from relay.protocols.datagram.sockets import DATAGRAM_BYTES_MAX, Batch, DatagramSender

log = Logger()

TRIES_MAX: Final = 256
"""How many ports to try for one allocation, starting from a random one."""
READS_MAX: Final = 64
"""The most datagrams to read from one port each time it becomes readable."""


class _Port(DatagramSender):
    """Implements ``relay.nat.ice.turn.allocation.RelayedPort``."""

    __slots__ = ("socket",)

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self.socket = sock


@implementer(IReadDescriptor)
class RelayPortPool:
    """Implements ``relay.nat.ice.turn.server.RelayAllocator``. ``own_ports`` returns the listeners' port numbers."""

    def __init__(self, reactor: IReactorFDSet, own_ports: Callable[[], Collection[int]]) -> None:
        self._reactor = reactor
        self._own_ports = own_ports
        self._selector = selectors.DefaultSelector()

    def start(self) -> None:
        """Start reading."""
        self._reactor.addReader(self)

    def stop(self) -> None:
        """Stop reading. All ports must already be closed."""
        self._reactor.removeReader(self)
        self._selector.close()

    def open(self, host: str, ports: range, count: int) -> list[tuple[RelayedPort, int]]:
        """Bind ``count`` consecutive ports, starting at one in ``ports``. Return an empty list on failure."""
        first = secrets.randbelow(len(ports) or 1)
        for index in range(min(len(ports), TRIES_MAX)):
            port = ports[(first + index) % len(ports)]
            sockets: list[socket.socket] = []
            try:
                for number in range(port, port + count):
                    sockets.append(_socket(host))
                    sockets[-1].bind((host, number))
            except OSError as error:
                for sock in sockets:
                    sock.close()
                if error.errno != errno.EADDRINUSE:
                    break
            else:
                return [(_Port(sock), port + offset) for offset, sock in enumerate(sockets)]
        return []

    def serve(self, relay: RelayedPort, allocation: Allocation) -> None:
        """Deliver the port's datagrams to ``allocation``."""
        self._selector.register(cast(_Port, relay).socket, selectors.EVENT_READ, allocation)

    def close(self, relay: RelayedPort) -> None:
        """Close a port."""
        sock = cast(_Port, relay).socket
        if sock in self._selector.get_map():
            self._selector.unregister(sock)
        sock.close()

    def is_own(self, host: str) -> bool:
        """Return whether ``host`` is an address of this machine."""
        return is_own(host)

    def own_ports(self) -> Collection[int]:
        """Return the ports on which the node listens."""
        return self._own_ports()

    def random_bytes(self, size: int) -> bytes:
        """Return cryptographically random bytes."""
        return os.urandom(size)

    # --- IReadDescriptor --------------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return the selector's descriptor."""
        return int(self._selector.fileno())

    def doRead(self) -> None:
        """Read from the ports that are ready.

        Most ports have only one datagram waiting. Polling the selector again is therefore cheaper than trying a second
        read on each port.
        """
        batches: dict[Allocation, Batch] = {}
        for reads in (range(1), range(READS_MAX)):
            for key, _ in self._selector.select(0):
                receive = key.data.relayed_port.socket.recvfrom
                batch = batches.setdefault(key.data, [])
                try:
                    for _ in reads:
                        batch.append(receive(DATAGRAM_BYTES_MAX))
                except OSError:
                    pass  # no more datagrams

        try:
            for allocation, batch in batches.items():
                is_ipv6 = batch and len(batch[0][1]) > 2
                allocation.forward_to_client([(data, address[:2]) for data, address in batch] if is_ipv6 else batch)
        except Exception:  # noqa: BLE001 - otherwise the reactor would stop reading all ports
            log.failure("unexpected error while relaying datagrams")

    def connectionLost(self, reason: Any) -> None:
        """Do nothing when the reactor stops."""

    def logPrefix(self) -> str:
        return "turn"


def is_own(host: str) -> bool:
    """Return whether ``host`` is an address of this machine, by trying to bind it. If unsure, return True."""
    try:
        with _socket(host) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True


def _socket(host: str) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    sock.setblocking(False)
    return sock
