"""Queues' requests and answers between nodes: ``IQueueNodes`` over the links for messages, but for who leads.

Queues rely on this: a record arrives, in order, or both nodes hear that they have lost each other. A link does not
promise so much, so there is a backlog for each node:

    the link is crowded ─▶ records wait here ── too many ──▶ dropped ─┐
    the node was given up, and its link stands (it was silent) ───────┴─▶ ``RESET`` goes before the next record
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from relay.cluster.routing.codec import QUEUE_ASK, QUEUE_TELL, encode, told_record
from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.peers import PeerNode
from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire.internode import QueueRequest
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.cluster.leader import QueueLeader
    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.util.timer_wheel import TimerWheel

BACKLOG_QUEUES: Final = 16
"""A backlog holds so many times ``messages.queue_bytes_max``: by default twice ``queue_limits.pending_bytes_max``."""
NOBODY: Final = "-"
RESET: Final = told_record(b"-", Message(kinds.UNCONSUME), NOBODY.encode(), 0, QUEUE_TELL)
"""The speaker has forgotten what it was asked, and who consumes there. Earlier versions pass over it."""

_ASK: Final = msgspec.msgpack.Decoder(QueueRequest)


class _Backlog:
    """What waits for one node. ``broken``: a record was left out, and no later one may follow."""

    __slots__ = ("broken", "looks", "records", "size")

    def __init__(self, *records: bytes) -> None:
        self.records = deque(records)
        self.size = sum(map(len, records))
        self.broken = False
        self.looks = False


class QueueTransport:
    """One per node, whose number is ``node``. ``use`` follows before the first turn."""

    _host: QueueLeader
    _clients: QueueProxy
    _wheel: TimerWheel

    def __init__(self, node: int, exchange: MessageExchange) -> None:
        self._node = node
        self._exchange = exchange
        self._neighbours = exchange.neighbours
        self._backlogs: dict[int, _Backlog] = {}

    def use(self, host: QueueLeader, clients: QueueProxy, wheel: TimerWheel) -> None:
        """``host`` has the queues that are led here, ``clients`` the sessions here."""
        self._host, self._clients, self._wheel = host, clients, wheel
        self._exchange.arrivals.share_queues(self._asked, self._told)
        self._exchange.follow(self._gone, self._back)

    def ask(self, node: int, realm: str, ask: QueueRequest, message: Message) -> bool:
        """A request of this node's session."""
        if node == self._node:
            self._host.asked(node, realm, ask, message)
            return True
        return self._send(node, told_record(realm.encode(), message, encode(ask), 0, QUEUE_ASK))

    def tell(self, node: int, session: str, message: Message) -> None:
        """An answer, or a message, for a session of ``node``."""
        if node == self._node:
            self._clients.told(node, session, message)
        else:
            self._send(node, told_record(b"-", message, (session or NOBODY).encode(), 0, QUEUE_TELL))

    # --- out ------------------------------------------------------------------------------------------------------

    def _send(self, node: int, record: bytes) -> bool:
        neighbour = self._usable(node)
        if neighbour is None:
            return False
        backlog = self._backlogs.get(node)
        if backlog is None:
            if self._has_room(neighbour):  # fast path
                self._neighbours.post.send(neighbour, record)
                return True
            backlog = self._backlogs[node] = _Backlog()
        if backlog.size > BACKLOG_QUEUES * self._neighbours.options.queue_bytes_max:
            backlog.broken = True
        if not backlog.broken:
            backlog.records.append(record)
            backlog.size += len(record)
        self._drain(node)
        return not backlog.broken

    def _usable(self, node: int) -> PeerNode | None:
        neighbour = self._neighbours.by_node.get(node)
        return neighbour if neighbour is not None and neighbour.known.bit & self._neighbours.usable else None

    def _has_room(self, neighbour: PeerNode) -> bool:
        """Events leave the link with no more than this, so they cannot keep queues out."""
        return self._neighbours.post.waiting_bytes(neighbour) <= self._neighbours.options.queue_bytes_max

    def _drain(self, node: int) -> None:
        neighbour, backlog = self._usable(node), self._backlogs.get(node)
        if neighbour is None or backlog is None:
            return
        while backlog.records and self._has_room(neighbour):
            record = backlog.records.popleft()
            backlog.size -= len(record)
            self._neighbours.post.send(neighbour, record)
        if not backlog.records and not backlog.broken:
            del self._backlogs[node]
        elif not backlog.looks:
            backlog.looks = True
            self._wheel.after(0, partial(self._look, node, backlog))

    def _look(self, node: int, backlog: _Backlog) -> None:
        backlog.looks = False
        if backlog.broken and self._backlogs.get(node) is backlog:
            self._gone(node)
        self._drain(node)

    # --- in -------------------------------------------------------------------------------------------------------

    def _asked(self, node: int, realm: str, packed: bytes, message: Message) -> None:
        try:
            ask = _ASK.decode(packed)
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(f"a request for a queue that cannot be read: {error}") from None
        self._host.asked(node, realm, ask, message)

    def _told(self, node: int, session: str, message: Message) -> None:
        if session == NOBODY and message.kind == kinds.UNCONSUME:
            self._lost(node)
        else:
            self._clients.told(node, session, message)

    # --- nodes that come and go -----------------------------------------------------------------------------------

    def _gone(self, node: int) -> None:
        known = self._neighbours.by_node
        self._backlogs = {each: held for each, held in self._backlogs.items() if each != node and each in known}
        if node in known and known[node].up:  # else the next link tells it
            self._backlogs[node] = _Backlog(RESET)
        self._lost(node)

    def _lost(self, node: int) -> None:
        self._clients.lost(node)
        self._host.lost(node)

    def _back(self, node: int) -> None:
        self._drain(node)
        self._clients.look()
