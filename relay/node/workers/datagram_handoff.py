"""Datagrams that came to a worker which does not have their connection: its client has another address now.

The kernel chooses a worker by the client's address. The connection's id says which one has it (UDP, QUIC); where the
client chose the id (KCP), all are asked. Answers leave from the worker that has the connection: the port is the same.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from relay.node.service import NodeServices
from relay.node.workers.http_handoff import HttpHandoff
from relay.node.workers.links import WorkerLinkService
from relay.protocols.datagram.sockets import Address, Batch
from relay.protocols.listener_context import ListenerContext


class DatagramHandoff:
    """Of one listener in one process; ``relay.protocols.datagram.port.WorkerHandoff``."""

    def __init__(self, listener: str, node: NodeServices) -> None:
        assert node.place is not None
        self.number = node.place.number
        self.count = node.place.count
        self._what = f"datagrams {listener}"
        self._work = node[WorkerLinkService].work

    def open(self, take: Callable[[Batch], object]) -> None:
        """``take`` gets the datagrams that came to others."""

        def taken(worker: int, content: tuple[bytes, list[Any]], answer: object) -> None:
            take([(content[0], tuple(content[1]))])

        self._work.take(self._what, tuple[bytes, list[Any]], taken)

    def pass_on(self, worker: int, datagram: bytes, place: Address) -> None:
        """Have that one take it."""
        self._work.tell(worker, self._what, (datagram, place))


def equip(entrance: ListenerContext, node: NodeServices) -> None:
    """Have the workers serve one listener together."""
    place = node.place
    if place is None:
        return
    entrance.sharers = place.count
    if entrance.listener.transport != "stream":
        entrance.workers = DatagramHandoff(entrance.name, node)
    elif place.number:
        passed = entrance.passage = HttpHandoff(entrance, node.reactor, place.folder)
        entrance.pages = entrance.pages and passed
        entrance.calls = entrance.calls and passed
