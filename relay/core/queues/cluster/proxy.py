"""Queues of a cluster, for the clients of this node: what they ask goes to the node that leads the queue (``asked``).

    another leader ─▶ every consumer consumes again there, and says what it holds ─▶ what waited for it follows

A consumer gets messages only from the node that has answered its consume. So what it says it holds is all that it
holds: the leader delivers again what was lost on the way, or came from the leader before.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.core.frame_order import QUEUE, FrameSequencer
from relay.core.idempotency import check_key
from relay.core.queues.cluster.requests import Answered, LeaderRequests, RemoteConsumer, unheard
from relay.core.queues.registry import INBOX
from relay.core.queues.sessions import QueueSessions, Settlement
from relay.core.rpc.pending_calls import error_of
from relay.interfaces.records import QueuePut
from relay.wire import internode, kinds
from relay.wire.handshake import read
from relay.wire.internode import QueueRequest
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import IQueueRouting

LOOK_S: Final = 1.0
"""Between two attempts for a consumer whose queue nobody leads."""


class QueueProxy:
    """One per node. ``names`` knows what a session may call a queue; ``life``: a name of this life of the node."""

    def __init__(self, hub: Hub, nodes: IQueueRouting, names: QueueSessions, behind: FrameSequencer, life: str) -> None:
        self._hub = hub
        self._nodes = nodes
        self._names = names
        self._behind = behind
        self.requests = LeaderRequests(hub, nodes, life, self._joined)
        self.sessions: dict[Session, dict[str, RemoteConsumer]] = {}
        """By the name that the session has for the queue."""
        self._looks = False

    # --- the life of sessions -------------------------------------------------------------------------------------

    def away(self, session: Session) -> None:
        """It waits to be resumed, and gets nothing new."""
        self._tell(session, internode.AWAY)

    def resumed(self, session: Session) -> None:
        """Its leases begin anew."""
        self._tell(session, internode.BACK)

    def cut(self, session: Session) -> None:
        """Its connection was closed without a goodbye."""
        self._tell(session, internode.CUT)

    def ended(self, session: Session) -> None:
        """What it held goes back."""
        self._tell(session, internode.ENDED)
        for consuming in list(self.sessions.get(session, {}).values()):
            self._forget(consuming)

    def rebound(self, session: Session) -> None:
        """It speaks for another user: the inbox was the other's."""
        consuming = self.sessions.get(session, {}).get(INBOX)
        if consuming is not None:
            self._forget(consuming)
            _left(self._nodes, consuming, consuming.node)

    def _tell(self, session: Session, what: int) -> None:
        """The nodes where it consumes hear what becomes of it."""
        for node in {each.node for each in self.sessions.get(session, {}).values() if each.node}:
            self._nodes.ask(node, session.realm.name, QueueRequest(what), Message(0, sender=session.sender))

    def leads(self, realm: str, queue: str) -> bool:
        """Whether the queue of that stored name is this node's."""
        return self._nodes.leads(realm, queue)

    # --- what sessions ask ----------------------------------------------------------------------------------------

    def handle(self, session: Session, message: Message) -> None:
        """A frame about queues, but for puts."""
        kind, name = message.kind, message.name
        answered: Answered = partial(self._answer, session, message)
        found = self.sessions.get(session, {}).get(name)
        if kind == kinds.CONSUME:
            stored = self._names.stored_name(session, name, "consume")
            if found is None:
                found = self.sessions.setdefault(session, {})[name] = RemoteConsumer(session, stored, message)
            found.consume, found.stopped = message, False
            if not found.node and not found.joining:
                self.join(found, answered)
                return
        elif kind == kinds.QUEUE_KIND:
            stored, found = self._names.stored_name(session, name, "manage"), None
        elif found is None and kind == kinds.RENEW:
            self._names.renew(session, message)  # it holds nothing, and hears so
            return
        elif found is None or (kind == kinds.UNCONSUME and found.stopped):
            raise errors.NotFound(f"this session does not consume queue {name}")
        else:
            stored = found.queue
        if found is not None and kind in (kinds.ACK, kinds.NACK):
            offset = message.get(kinds.OFFSET)
            others = read(message, Settlement).offsets if message.body else ()
            # What is refused may be delivered again before the answer.
            until = found.deliveries if kind == kinds.NACK else None
            answered = partial(self._settled, found, others if offset is None else (offset, *others), until, answered)
        elif found is not None and kind == kinds.CREDIT:
            answered = partial(_credited, found, found.consume, answered)
        copy = msgspec.structs.replace(message, sender=session.sender)
        ask = QueueRequest(queue=stored, away=kind == kinds.CONSUME and session.peer is None)
        self.requests.begin(session.realm.name, copy, ask, found, answered)
        if found is not None and kind == kinds.UNCONSUME:
            found.stopped = True
            if not found.held:
                self._forget(found)

    def _settled(
        self, consuming: RemoteConsumer, offsets: Sequence[int], until: int | None, answered: Answered, answer: Message
    ) -> None:
        """It has spoken of messages, as delivered ``until`` then, and holds them no more; until now it would have told
        the next leader that it does."""
        for each in offsets:
            if until is None or consuming.held.get(each, 0) <= until:
                consuming.held.pop(each, None)
        if consuming.stopped and not consuming.held and not consuming.ended:
            self._forget(consuming)
            _left(self._nodes, consuming, consuming.node)
        answered(answer)

    def _forget(self, consuming: RemoteConsumer) -> None:
        consuming.ended = True
        consumers = self.sessions.get(consuming.session, {})
        consumers.pop(consuming.consume.name, None)
        if not consumers:
            self.sessions.pop(consuming.session, None)
        self.requests.send_waiting(consuming)

    def push(self, session: Session, message: Message, queue: str) -> None:
        """Store a push in the queue of that stored name; the answer follows."""
        key = message.get(kinds.IDEMPOTENCY_KEY, "")
        check_key(key)

        def answered(answer: Message) -> None:
            self._answer(session, message, answer)
            self._behind.end(session)

        # Two users may have the same key; a user's sessions share theirs.
        ask = QueueRequest(queue=queue, key=self.requests.key(f"{session.user}\n{key}" if key else ""))
        copy = msgspec.structs.replace(message, sender=session.sender)
        self._behind.begin(session, QUEUE)
        try:
            self.requests.begin(session.realm.name, copy, ask, None, answered)
        except errors.RelayError:
            self._behind.end(session)
            raise

    def put(
        self, realm: str, queue: str, message: Message, done: Callable[[QueuePut], None], key: str, key_s: float
    ) -> None:
        """Put a message of this node's own; as ``Queues.put``."""

        def answered(answer: Message) -> None:
            put = QueuePut(realm, queue, b"", 0, number=answer.get(kinds.OFFSET, 0))
            put.repeated = answer.get(kinds.REPEATED, False)
            put.error = error_of(answer) if answer.kind == kinds.ERROR else None
            done(put)

        copy = msgspec.structs.replace(message, kind=kinds.PUSH)
        ask = QueueRequest(queue=queue, key=self.requests.key(key), key_s=key_s)
        self.requests.begin(realm, copy, ask, None, answered)

    def _answer(self, session: Session, message: Message, answer: Message) -> None:
        """To the client, under its own number."""
        if answer.kind == kinds.ERROR:
            self._hub.refuse(session, Message(message.kind, message.name, seq=message.seq), error_of(answer))
        elif message.seq:
            answer.seq = message.seq
            session.send(answer)

    # --- consumers ------------------------------------------------------------------------------------------------

    def join(self, consuming: RemoteConsumer, answered: Answered = unheard) -> None:
        """Consume at the node that leads the queue, and say what is held already."""
        session = consuming.session
        ask = QueueRequest(queue=consuming.queue, held=tuple(consuming.held), away=session.peer is None, anew=True)
        consuming.joining, consuming.away = True, ask.away
        copy = msgspec.structs.replace(consuming.consume, sender=session.sender)
        if consuming.stopped:  # only to settle what it holds
            copy.fields = {**(copy.fields or {}), kinds.CREDITS: 0}
        self.requests.begin(session.realm.name, copy, ask, consuming, answered)

    def _joined(self, consuming: RemoteConsumer, node: int, answer: Message) -> None:
        consuming.joining = False
        session, name = consuming.session, consuming.consume.name
        present = self.sessions.get(session, {}).get(name)
        if present is not consuming:
            if present is None and answer.kind != kinds.ERROR:  # it has gone meanwhile
                _left(self._nodes, consuming, node)
            return
        if answer.kind != kinds.ERROR:
            consuming.node, consuming.known = node, True
            if consuming.away and session.peer is not None:  # its client came back before that node could be told
                self._nodes.ask(
                    node, session.realm.name, QueueRequest(internode.BACK), Message(0, sender=session.sender)
                )
        elif consuming.known:
            self._hub.wheel.after(LOOK_S, self.look)  # it goes on as soon as somebody leads
            return
        else:
            self._forget(consuming)
        self.requests.send_waiting(consuming)

    def told(self, node: int, session_id: str, message: Message) -> None:
        """``node``, which leads queues, has an answer, or a message for a consumer."""
        if message.kind not in (kinds.PUSH, kinds.UNCONSUME):
            self.requests.take(message)
            return
        session = self._hub.sessions.get(session_id)
        name = message.get(kinds.QUEUE, message.name)
        consuming = None if session is None else self.sessions.get(session, {}).get(name)
        if session is None or consuming is None:
            return  # that node is about to hear that it has ended
        if node != consuming.node:
            return  # see the module
        if message.kind == kinds.UNCONSUME:  # it leads the queue no more, or does so again
            consuming.node = 0
            self.requests.moved(consuming)
            self.look()
        else:
            consuming.deliveries += 1
            consuming.held[message.get(kinds.OFFSET, 0)] = consuming.deliveries
            session.send(self._hub.fit(message, session))

    # --- nodes that come and go -----------------------------------------------------------------------------------

    def lost(self, node: int) -> None:
        """A node is gone."""
        for consumers in self.sessions.values():
            for each in consumers.values():
                if each.node == node:
                    each.node = 0
        self.requests.lost(node)
        self.look()

    def look(self) -> None:
        """Queues may have another leader."""
        if not self._looks:
            self._looks = True
            self._hub.clock.callLater(0, self._look)

    def _look(self) -> None:
        """Whoever consumes at a node that does not lead consumes where it is led now."""
        self._looks = False
        moving = [
            each for session, consumers in self.sessions.items() for each in consumers.values()
            if not each.joining and self._nodes.leader(session.realm.name, each.queue) != each.node
        ]  # fmt: skip
        for each in moving:
            each.node = 0
        self.requests.look()
        for each in moving:
            if not each.ended and not each.node:
                self.join(each)


def _credited(consuming: RemoteConsumer, consume: Message, answered: Answered, answer: Message) -> None:
    """The next leader is asked for as many credits as it has now, unless it has consumed anew since ``consume``."""
    if answer.kind != kinds.ERROR and consuming.consume is consume:
        consume.fields = {**(consume.fields or {}), kinds.CREDITS: answer.get(kinds.CREDITS, 0)}
    answered(answer)


def _left(nodes: IQueueRouting, consuming: RemoteConsumer, node: int) -> None:
    """``node`` need keep nothing of the consumer, unless that goes on at another node."""
    session, left = consuming.session, QueueRequest(internode.LEFT, consuming.queue)
    if node and not consuming.moved:
        nodes.ask(node, session.realm.name, left, Message(0, consuming.consume.name, sender=session.sender))
