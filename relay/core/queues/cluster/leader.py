"""Queues that this node leads, for the sessions of all nodes of the cluster: each has a ``RemoteSessionProxy`` here.

::

    another node ── request ─▶ ``asked`` ─▶ StandIn ─▶ the same queues as on one node
         ◀── answers, messages ── ``tell`` ◀── send ──╯

What a session of another node holds goes back when that node says so, or is gone for longer than the queue's rule says
(``absence_s``). After a change of leader the nodes say what their sessions hold, before anybody gets anything.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay import errors
from relay.core.hub import error_message
from relay.interfaces.records import QueuePut
from relay.wire import internode, kinds
from relay.wire.internode import QueueRequest
from relay.wire.message import Message, Sender

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queues import Queues
    from relay.interfaces import IQueueRouting
    from relay.util.timer_wheel import TimerEntry

GONE_S: Final = 30.0
"""So long after its node is gone a session's stand-in ends."""


class _All:
    """Whatever is asked was allowed where the session is; and filters are undone there."""

    def allows(self, action: str, name: str) -> bool:
        """Yes."""
        return True

    def issuperset(self, others: object) -> bool:
        """Yes."""
        return True


class _Identity(msgspec.Struct, frozen=True):
    permissions: _All = _All()


class _Realm(msgspec.Struct, frozen=True):
    name: str


class _Peer(msgspec.Struct, frozen=True):
    """Its connection is another node's."""

    address: str = ""
    listener: str = ""


CONNECTED: Final = _Peer()


class RemoteSessionProxy:
    """A session of some node, as queues see it."""

    __slots__ = (
        "ended", "ending", "filters", "hub", "id", "identity", "node", "nodes", "peer", "realm", "sender", "user",
    )  # fmt: skip

    def __init__(self, hub: Hub, nodes: IQueueRouting, node: int, realm: str, sender: Sender | None) -> None:
        self.hub = hub
        self.nodes = nodes
        self.node = node
        # None: an operator, or a handler of that node.
        self.id = "" if sender is None else sender.session
        self.user = "" if sender is None else sender.user
        self.sender = sender
        self.realm = _Realm(realm)
        self.identity = _Identity()
        self.filters = _All()
        self.peer: _Peer | None = CONNECTED
        self.ended = False
        self.ending: TimerEntry | None = None

    def send(self, message: Message, ahead: bool = False) -> None:
        """To the session, wherever it is."""
        self.nodes.tell(self.node, self.id, message)


class QueueLeader:
    """One per node. ``queues`` are those that it leads."""

    def __init__(self, hub: Hub, nodes: IQueueRouting, queues: Queues) -> None:
        self._hub = hub
        self._nodes = nodes
        self._queues = queues
        self._stand_ins: dict[str, RemoteSessionProxy] = {}
        """By the ids of their sessions."""

    def asked(self, node: int, realm: str, ask: QueueRequest, message: Message) -> None:
        """``node`` has something of one of its sessions, or of its own."""
        sender = message.sender
        session = "" if sender is None else sender.session
        if ask.what != internode.FRAME:
            known = self._stand_ins.get(session)
            if known is not None and known.node != node:
                return  # it has moved from there
            if known is not None and ask.what == internode.LEFT:
                self._queues.hosted.left(_session(known), message.name, "its consumer has left")
                self._release(known)
            elif known is not None:
                self._becomes(known, ask.what)
            return
        refuse = partial(self._refuse, node, session, message.seq)
        if not self._nodes.leads(realm, ask.queue):
            refuse(errors.Unavailable("this node does not lead the queue"))
            return
        try:
            if message.kind == kinds.PUSH:
                self._put(node, session, realm, ask, message)
            elif message.kind == kinds.QUEUE_KIND:
                asks = _session(RemoteSessionProxy(self._hub, self._nodes, node, realm, sender))
                self._queues.admin.carry_out(asks, message, ask.queue)
            else:
                stand_in = self._stand_in(node, realm, sender)
                try:
                    if message.kind == kinds.CONSUME:
                        self._consume(stand_in, node, ask, message)
                    else:
                        self._queues.table[message.kind](stand_in, message)
                finally:
                    self._release(stand_in)
        except errors.RelayError as error:
            refuse(error)

    def _consume(self, session: Any, node: int, ask: QueueRequest, message: Message) -> None:
        session.peer = None if ask.away else CONNECTED
        if session.node != node:
            # It has moved. If this is a late word of the node that it has left, the other one consumes again.
            for name in list(self._queues.hosted.sessions.get(session, ())):
                session.send(Message(kinds.UNCONSUME, name))
            session.node = node
        if ask.anew or ask.held:  # an earlier version does not say ``anew``
            refuse = partial(self._refuse, node, session.id, message.seq)
            self._queues.hosted.consume_anew(session, message, ask.held, refuse)
        else:
            self._queues.hosted.consume(session, message)

    def handed_over(self) -> None:
        """Queues are another node's: who consumed nothing else here has no stand-in any more."""
        for each in list(self._stand_ins.values()):
            self._release(_session(each))

    def _release(self, session: Any) -> None:
        if not self._queues.hosted.consumes(session):
            if session.ending is not None:
                session.ending.cancel()
            self._stand_ins.pop(session.id, None)

    def lost(self, node: int) -> None:
        """A node is gone, or its link: its sessions may be back soon."""
        for each in list(self._stand_ins.values()):
            if each.node == node and each.ending is None:
                each.peer = None
                self._becomes(each, internode.CUT)
                each.ending = self._hub.wheel.after(GONE_S, partial(self._becomes, each, internode.ENDED))

    def _stand_in(self, node: int, realm: str, sender: Any) -> Any:
        found = self._stand_ins.get(sender.session)
        if found is None:
            found = self._stand_ins[sender.session] = RemoteSessionProxy(self._hub, self._nodes, node, realm, sender)
        elif found.ending is not None:
            found.ending.cancel()
            found.ending = None
            self._becomes(found, internode.BACK)
        found.user, found.sender = sender.user, sender  # it may speak for somebody else now
        return found

    def _becomes(self, session: Any, what: int) -> None:
        queues = self._queues.hosted
        if what == internode.AWAY:
            session.peer = None
        elif what == internode.BACK:
            session.peer = CONNECTED
            queues.resumed(session)
        elif what == internode.CUT:
            queues.cut(session)
        elif what == internode.ENDED:
            session.ended = True
            queues.ended(session)
            self._release(session)

    def _put(self, node: int, session: str, realm: str, ask: QueueRequest, message: Message) -> None:
        number = message.seq

        def done(put: QueuePut) -> None:
            if put.error is not None:
                self._refuse(node, session, number, put.error)
                return
            fields = {kinds.OFFSET: put.number, **({kinds.REPEATED: True} if put.repeated else {})}
            self._nodes.tell(node, session, Message(kinds.REPLY, seq=number, fields=fields))

        self._queues.puts.store(realm, ask.queue, message, message.sender, ask.key, done, ask.key_s)

    def _refuse(self, node: int, session: str, number: int, error: errors.RelayError) -> None:
        self._nodes.tell(node, session, error_message(error, number))


def _session(stand_in: RemoteSessionProxy) -> Any:
    return stand_in
