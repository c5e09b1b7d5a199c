"""The public UDP port of a tunnel.

The datagrams from one external address form a flow, and each flow is always sent to the same tunnel client. A tunnel
client can also exchange datagrams with this port directly over UDP (``relay.wire.tunnels.datagram_path``).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable
from hashlib import blake2b
from math import inf
from typing import Final

import attrs

from relay.config.tunnels import Tunnels
from relay.errors import RelayError
from relay.nat.tunnels.endpoints import AnyTunnel, Ingress, Tunnel, TunnelEndpoint
from relay.nat.tunnels.forwarding import RemoteTunnel
from relay.nat.tunnels.metered_stream import INBOUND, OUTBOUND
from relay.protocols.datagram.sockets import Address, Batch, DatagramSocket, address_of, bound_socket
from relay.protocols.listener_context import host_of
from relay.util.reactor_interface import IReactor
from relay.util.timer_wheel import TimerEntry, TimerWheel
from relay.wire.tunnels.datagram_path import MARK_BYTES, PROBE, SECRET_BYTES, SILENCE_S, DatagramPath

SWEEP_S: Final = 1.0
FLOW_ID_MAX: Final = 2**32 - 1


@attrs.define(eq=False)
class Flow:
    """The traffic of one external address, which uses this node's port or another node's."""

    id: int
    source: Hashable
    tunnel: AnyTunnel
    reply: Callable[[bytes], None]
    used_at: float


@attrs.define(eq=False)
class DatagramPathState:
    """The direct UDP path to one tunnel client, with the client's address and the path's expiry time."""

    tunnel: Tunnel
    codec: DatagramPath
    address: Address = ()
    until: float = -inf


class UdpIngress(TimerEntry, Ingress):
    """Listens on a tunnel's UDP port."""

    def __init__(
        self, endpoint: TunnelEndpoint, port: int, reactor: IReactor, wheel: TimerWheel, config: Callable[[], Tunnels]
    ) -> None:
        super().__init__()
        self.port = port
        self.url = f"udp://{config().host}:{port}"
        self._endpoint = endpoint
        self._wheel = wheel
        self._config = config
        self._flows: dict[Hashable, Flow] = {}
        self._flows_by_id: dict[int, Flow] = {}
        self._last_id = 0
        self._paths_by_tag: dict[bytes, DatagramPathState] = {}
        self._paths: dict[Tunnel, DatagramPathState] = {}
        self._remote_marks: set[bytes] = set()
        self._reactor = reactor
        self._socket: DatagramSocket | None = None

    def listen(self) -> None:
        """Open the port, unless it is open already. Raises ``OSError``."""
        if self._socket is None:
            bound = bound_socket(f"udp:{self._config().interface}:{self.port}")
            self._socket = DatagramSocket(bound, self._reactor, self._receive)
            self._socket.start()

    def changed(self) -> None:
        """Drop the flows and direct paths of tunnels that are no longer usable."""
        usable = self._endpoint.usable_tunnels()
        self._retain_flows(lambda flow: flow.tunnel in usable)
        self._paths = {tunnel: path for tunnel, path in self._paths.items() if tunnel in self._endpoint.tunnels}
        self._paths_by_tag = {path.codec.mark: path for path in self._paths.values()}
        self._remote_marks = {_mark_of(tunnel) for tunnel in self._endpoint.remote_tunnels}

    def secret_for(self, tunnel: Tunnel) -> bytes:
        """Create a direct UDP path for ``tunnel`` and return its secret."""
        secret = _mark_of(tunnel) + os.urandom(SECRET_BYTES - MARK_BYTES)
        self._paths[tunnel] = DatagramPathState(tunnel, DatagramPath(secret, at_node=True))
        self.changed()
        return secret

    def send_datagram(self, tunnel: AnyTunnel, flow: int, data: bytes) -> None:
        """Send a reply to a flow's external address, but only if the flow belongs to ``tunnel``."""
        destination = self._flows_by_id.get(flow)
        if destination is None or destination.tunnel is not tunnel:
            return
        if isinstance(tunnel, RemoteTunnel) or tunnel.allow_datagram(OUTBOUND, len(data)):
            destination.reply(data)

    def receive_forwarded(
        self, tunnel: AnyTunnel, source: Hashable, data: bytes, reply: Callable[[bytes], None]
    ) -> None:
        """Handle a datagram that another node has received from the external client ``source``."""
        flow = self._flows.get(source) or self._add_flow(source, tunnel, reply)
        if flow is not None:
            self._send_to_tunnel(flow, data, self._wheel.clock.seconds())

    def close(self) -> None:
        """Close the socket."""
        self.cancel()
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        self._retain_flows(lambda flow: False)

    def expire(self) -> None:
        """Drop idle flows.

        Only datagrams from the external address keep a flow alive. Replies to that address do not, because the address
        may have been forged.
        """
        oldest = self._wheel.clock.seconds() - self._config().flow_idle_s
        self._retain_flows(lambda flow: flow.used_at > oldest)
        if self._flows:
            self._wheel.add(self, SWEEP_S)

    def _retain_flows(self, predicate: Callable[[Flow], bool]) -> None:
        dropped = [flow for flow in self._flows.values() if not predicate(flow)]
        for flow in dropped:
            del self._flows[flow.source]
            del self._flows_by_id[flow.id]

    def _receive(self, batch: Batch) -> None:
        now = self._wheel.clock.seconds()
        for data, address in batch:
            mark = data[:MARK_BYTES]
            path = self._paths_by_tag.get(mark)
            if path is not None:
                self._receive_from_tunnel_client(path, data, address, now)
                continue
            if mark in self._remote_marks:
                continue  # A tunnel client's probe has reached the wrong node. Without a reply, it uses its carrier.

            flow = self._flows.get(address) or self._open_flow(address)
            if flow is not None:
                self._send_to_tunnel(flow, data, now)

    def _send_to_tunnel(self, flow: Flow, data: bytes, now: float) -> None:
        tunnel = flow.tunnel
        if isinstance(tunnel, RemoteTunnel):
            flow.used_at = now
            tunnel.forward_datagram(flow.id, data)
            return
        if not tunnel.allow_datagram(INBOUND, len(data)):
            return

        flow.used_at = now
        path = self._paths.get(tunnel)
        if path is not None and now < path.until and tunnel.mux_session.session is not None:
            self._send(path.codec.pack(flow.id, data), path.address)
        elif not tunnel.mux_session.mux.datagram(tunnel.number, flow.id, data):
            tunnel.refused += 1

    def _send(self, packets: list[bytes], address: Address) -> None:
        if self._socket is not None:
            self._socket.send(packets, address)

    def _receive_from_tunnel_client(self, path: DatagramPathState, packet: bytes, address: Address, now: float) -> None:
        unpacked = path.codec.unpack(packet)
        if unpacked is None or path.tunnel.mux_session.session is None:
            return
        flow, data = unpacked
        if flow != PROBE:
            self.send_datagram(path.tunnel, flow, data)
            return

        is_confirmed = data == b"\x01"
        path.address = address
        path.until = now + SILENCE_S if is_confirmed else -inf
        if is_confirmed:
            path.codec.rekey_if_due(now)
        self._send(path.codec.pack(PROBE, data[:1]), address)

    def _open_flow(self, address: Address) -> Flow | None:
        try:
            tunnel = self._endpoint.choose_tunnel(host_of(address_of(address)))
        except RelayError:  # already counted, and UDP has no way to report the reason
            return None
        return self._add_flow(address, tunnel, lambda data: self._send([data], address))

    def _add_flow(self, source: Hashable, tunnel: AnyTunnel, reply: Callable[[bytes], None]) -> Flow | None:
        if len(self._flows) >= self._config().flows_max:
            self._endpoint.refused += 1
            return None
        if self.bucket is None:  # No sweep is scheduled.
            self._wheel.add(self, SWEEP_S)
        if isinstance(tunnel, Tunnel):
            tunnel.opened += 1

        self._last_id = self._last_id % FLOW_ID_MAX + 1
        while self._last_id in self._flows_by_id:
            self._last_id = self._last_id % FLOW_ID_MAX + 1
        flow = Flow(self._last_id, source, tunnel, reply, self._wheel.clock.seconds())
        self._flows[source] = self._flows_by_id[flow.id] = flow
        return flow


def _mark_of(tunnel: AnyTunnel) -> bytes:
    """Return the first bytes of the packets on a tunnel's direct path, which every node must be able to recognize."""
    return blake2b(tunnel.label.encode(), digest_size=MARK_BYTES).digest()
