"""The public UDP port of a tunnel.

The datagrams from one external address form a flow, and each flow is always sent to the same tunnel client. A tunnel
client can also exchange datagrams with this port directly over UDP (``relay.wire.tunnels.datagram_path``).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from math import inf
from typing import Any, Final

import attrs

from relay.config.tunnels import Tunnels
from relay.errors import RelayError
from relay.nat.tunnels.endpoints import INBOUND, OUTBOUND, Tunnel, TunnelEndpoint
from relay.protocols.datagram.sockets import Address, Batch, DatagramSocket, address_of, bound_socket
from relay.protocols.listener_context import host_of
from relay.util.timer_wheel import TimerEntry, TimerWheel
from relay.wire.tunnels.datagram_path import MARK_BYTES, PROBE, SECRET_BYTES, SILENCE_S, DatagramPath

SWEEP_S: Final = 1.0


@attrs.define(eq=False)
class Flow:
    """The traffic of one external address."""

    id: int
    address: Address
    tunnel: Tunnel
    used_at: float


@attrs.define(eq=False)
class DatagramPathState:
    """The direct UDP path to one tunnel client, with the client's address and the path's expiry time."""

    tunnel: Tunnel
    shortcut: DatagramPath
    address: Address = ()
    until: float = -inf


class UdpIngress(TimerEntry):
    """Listens on a tunnel's UDP port. The constructor raises ``OSError`` if the port is unavailable."""

    def __init__(
        self, name: TunnelEndpoint, port: int, reactor: Any, wheel: TimerWheel, config: Callable[[], Tunnels]
    ) -> None:
        super().__init__()
        self.port = port
        self.url = f"udp://{config().host}:{port}"
        self._name = name
        self._wheel = wheel
        self._config = config
        self._flows: dict[Address, Flow] = {}
        self._by_id: dict[int, Flow] = {}
        self._last_id = 0
        self._paths_by_tag: dict[bytes, DatagramPathState] = {}
        self._paths: dict[Tunnel, DatagramPathState] = {}
        self._socket = DatagramSocket(bound_socket(f"udp:{config().interface}:{port}"), reactor, self._receive)
        self._socket.start()
        wheel.add(self, SWEEP_S)

    def changed(self) -> None:
        """Drop the flows and direct paths of tunnels that are no longer usable."""
        usable = self._name.usable()
        self._retain_flows(lambda flow: flow.tunnel in usable)
        self._paths = {tunnel: each for tunnel, each in self._paths.items() if tunnel in self._name.tunnels}
        self._paths_by_tag = {each.shortcut.mark: each for each in self._paths.values()}

    def secret_for(self, tunnel: Tunnel) -> bytes:
        """Create a direct UDP path for ``tunnel`` and return its secret."""
        secret = os.urandom(SECRET_BYTES)
        self._paths[tunnel] = DatagramPathState(tunnel, DatagramPath(secret, at_node=True))
        self.changed()
        return secret

    def answer(self, tunnel: Tunnel, flow: int, data: bytes) -> None:
        """Send a reply to a flow's external address, but only if the flow belongs to ``tunnel``."""
        found = self._by_id.get(flow)
        if found is not None and found.tunnel is tunnel and tunnel.allow_datagram(OUTBOUND, len(data)):
            self._socket.send([data], found.address)

    def close(self) -> None:
        """Close the socket."""
        self.cancel()
        self._socket.close()

    def expire(self) -> None:
        """Drop idle flows.

        Only datagrams from the external address keep a flow alive. Replies to that address do not, because the address
        may have been forged.
        """
        oldest = self._wheel.clock.seconds() - self._config().flow_idle_s
        self._retain_flows(lambda flow: flow.used_at > oldest)
        self._wheel.add(self, SWEEP_S)

    def _retain_flows(self, predicate: Callable[[Flow], bool]) -> None:
        for flow in [each for each in self._flows.values() if not predicate(each)]:
            del self._flows[flow.address], self._by_id[flow.id]

    def _receive(self, batch: Batch) -> None:
        now = self._wheel.clock.seconds()
        for data, address in batch:
            path = self._paths_by_tag.get(data[:MARK_BYTES])
            if path is not None:
                self._from_client(path, data, address, now)
                continue
            flow = self._flows.get(address) or self._begin(address, now)
            if flow is None or not flow.tunnel.allow_datagram(INBOUND, len(data)):
                continue
            flow.used_at, tunnel = now, flow.tunnel
            path = self._paths.get(tunnel)
            if path is not None and now < path.until and tunnel.mux_session.session is not None:
                self._socket.send(path.shortcut.pack(flow.id, data), path.address)
            elif not tunnel.mux_session.mux.datagram(tunnel.number, flow.id, data):
                tunnel.refused += 1

    def _from_client(self, path: DatagramPathState, packet: bytes, address: Address, now: float) -> None:
        unpacked = path.shortcut.unpack(packet)
        if unpacked is None or path.tunnel.mux_session.session is None:
            return
        flow, data = unpacked
        if flow != PROBE:
            self.answer(path.tunnel, flow, data)
            return
        path.address, path.until = address, now + SILENCE_S if data == b"\x01" else -inf
        self._socket.send(path.shortcut.pack(PROBE, data[:1]), address)

    def _begin(self, address: Address, now: float) -> Flow | None:
        if len(self._flows) >= self._config().flows_max:
            self._name.refused += 1
            return None
        try:
            tunnel = self._name.choose(host_of(address_of(address)))
        except RelayError:  # already counted, and UDP has no way to report the reason
            return None
        tunnel.opened += 1
        self._last_id = self._last_id % (2**32 - 1) + 1
        while self._last_id in self._by_id:
            self._last_id = self._last_id % (2**32 - 1) + 1
        flow = self._flows[address] = self._by_id[self._last_id] = Flow(self._last_id, address, tunnel, now)
        return flow
