"""The common interface of the client's datagram transports (UDP, KCP and QUIC), and the factory that selects one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address
from relay.client.runtime import Runtime, Task, Transport
from relay.errors import ConfigError
from relay.util.address_families import alternate_families
from relay.util.extras import install_hint

if TYPE_CHECKING:
    from relay.client.transports.adapter import TransportAdapter

SCHEMES = frozenset({"udp", "kcp", "quic"})
PLACES_MAX = 8
"""The maximum number of a host's IP addresses to try."""


class DatagramConnection(Transport, Protocol):
    """A transport over a UDP socket that the runtime has connected to the server."""

    def start(self) -> None:
        """Start the connection once the socket is ready."""

    def datagram(self, datagram: bytes) -> None:
        """Handle an incoming datagram."""

    def refused(self, reason: str) -> None:
        """Handle an ICMP error such as "port unreachable"."""


def in_turn(places: Iterable[str]) -> list[str]:
    """Return up to ``PLACES_MAX`` addresses in resolver order, alternating IP families (RFC 8305 section 4)."""
    return alternate_families(list(dict.fromkeys(places)))[:PLACES_MAX]


class DatagramOpening:
    """A cancellable handle for a datagram connection attempt.

    ``task`` only creates the socket, and finishes long before the server responds. Cancelling it would therefore not be
    enough to stop the attempt.
    """

    def __init__(self) -> None:
        self.task: Task | None = None
        self.connection: DatagramConnection | None = None

    def cancel(self) -> None:
        """Abort the attempt and close its socket."""
        if self.connection is not None:
            self.connection.abort()
        elif self.task is not None:
            self.task.cancel()


Make = Callable[[Callable[[Sequence[bytes]], object], Callable[[], object]], DatagramConnection]
"""A connection factory. Its arguments are a function that sends datagrams and one that closes the socket."""


def connection_factory_for(
    address: Address, options: ClientOptions, runtime: Runtime, adapter: TransportAdapter
) -> Make:
    """Return the connection factory for ``address``. The factory raises ``ConfigError`` for invalid options."""
    # Imported lazily, because these modules import cryptography.
    if address.scheme == "kcp":
        from relay.client.transports.kcp import KcpConnection

        overrides: dict[str, Any] = dict(address.kcp)
        if "mtu" in overrides:
            overrides["mtu"] = int(overrides["mtu"])
        kcp = msgspec.structs.replace(options.kcp, **overrides)
        return lambda send, close: KcpConnection(kcp, runtime, adapter, send, close)

    if address.scheme == "quic":
        try:
            from relay.client.transports.quic import QuicConnection
        except ImportError as error:
            raise ConfigError(f"quic: needs aioquic ({error}); {install_hint('quic')}") from None

        return lambda send, close: QuicConnection(address, options.tls, runtime, adapter, send, close)

    from relay.client.transports.udp import UdpConnection

    return lambda send, close: UdpConnection(address, options.secure, runtime, adapter, send, close)
