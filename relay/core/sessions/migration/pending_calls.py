"""What is left of a session where it was: answers that came late, and pulls, which that node stays between."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.rpc.pending_calls import PendingCall, RoutedCall
from relay.core.sessions.migration.messages import unpack
from relay.wire import kinds
from relay.wire.internode import FRAME_OF, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.router import Router
    from relay.core.sessions.session import Session
    from relay.interfaces import IRemoteNodes

LINGER_S: Final = 5.0
"""So long at least answers are passed on: a request may wait for nodes that do not answer."""

Tell = Callable[[Message], object]


class MigratedOutboundCall(PendingCall):
    """One that the session has asked for. Its answer comes from there."""

    __slots__ = ("_tell",)

    def __init__(self, session: Session, seq: int, tell: Tell) -> None:
        super().__init__(session.hub, session, seq)
        self._tell = tell

    def abort(self, error: errors.RelayError) -> None:
        """It is taken back there, and answered."""
        self.stop_provider()

    def stop_provider(self) -> None:
        """Nobody waits for the answer any more."""
        self._tell(Message(kinds.CANCEL, seq=self.seq))


class MigratedInboundCall(RoutedCall):
    """One that the session has to answer; ``index`` as there."""

    __slots__ = ("_tell",)

    def __init__(self, session: Session, seq: int, index: int, tell: Tell) -> None:
        PendingCall.__init__(self, session.hub, None, seq)  # its number and place are given
        self.provider = session
        self.provider_seq = seq
        self.registration = None
        self.index = index
        self.asked = None
        self._tell = tell
        session.pending[seq] = self

    def to_caller(self, message: Message) -> None:
        """By way of that node."""
        self._tell(message)


class PreviousNode:
    """The node where a session was, as a bit; ``stop`` lets it forget the session. ``move``: its name."""

    def __init__(self, router: Router, elsewhere: IRemoteNodes, node: int, move: str, stop: Callable[[], None]) -> None:
        self.session: Session | None = None
        self.lost = False
        """It is gone, or has nothing of the session any more."""
        self._router = router
        self._elsewhere = elsewhere
        self._node = node
        self._move = move
        self._stop = stop
        self._answered: set[int] = set()

    def late(self, reply: Message) -> None:
        """What came for the session there after it had left."""
        session = self.session
        if session is None or session.ended:
            return
        for message in unpack(reply.body, session.hub.clock.seconds()):
            if self._router.queues.clients is not None and message.get(kinds.QUEUE) is not None:
                continue  # the queue's leader has heard that the session lacks it, and delivers it again
            over: PendingCall | None = None
            if message.kind in (kinds.REPLY, kinds.ERROR) and not message.flags & kinds.MORE:
                over = session.calls.get(message.seq)
                self._answered.add(message.seq)
            elif message.kind == kinds.CANCEL:
                over = session.pending.get(message.seq)
            if isinstance(over, MigratedOutboundCall | MigratedInboundCall):
                over.finish()
            session.send(message)

    def stays(self, calls: Iterable[int], pending: Iterable[tuple[int, int]]) -> None:
        """These pulls of the session, and those that it answers, are known there."""
        session = self.session
        assert session is not None
        for seq in calls:
            if seq not in self._answered:
                MigratedOutboundCall(session, seq, self._tell)
        for seq, index in pending:
            MigratedInboundCall(session, seq, index, self._tell)
        if self.lost:
            self.forget()

    def _tell(self, message: Message) -> None:
        """The session's client has something about one of them."""
        if self.session is not None and not self.lost:
            target = Target(FRAME_OF, self.session.id, node=self._node, move=self._move)
            self._elsewhere.tell("-", target, message, None, None)

    def _left(self) -> list[MigratedOutboundCall | MigratedInboundCall]:
        session = self.session
        found = () if session is None else (*session.calls.values(), *session.pending.values())
        return [each for each in found if isinstance(each, MigratedOutboundCall | MigratedInboundCall)]

    def forget(self) -> None:
        """That node is gone, and with it whoever waits there."""
        for each in self._left():
            if isinstance(each, MigratedOutboundCall):
                each.refuse(errors.ProviderLost())
            else:
                each.finish()

    def rest(self) -> None:
        """Let it go when nothing is left there; it may have said so, and not been heard."""
        if self.session is not None and not self.lost and self._left():
            self.session.hub.wheel.after(LINGER_S, self.rest)
        else:
            self.leave()

    def leave(self) -> None:
        """Let it go."""
        if not self.lost:
            self.lost = True
            self._stop()
