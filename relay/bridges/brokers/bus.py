"""Connects a node to the message broker that serves as the bus between nodes."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall, deferLater

from relay.bridges.brokers.bus_transport import BusTransport
from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams, IBus
from relay.bridges.brokers.reconnect import ReconnectingService
from relay.config.bridges import Bus as BusConfig

POLL_INTERVAL_S: Final = 0.5
CHECK_S: Final = 0.1
ACKNOWLEDGE_S: Final = 0.01
"""How long to wait before acknowledging received data. An outgoing frame may acknowledge it sooner."""
RETRY_S: Final = (0.05, 0.5)
LISTEN_S: Final = 3 * POLL_INTERVAL_S
"""How long a starting node listens for the heartbeats of incompatible nodes."""
LISTEN_ATTEMPT_S: Final = LISTEN_S + 8.0
"""The time limit for connecting to one server and listening there."""


class BusConnection(ReconnectingService):
    """Runs a ``BusTransport`` over a reconnecting broker connection.

    Args:
        module: The broker's module, which provides ``Bus``.
        number: This node's number on the bus.
        queue_bytes_max: The limit on unacknowledged bytes per peer.
    """

    def __init__(
        self, config: BusConfig, params: ConnectionParams, module: Any, number: int, queue_bytes_max: int
    ) -> None:
        super().__init__(params, f"{config.kind} bus", *RETRY_S)
        self.links = BusTransport(
            node=number,
            publish=self._publish,
            now=params.reactor.seconds,
            warn=partial(self.warn_throttled, "links"),
            queue_bytes_max=queue_bytes_max,
            silent_s=config.silent_s,
            nodes_max=config.nodes_max,
        )
        self._module = module
        self._poll_interval_s = min(POLL_INTERVAL_S, config.silent_s / 4, config.timeout_s / 4)
        self._bus: IBus | None = None
        self._ack_timer: Any = None
        self._poll_loop = LoopingCall(self.links.poll)
        self._poll_loop.clock = params.reactor

    async def serve(self) -> None:
        """Connect to the broker, and exchange packets until the connection fails.

        A node receives its own heartbeats from the bus. If they stop arriving, the connection is treated as failed.
        """
        clock = self.params.reactor
        timeout_s = self.params.broker.timeout_s
        bus: IBus
        async with self.connected(lambda params: self._module.Bus(params, self.links.node, self._on_packet)) as bus:
            self._bus = bus
            connected_at = clock.seconds()
            try:
                self.links.poll()
                while True:
                    await deferLater(clock, CHECK_S)
                    bus.check()
                    if self.links.echo_at > connected_at:
                        self.mark_healthy()
                    if clock.seconds() - max(connected_at, self.links.echo_at) > timeout_s:
                        raise BrokerError(f"no answer for {timeout_s:g} s")
            finally:
                self._bus = None

    async def listen_for_incompatible_nodes(self) -> None:
        """Fill ``links.incompatible_nodes`` without linking to any node. Raises ``BrokerError``.

        Call this instead of starting the service.
        """
        await self.with_timeout(self._listen(), LISTEN_ATTEMPT_S)

    async def _listen(self) -> None:
        clock = self.params.reactor
        links = self.links
        async with self.connected(lambda params: self._module.Bus(params, links.node, links.check_sender)) as bus:
            self._bus = bus
            connected_at = clock.seconds()
            # Only an echo shows that packets arrive. A goodbye is the one packet that starts no link.
            while links.echo_at <= connected_at:
                links.leave()
                await deferLater(clock, CHECK_S)
                bus.check()
            await deferLater(clock, LISTEN_S)

    def _publish(self, to: int, packet: bytes) -> None:
        if self._bus is not None:
            self._bus.publish(to, packet)

    def _on_packet(self, packet: bytes) -> None:
        if self.running:
            self.links.packet_received(packet)
            if self._ack_timer is None:
                self._ack_timer = self.params.reactor.callLater(ACKNOWLEDGE_S, self._acknowledge)

    def _acknowledge(self) -> None:
        self._ack_timer = None
        self.links.acknowledge()

    # --- IService

    def startService(self) -> None:
        super().startService()
        self._poll_loop.start(self._poll_interval_s, now=False)

    def stopService(self) -> Deferred[None]:
        if self._poll_loop.running:
            self._poll_loop.stop()
        if self._ack_timer is not None:
            self._ack_timer.cancel()
        self.links.leave()
        return super().stopService()
