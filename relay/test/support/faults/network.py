"""Network namespaces for a cluster's nodes, and the network faults that can be injected between them.

::

    node 1 ─ eth0 198.18.0.1 ─┐
    node 2 ─ eth0 198.18.0.2 ─┼─ bridge, in its own namespace and isolated from the host's network
    node 3 ─ eth0 198.18.0.3 ─┘

198.18.0.0/15 is reserved for benchmarking (RFC 2544). nftables drops packets at the receiver, so a link can be cut in
one direction only.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import socket
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

NETWORK: Final = "198.18.0"
IPV6_NETWORK: Final = "2001:db8:"
"""Reserved for documentation (RFC 3849)."""
NODES_MAX: Final = 250
"""Limited by the addresses in the /24 network."""
BRIDGE: Final = "02:00:00:00:00:01"
"""A fixed MAC address for the bridge.

Without one, a bridge uses the lowest address of its ports. Adding a port could then change it, and cut off hosts that
use the bridge as their router until their ARP entries expire.
"""
_count = itertools.count()


def run(*argv: str) -> None:
    """Run a command. Raises ``OSError`` with its error output if it fails."""
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"{' '.join(argv)}: {result.stderr.strip()}")


def _enter(path: str) -> None:
    """Move the calling thread into the network namespace at ``path``."""
    with open(path, "rb") as space:
        if ctypes.CDLL(None, use_errno=True).setns(space.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {path}")


def can_create_network() -> bool:
    """Return whether the kernel lets this process create network namespaces and drop packets in them."""
    try:
        with contextlib.closing(Network()) as probe:
            probe.add(1)
            probe.lose(1, 1)
    except OSError:
        return False
    return True


class Network:
    """A bridge with one network namespace per node. Raises ``OSError`` if the kernel does not permit it."""

    def __init__(self) -> None:
        self._name = f"relay-{os.getpid()}-{next(_count)}"
        self._switch = f"{self._name}-switch"
        self._spaces: dict[int, str] = {}
        run("ip", "netns", "add", self._switch)
        try:
            run("ip", "-n", self._switch, "link", "add", "bridge", "address", BRIDGE, "type", "bridge")
            run("ip", "-n", self._switch, "link", "set", "bridge", "up")
        except OSError:
            self.close()
            raise

    def add(self, node: int) -> None:
        """Create the namespace of ``node``, and attach it to the bridge."""
        assert 0 < node <= NODES_MAX
        space = f"{self._name}-n{node}"
        switch = self._switch
        port = f"n{node}"
        run("ip", "netns", "add", space)
        self._spaces[node] = space
        run("ip", "-n", switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", space)
        run("ip", "-n", switch, "link", "set", port, "master", "bridge", "up")
        run("ip", "-n", space, "address", "add", f"{NETWORK}.{node}/24", "dev", "eth0")
        # The MAC address follows from the number, so that ARP entries stay valid if the node is added again.
        run("ip", "-n", space, "link", "set", "eth0", "address", f"02:00:00:00:01:{node:02x}", "up")
        run("ip", "-n", space, "link", "set", "lo", "up")
        self._nft(node, "add table inet faults")
        self._nft(node, "add chain inet faults arriving { type filter hook input priority 0 ; }")

    def add_ipv6(self, node: int) -> None:
        """Give ``node`` an IPv6 address too, which ``cut`` does not affect."""
        run("ip", "-n", self._spaces[node], "address", "add", f"{self.ipv6_address(node)}/64", "dev", "eth0", "nodad")

    def remove(self, node: int) -> None:
        """Unplug ``node``, and delete its namespace. The number can then be added again."""
        run("ip", "-n", self._switch, "link", "delete", f"n{node}")
        run("ip", "netns", "delete", self._spaces.pop(node))

    def ipv6_address(self, node: int) -> str:
        """Return the address that ``add_ipv6`` gives to ``node``."""
        return f"{IPV6_NETWORK}:{node}"

    def address(self, node: int) -> str:
        """Return the IP address of ``node``."""
        return f"{NETWORK}.{node}"

    @property
    def switch(self) -> str:
        """The name of the bridge's namespace."""
        return self._switch

    def space(self, node: int) -> str:
        """Return the name of the namespace of ``node``."""
        return self._spaces[node]

    def inside(self, node: int, argv: Sequence[str]) -> list[str]:
        """Return a command line that runs ``argv`` in the node's namespace without forking, so the PID is the same."""
        return ["nsenter", f"--net=/run/netns/{self._spaces[node]}", *argv]

    def listen(self, node: int, port: int) -> socket.socket:
        """Return a socket of this process that listens on the loopback interface of the node's namespace."""

        def create() -> socket.socket:
            _enter(f"/run/netns/{self._spaces[node]}")
            listener = socket.create_server(("127.0.0.1", port))
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return listener

        # Only the calling thread enters the namespace, and the socket stays there when the thread ends.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(create).result()

    @contextlib.contextmanager
    def entered(self, node: int) -> Iterator[list[str]]:
        """Put the calling thread, and the processes that it starts, into the node's namespace for a ``with`` block.

        Yields the prefix for a command line that must still run outside.
        """
        with open("/proc/thread-self/ns/net", "rb") as original:
            path = f"/proc/{os.getpid()}/fd/{original.fileno()}"
            _enter(f"/run/netns/{self._spaces[node]}")
            try:
                yield ["nsenter", f"--net={path}"]
            finally:
                _enter(path)

    def cut(self, at: int, source: int) -> None:
        """Drop all packets that node ``at`` receives from ``source``."""
        self._nft(at, f"add rule inet faults arriving ip saddr {self.address(source)} drop")

    def cut_ports(self, at: int, end: str, ports: Sequence[int]) -> None:
        """Drop the TCP packets in a node's namespace whose ``end``, ``sport`` or ``dport``, is one of ``ports``."""
        self._nft(at, f"add rule inet faults arriving tcp {end} {{ {', '.join(map(str, ports))} }} drop")

    def lose(self, at: int, percent: int) -> None:
        """Randomly drop ``percent`` of the packets that node ``at`` receives."""
        self._nft(at, f"add rule inet faults arriving numgen random mod 100 < {percent} drop")

    @contextlib.contextmanager
    def narrow(self, node: int, bits_per_s: int) -> Iterator[None]:
        """Limit the outgoing bandwidth of ``node`` in a ``with`` block. Excess packets queue for up to a second."""
        change = ("tc", "-n", self._spaces[node], "qdisc")
        run(*change, "add", "dev", "eth0", "root", "tbf", "rate", str(bits_per_s), "burst", "3000", "latency", "1s")
        try:
            yield
        finally:
            run(*change, "del", "dev", "eth0", "root")

    def mend(self) -> None:
        """Undo every ``cut``, ``cut_ports`` and ``lose``."""
        for node in self._spaces:
            self._nft(node, "flush chain inet faults arriving")

    def close(self) -> None:
        """Delete all namespaces. One that still has processes lives on until they exit."""
        for space in (*self._spaces.values(), self._switch):
            subprocess.run(["ip", "netns", "delete", space], capture_output=True, check=False)
        self._spaces.clear()

    def _nft(self, node: int, rule: str) -> None:
        run("ip", "netns", "exec", self._spaces[node], "nft", rule)
