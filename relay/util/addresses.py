"""Client IP addresses: connection counts per address, allow and deny lists, and loopback detection."""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Callable, Iterable
from typing import Final

ADDRESSES_KNOWN_MAX: Final = 1024
"""Cache size of ``is_loopback``. Parsing an address takes 4 us, and each connection needs the result three times."""
VERDICTS_CACHED_MAX: Final = 4096
"""The number of addresses for which a ``NetworkFilter`` caches its result."""

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class AddressCounter:
    """Counts a node's open connections by client address. All listeners share one counter.

    Attributes:
        counts: This process's connections by address, except for loopback addresses and Unix sockets.
        total: The number of connections in this process, from any address.
        in_other_workers: The number of connections in the node's other worker processes.
        other_worker_counts: The ``counts`` of each of the other worker processes.
    """

    __slots__ = ("_on_change", "counts", "in_other_workers", "other_worker_counts", "total")

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.total = self.in_other_workers = 0
        self.other_worker_counts: tuple[dict[str, int], ...] = ()
        self._on_change: Callable[[str], object] | None = None

    def set_change_callback(self, changed: Callable[[str], object]) -> None:
        """Call ``changed(address)`` whenever a connection opens or closes."""
        self._on_change = changed

    def count_for(self, address: str) -> int:
        """Return the number of connections from ``address`` across all worker processes."""
        count = self.counts.get(address, 0)
        for worker_counts in self.other_worker_counts:
            count += worker_counts.get(address, 0)
        return count

    def add_connection(self, address: str) -> None:
        """Count a new connection."""
        self.total += 1
        if not is_loopback(address):
            self.counts[address] = self.counts.get(address, 0) + 1
        if self._on_change is not None:
            self._on_change(address)

    def remove_connection(self, address: str) -> None:
        """Stop counting a connection that has closed."""
        self.total -= 1
        if self._on_change is not None:
            self._on_change(address)
        count = self.counts.get(address, 0)
        if count > 1:
            self.counts[address] = count - 1
        else:
            self.counts.pop(address, None)


class NetworkFilter:
    """Admits an address if it is in one of the ``allow`` networks and not in any of the ``deny`` networks.

    An empty ``allow`` list allows every network.
    """

    __slots__ = ("_allow", "_deny", "_verdicts")

    def __init__(self, allow: Iterable[str] = (), deny: Iterable[str] = ()) -> None:
        self._allow: list[Network] = [ipaddress.ip_network(network, strict=False) for network in allow]
        self._deny: list[Network] = [ipaddress.ip_network(network, strict=False) for network in deny]
        self._verdicts: dict[str, bool] = {}

    def admits(self, address: str) -> bool:
        """Return whether ``address`` may connect. The address '' means a Unix socket, which is always allowed."""
        if not address or not (self._allow or self._deny):
            return True

        is_admitted = self._verdicts.get(address)
        if is_admitted is None:
            if len(self._verdicts) >= VERDICTS_CACHED_MAX:
                self._verdicts.clear()
            is_admitted = self._verdicts[address] = self._look_up(address)
        return is_admitted

    def _look_up(self, address: str) -> bool:
        try:
            ip = ipaddress.ip_address(address.partition("%")[0])
        except ValueError:
            return False
        if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
            ip = ip.ipv4_mapped

        if any(ip in network for network in self._deny):
            return False
        return not self._allow or any(ip in network for network in self._allow)


@functools.lru_cache(maxsize=ADDRESSES_KNOWN_MAX)
def is_loopback(address: str) -> bool:
    """Return whether ``address`` is a loopback address or '' (a Unix socket)."""
    if not address:
        return True
    try:
        return ipaddress.ip_address(address.partition("%")[0]).is_loopback
    except ValueError:
        return False


def client_network(address: str) -> str:
    """Return the address or network by which a client's use of a shared resource is counted.

    IPv6 addresses are grouped by /64 network, because one client can usually use any address in its network.
    """
    try:
        parsed = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or ipaddress.IPv6Network((parsed.packed, 64), strict=False))
