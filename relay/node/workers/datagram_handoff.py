"""Forwards datagrams to the worker that owns their connection.

The kernel picks a worker by the client's address, so datagrams can reach the wrong worker after that address changes.
For UDP and QUIC, the connection ID identifies the owner. For KCP, the client chooses the ID, so the datagram is
forwarded to all other workers. The owner can reply directly to the client, because all workers share the port.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from relay.node.service import NodeServices
from relay.node.workers.http_handoff import HttpHandoff
from relay.node.workers.identity import WorkerIdentity
from relay.node.workers.links import WorkerLinkService
from relay.protocols.datagram.reply_source import ControlMessage, source_of, with_source
from relay.protocols.datagram.sockets import Address, Batch
from relay.protocols.listener_context import ListenerContext

ForwardedDatagram = tuple[bytes, tuple[Any, ...], ControlMessage | None]


class DatagramHandoff:
    """Implements ``relay.protocols.datagram.port.WorkerHandoff`` for one listener in one worker."""

    def __init__(self, listener: str, node: NodeServices) -> None:
        self.number = node.process.number
        self.count = node.process.count
        self._method = f"datagrams {listener}"
        self._rpc = node[WorkerLinkService].rpc

    def open(self, deliver: Callable[[Batch], object]) -> None:
        """Register ``deliver`` to receive the datagrams that other workers forward."""

        def received(content: ForwardedDatagram) -> None:
            datagram, address, source = content
            deliver([(datagram, with_source(address, source))])

        self._rpc.register(self._method, ForwardedDatagram, received)

    def forward(self, worker: int, datagram: bytes, address: Address) -> None:
        """Forward a datagram and its source address to ``worker``."""
        self._rpc.notify(worker, self._method, (datagram, tuple(address), source_of(address)))


def install_handoff(listener_context: ListenerContext, node: NodeServices, worker: WorkerIdentity) -> None:
    """Set up the handoff of datagrams or connections for a listener that the workers share."""
    listener_context.process_count = worker.count
    if listener_context.listener.transport != "stream":
        listener_context.workers = DatagramHandoff(listener_context.name, node)
    elif worker.number:
        handoff = listener_context.handoff = HttpHandoff(listener_context, node.reactor, worker.socket_directory)
        if listener_context.http is not None:
            listener_context.http = handoff
        if listener_context.grpc is not None:
            listener_context.grpc = handoff
