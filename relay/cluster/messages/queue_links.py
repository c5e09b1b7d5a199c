"""Queues' requests and answers between nodes: ``IQueueNodes`` over the links for messages, but for who leads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from relay.cluster.messages.batches import QUEUE_ASK, QUEUE_TELL, encode, told_record
from relay.cluster.messages.exchange import Exchange
from relay.errors import RemoteProtocolError
from relay.wire.message import Message
from relay.wire.remote import QueueAsk

_ASK: Final = msgspec.msgpack.Decoder(QueueAsk)

Asked = Callable[[int, str, QueueAsk, Message], object]
Told = Callable[[int, str, Message], object]


class QueueLinks:
    """One per node, whose number is ``node``. ``use`` gives it who hears what comes."""

    def __init__(self, node: int, exchange: Exchange) -> None:
        self._node = node
        self._neighbours = exchange.neighbours
        self._asked: Asked = _nobody
        self._told: Told = _nobody
        exchange.arrivals.share_queues(self._arrived, lambda *told: self._told(*told))

    def use(self, asked: Asked, told: Told) -> None:
        """``asked``: for the queues led here; ``told``: for the sessions here."""
        self._asked, self._told = asked, told

    def ask(self, node: int, realm: str, ask: QueueAsk, message: Message) -> bool:
        """A request of this node's session."""
        if node == self._node:
            self._asked(node, realm, ask, message)
            return True
        return self._send(node, told_record(realm.encode(), message, encode(ask), 0, QUEUE_ASK))

    def tell(self, node: int, session: str, message: Message) -> None:
        """An answer, or a message, for a session of ``node``."""
        if node == self._node:
            self._told(node, session, message)
        else:
            self._send(node, told_record(b"-", message, session.encode() or b"-", 0, QUEUE_TELL))

    def _send(self, node: int, record: bytes) -> bool:
        neighbour = self._neighbours.by_node.get(node)
        if neighbour is None or not neighbour.known.bit & self._neighbours.usable:
            return False
        self._neighbours.post.send(neighbour, record)
        return True

    def _arrived(self, node: int, realm: str, packed: bytes, message: Message) -> None:
        try:
            ask = _ASK.decode(packed)
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(f"a request for a queue that cannot be read: {error}") from None
        self._asked(node, realm, ask, message)


def _nobody(*arguments: object) -> None:
    """Until ``use``."""
