"""The client side of a UDP tunnel.

The traffic of one external client is a flow, and each flow has its own local socket. Datagrams travel to and from the
node over UDP if possible, and otherwise over the tunnel's multiplexed connection.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, Final

from relay.client.options import DATAGRAM_BUFFER_BYTES
from relay.util.socket_watcher import SocketWatch
from relay.wire.tunnels.datagram_path import PROBE, PROBE_S, SILENCE_S, DatagramPath

FLOWS_MAX: Final = 1024
"""Beyond this number of flows, the least recently used one is evicted."""
IDLE_S: Final = 120.0
REFRESH_S: Final = 5.0
"""How often the service's name is resolved again, and a direct path that does not work is reopened."""
READS_MAX: Final = 256
"""The maximum number of datagrams read from one socket per event loop iteration."""

Place = tuple[Any, ...]
"""An address family and socket address, as returned by ``getaddrinfo``."""


async def place_of(host: str, port: int, current: Place | None = None) -> Place:
    """Resolve a UDP destination, preferring ``current`` if the name still has that address. Raises ``OSError``."""
    results = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    places: list[Place] = [(family, address) for family, _, _, _, address in results]
    return current if current is not None and current in places else places[0]


class _Socket:
    """A connected UDP socket.

    asyncio's datagram transport is unsuitable for three reasons. It is not ready until the next loop iteration, it
    buffers without limit, and it drops empty datagrams.
    """

    def __init__(self, address: Place, on_datagram: Callable[[bytes], None]) -> None:
        self.used_at = time.monotonic()
        self._on_datagram = on_datagram
        self._socket = socket.socket(address[0], socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, DATAGRAM_BUFFER_BYTES)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, DATAGRAM_BUFFER_BYTES)
            self._socket.connect(address[1])
        except OSError:
            self._socket.close()
            raise
        self._watch = SocketWatch(asyncio.get_running_loop(), self._socket.fileno(), self._read)

    def send(self, data: bytes) -> None:
        self.used_at = time.monotonic()
        with suppress(OSError):  # A full buffer or an unreachable port counts as packet loss.
            self._socket.send(data)

    def close(self) -> None:
        self._watch.cancel()
        self._socket.close()

    def _read(self) -> None:
        for _ in range(READS_MAX):
            try:
                data = self._socket.recv(65_535)
            except OSError:  # There is no more data, or an earlier send caused an ICMP error.
                return
            self.used_at = time.monotonic()
            self._on_datagram(data)


class UdpFlows:
    """Forwards the datagrams of one UDP tunnel.

    Args:
        service: The address of the local service.
        node: The address of the tunnel's port on the node, or None to send everything over the mux session.
        through: Sends a flow's datagram over the mux session, when the direct UDP path is down.
    """

    def __init__(
        self, service: Place, node: Place | None, secret: bytes, through: Callable[[int, bytes], object]
    ) -> None:
        self._service = service
        self._refresh_task: asyncio.Task[None] | None = None
        self._send_over_mux = through
        self._flows: dict[int, _Socket] = {}
        self._direct_path = DatagramPath(secret, at_node=False)
        self._last_received_at = self._probed_at = -inf
        self._direct_socket: _Socket | None = None
        if node is not None:
            with suppress(OSError):  # Without a UDP route, everything goes over the mux session.
                self._direct_socket = _Socket(node, self._receive_from_node)
        self.tick()

    @property
    def beside(self) -> bool:
        """Whether the direct UDP path to the node is working."""
        return time.monotonic() - self._last_received_at < SILENCE_S

    def receive(self, flow: int, data: bytes) -> None:
        """Forward an external client's datagram to the service."""
        flow_socket = self._flows.get(flow)
        if flow_socket is None:
            if len(self._flows) >= FLOWS_MAX:
                least_recent = min(self._flows, key=lambda number: self._flows[number].used_at)
                self._flows.pop(least_recent).close()
            try:
                flow_socket = self._flows[flow] = _Socket(
                    self._service, lambda answer: self._forward_to_node(flow, answer)
                )
            except OSError:  # Out of descriptors, or no route. Drop it; the next datagram retries.
                return
        flow_socket.send(data)

    def tick(self) -> None:
        """Periodically probe the direct path and expire idle flows."""
        now = time.monotonic()
        if now - self._probed_at >= PROBE_S:
            self._probe()
            idle_flows = [flow for flow, flow_socket in self._flows.items() if now - flow_socket.used_at > IDLE_S]
            for flow in idle_flows:
                self._flows.pop(flow).close()

    def close(self) -> None:
        """Close all sockets."""
        if self._refresh_task is not None:
            self._refresh_task.cancel()
            self._refresh_task = None
        self._close_direct_socket()
        self._close_flows()

    def follow_addresses(self, service: tuple[str, int], node: tuple[str, int] | None) -> None:
        """Until ``close``, keep the addresses of these hosts and ports current. A failed lookup changes nothing."""
        self._refresh_task = asyncio.create_task(self._refresh_addresses(service, node))

    async def _refresh_addresses(self, service: tuple[str, int], node: tuple[str, int] | None) -> None:
        while True:
            await asyncio.sleep(REFRESH_S)
            with suppress(OSError):
                self._move_service(await place_of(*service, current=self._service))
            if node is not None and not self.beside:
                with suppress(OSError):
                    self._reopen_direct_socket(await place_of(*node))

    def _move_service(self, service: Place) -> None:
        if service != self._service:
            self._service = service
            self._close_flows()

    def _reopen_direct_socket(self, node: Place) -> None:
        # A connected socket keeps its source address, even after this machine has lost that address.
        self._close_direct_socket()
        self._direct_socket = _Socket(node, self._receive_from_node)
        self._probe()

    def _close_direct_socket(self) -> None:
        if self._direct_socket is not None:
            self._direct_socket.close()
            self._direct_socket = None

    def _close_flows(self) -> None:
        for flow_socket in self._flows.values():
            flow_socket.close()
        self._flows = {}

    def _forward_to_node(self, flow: int, data: bytes) -> None:
        if self.beside:
            self._send_direct(flow, data)
        else:
            self._send_over_mux(flow, data)

    def _send_direct(self, flow: int, data: bytes) -> None:
        if self._direct_socket is not None:
            for packet in self._direct_path.pack(flow, data):
                self._direct_socket.send(packet)

    def _probe(self) -> None:
        self._probed_at = time.monotonic()
        self._send_direct(PROBE, bytes([self.beside]))

    def _receive_from_node(self, packet: bytes) -> None:
        unpacked = self._direct_path.unpack(packet)
        if unpacked is None:
            return
        flow, data = unpacked
        if flow != PROBE:
            self.receive(flow, data)
            return

        self._last_received_at = time.monotonic()
        self._direct_path.rekey_if_due(self._last_received_at)
        is_path_confirmed = data == b"\x01"
        if not is_path_confirmed:
            self._probe()
