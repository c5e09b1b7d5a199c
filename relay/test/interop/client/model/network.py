"""The network between one client and the nodes."""

import asyncio
import math

from relay.test.support.faults.lossy_tcp_proxy import Balancer

CHUNKS_BEFORE_STALL = {"hello": 1, "welcome": 2}
"""The node's first chunk opens the WebSocket, after which the client sends its hello. The second is the welcome."""


class Network(Balancer):
    """A balancer whose faults last until ``repair`` is called. Each connection begins with the next node.

    Attributes:
        is_healthy: Whether there has been no fault since the last repair.
    """

    def __init__(self, ports):
        super().__init__(self._rotate_ports)
        self.is_healthy = True
        self._node_ports = list(ports)
        self._reachable = asyncio.Event()
        self._reachable.set()
        self._allowance = math.inf
        self._abandoned = set()

    @property
    def client_links(self):
        """The links that the client may still be using."""
        return {link for link in self.links if not link.near.is_closing()}

    @property
    def has_abandoned_links(self):
        """Whether a node may take a connection for open that the client has lost."""
        return bool(self._abandoned)

    def _rotate_ports(self):
        self._node_ports = [*self._node_ports[1:], self._node_ports[0]]
        return self._node_ports

    async def dial(self):
        await self._reachable.wait()
        reader, writer = await super().dial()
        if not self._reachable.is_set():
            writer.transport.abort()
            raise ConnectionResetError("the network was cut during the attempt")
        return reader, writer

    def create_link(self, near, far):
        link = super().create_link(near, far)
        link.to_near.allow(self._allowance)
        return link

    async def stop(self):
        self.down = True  # A connection that is accepted at the last moment would otherwise hang in ``dial``.
        await super().stop()

    def cut(self, tells_node=True):
        """Reset the connections, which loses what they hold. New ones hang."""
        self.is_healthy = False
        self._reachable.clear()
        for link in self.links:
            if tells_node:
                link.reset()
            elif not link.near.is_closing():
                link.to_near.allow(0)
                link.to_far.allow(0)
                link.near.transport.abort()
                self._abandoned.add(link)
        if tells_node:
            self._abandoned.clear()

    def stall(self, direction=""):
        """Hold back the data of the open connections: ``to_client``, ``to_node``, or by default both."""
        self.is_healthy = False
        for link in self.client_links:
            if direction != "to_node":
                link.to_near.allow(0)
            if direction != "to_client":
                link.to_far.allow(0)

    def admit_until(self, moment):
        """Let new connections proceed until the client has sent its ``hello``, or has received its ``welcome``."""
        self.is_healthy = False
        self._allowance = CHUNKS_BEFORE_STALL[moment]
        self._reachable.set()

    def repair(self):
        self.is_healthy = True
        self._allowance = math.inf
        self._reachable.set()
        for link in self.client_links:
            link.flow()

    def reset_abandoned_links(self):
        while self._abandoned:
            self._abandoned.pop().reset()
