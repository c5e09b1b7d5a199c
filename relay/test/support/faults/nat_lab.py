"""Builds home networks behind seven types of NAT in network namespaces, for testing NAT traversal.

::

    host ─ 192.168.N.2 ─┬─ 192.168.N.1  NAT  198.18.0.N ─┐
                                                         ├─ bridge and router: they stand for the internet
    node ─────────────────────── 198.18.0.1, 198.18.0.100 ─┘

Traffic that leaves a NAT passes through the router, so a datagram with a low TTL expires there, as it would on the
internet.

- full: one external port per internal port. Accepts anything sent to that port.
- addr: like full, but accepts only addresses that the host has sent to.
- port: like full, but accepts only the address and port pairs that the host has sent to.
- portnodrop: like port, but uses a different external port if an unsolicited datagram arrived first.
- sym: a random external port for each peer. Filters like port.
- symseq: the next external port for each peer. Filters like port.
- blocked: no UDP at all.
"""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Coroutine, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Any, Final, Self, TypeVar

from relay.test.support.faults.network import NETWORK, Network, run
from relay.test.support.servers.node_process import NodeProcess

T = TypeVar("T")

NODE: Final = 1
SECOND: Final = f"{NETWORK}.100"
"""The node's second address."""
ROUTER: Final = f"{NETWORK}.254"
CLONE_NEWNET: Final = 0x40000000
KINDS: Final = ("full", "addr", "port", "portnodrop", "sym", "symseq", "blocked")
PORTS: Final = 4000
"""The number of ports, starting at 40000, that a ``symseq`` NAT cycles through."""

FILTER: Final = """
table ip filter {
    chain arriving { type filter hook input priority 0; iifname "wan" meta l4proto udp drop; }
    chain passing {
        type filter hook forward priority 0; policy drop;
        ct state established,related accept; iifname "lan" accept; ct status dnat accept;
    }
}
"""
MAPPED: Final = """
table ip nat {
    map inside { type inet_service : ipv4_addr; flags dynamic,timeout; timeout 300s; }
    set seen { type ipv4_addr . inet_service; flags dynamic,timeout; timeout 300s; }
    chain leaving {
        type nat hook postrouting priority 100;
        oifname "wan" meta l4proto udp update @inside { udp sport : ip saddr }
        oifname "wan" meta l4proto udp update @seen { ip daddr . udp sport }
        oifname "wan" masquerade
    }
    chain coming {
        type nat hook prerouting priority -100;
        iifname "wan" meta l4proto udp %s dnat to udp dport map @inside
    }
}
"""
LEAVING: Final = """
table ip nat {
    chain leaving { type nat hook postrouting priority 100; %s; }
}
"""
CUT: Final = """
table ip cut {
    chain passing { type filter hook forward priority -5; meta l4proto udp drop; }
}
"""
FORGOTTEN: Final = """
add table ip forgotten
flush table ip forgotten
table ip forgotten {
    chain passing { type filter hook forward priority -5; ct state new,invalid tcp flags & syn == 0 %s; }
}
"""
BLOCKED: Final = """
table ip filter {
    chain passing { type filter hook forward priority 0; meta l4proto udp drop; }
}
"""


def rules(kind: str, address: str) -> str:
    """Return the nftables rules for a NAT of this kind with the external address ``address``."""
    if kind == "full":
        return FILTER + MAPPED % ""
    if kind == "addr":
        return FILTER + MAPPED % "ip saddr . udp dport @seen"
    if kind == "sym":
        return FILTER + LEAVING % 'oifname "wan" masquerade fully-random'
    if kind == "symseq":
        ports = ", ".join(f"{number}: {40_000 + number}" for number in range(PORTS))
        rest = 'oifname "wan" masquerade'
        mapped = f'oifname "wan" meta l4proto udp snat to {address} : numgen inc mod {PORTS} map {{ {ports} }}'
        return FILTER + LEAVING % f"{mapped}; {rest}"
    masquerade = LEAVING % 'oifname "wan" masquerade'
    if kind == "blocked":
        return masquerade + BLOCKED
    return masquerade + (FILTER if kind == "port" else "")


def _ip(space: str, *commands: str) -> None:
    """Run several ``ip`` commands in one process. Raise ``OSError`` on failure."""
    command = ["ip", "-n", space, "-batch", "-"]
    result = subprocess.run(command, input="\n".join(commands), capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"ip: {result.stderr.strip()}")


class Host:
    """An event loop thread inside a network namespace. Any threads that it starts inherit the namespace."""

    def __init__(self, space: str) -> None:
        self._space = space
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        self.run(self._enter())
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def begin(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Start a coroutine on the host's loop."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the host's loop, and return its result."""
        return self.begin(coroutine).result(300)

    async def _enter(self) -> None:
        descriptor = os.open(f"/run/netns/{self._space}", os.O_RDONLY)
        try:
            if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter the namespace {self._space}")
        finally:
            os.close(descriptor)


class Lab:
    """A network with a namespace for the node, to which homes can be added. Raises ``OSError`` if not permitted."""

    def __init__(self) -> None:
        self.network = Network()
        self.network.add(NODE)
        self.address = self.network.address(NODE)
        self.url = f"tcp://{self.address}:8000"
        self._homes: dict[int, str] = {}
        self._spare_hosts = itertools.cycle(range(20, 100))
        switch = self.network.switch
        _ip(self.network.space(NODE), f"address add {SECOND}/24 dev eth0")
        _ip(switch, f"address add {ROUTER}/24 dev bridge")
        settings = ["ip_forward=1", "conf.all.send_redirects=0", "conf.bridge.send_redirects=0"]
        run("ip", "netns", "exec", switch, "sysctl", "-qw", *(f"net.ipv4.{setting}" for setting in settings))

    def start_node(self, stack: ExitStack, *listeners: dict[str, Any], **turn: Any) -> NodeProcess:
        """Start a node with TURN, STUN on two addresses and two ports, and extra ``listeners``. ``stack`` stops it."""
        folder = tempfile.mkdtemp(prefix="relay-nat-")
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        places = [f"udp:{host}:{port}" for host in (self.address, SECOND) for port in (3478, 3479)]
        node = NodeProcess(
            {
                "listeners": [
                    {"name": "clients", "address": "tcp:8000"},
                    {"name": "test", "address": f"unix:{folder}/socket"},
                    *({"address": place, "transport": "stun"} for place in places),
                    *listeners,
                ],
                "auth": {"allow_anonymous": True},
                "direct": {"turn": {"addresses": [self.address], "allow": [f"{NETWORK}.0/24"], **turn}},
            }
        )
        node.inside = self.at_node
        node.socket = f"{folder}/socket"
        stack.callback(node.close)
        return node.start()

    def host(self, number: int) -> Host:
        """Return an event loop that runs on a home's host."""
        return Host(self._homes[number])

    def host_namespace(self, number: int) -> str:
        """Return the name of the network namespace of a home's host."""
        return self._homes[number]

    def home(self, number: int, kind: str) -> None:
        """Add a NAT with one host behind it. Home numbers start at 2."""
        assert number > NODE and kind in KINDS
        network = self.network
        network.add(number)
        nat = network.space(number)
        host = f"{network.space(number)}-host"
        run("ip", "netns", "add", host)
        self._homes[number] = host
        inside = f"192.168.{number}"
        _ip(
            nat,
            "link set eth0 down",
            "link set eth0 name wan up",
            f"route add {NETWORK}.0/25 via {ROUTER}",
            f"link add lan type veth peer name eth0 netns {host}",
            f"address add {inside}.1/24 dev lan",
            "link set lan up",
        )
        _ip(
            host,
            "link set lo up",
            "link set eth0 up",
            f"address add {inside}.2/24 dev eth0",
            f"route add default via {inside}.1",
        )
        run("ip", "netns", "exec", nat, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        self.nft(number, rules(kind, network.address(number)))

    def change_address(self, number: int, is_silent: bool) -> None:
        """Give a masquerading NAT another external address, which makes it forget its connections.

        A silent NAT drops their further packets. Any other passes them on, so that the server answers with a reset.
        """
        self.nft(number, FORGOTTEN % ("drop" if is_silent else "accept"))
        _ip(
            self.network.space(number),
            "address flush dev wan",
            f"address add {NETWORK}.{next(self._spare_hosts)}/24 dev wan",
            f"route replace {NETWORK}.0/25 via {ROUTER}",
        )
        for space in (self.network.switch, self.network.space(NODE)):
            _ip(space, "neighbour flush all")  # Another NAT may have had this address.

    def nft(self, number: int, text: str) -> None:
        """Add nftables rules to a home's NAT."""
        command = ["ip", "netns", "exec", self.network.space(number), "nft", "-f", "-"]
        result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
        if result.returncode:
            raise OSError(f"nft: {result.stderr.strip()}")

    def at_node(self, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs ``argv`` in the node's namespace."""
        return self.network.inside(NODE, argv)

    def at_home(self, number: int, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs ``argv`` on a home's host."""
        return ["nsenter", f"--net=/run/netns/{self._homes[number]}", *argv]

    def close(self) -> None:
        """Remove all namespaces."""
        for host in self._homes.values():
            subprocess.run(["ip", "netns", "delete", host], capture_output=True, check=False)
        self._homes.clear()
        self.network.close()
