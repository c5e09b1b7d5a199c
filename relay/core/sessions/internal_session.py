"""A session without a client: code of the node sends requests by it, which pass the same checks as a client's.

    HTTP, gRPC, code in the node ──▶ Agent.ask(handle, message) ──▶ channels, procedures, queues … ──▶ the reply

So there is one publish, one push and one pull in a node, with the same permissions, histories and answers, whoever
asks. An agent is in no table: it counts as no session, receives nothing but its answer, and what it sends comes from
nobody. Hooks that look at what clients send are not asked about it, as with ``INode``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred

from relay.core.realm import Realm
from relay.core.rpc.pending_calls import error_of
from relay.core.sessions.session import Session
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity

SEQ = 1
"""Of the one request."""


class InternalSession(Session):
    """For one request of ``identity`` at a time; ``free``: none is under way."""

    __slots__ = ("_answer", "_parts", "_waiting", "free")

    def __init__(self, hub: Hub, identity: Identity) -> None:
        # An empty one while nobody is in it.
        realm = hub.realms.get(identity.realm) or Realm(identity.realm, hub.directory)
        super().__init__(hub, "", identity, realm, "", 0.0, _stay)
        self.free = True
        self._answer: Message | None = None
        self._parts: list[Message] | None = None
        self._waiting: Deferred[Message] | None = None

    def ask(
        self,
        handle: Callable[[Session, Message], object],
        message: Message,
        parts: list[Message] | None = None,
    ) -> Message | Awaitable[Message]:
        """The final reply to ``message``, which has the seq ``SEQ``. Raises the ``RelayError`` that it ends with.

        Those before it go into ``parts``, when that is given. Cancelling takes the request back.
        """
        self._parts = parts
        self.free = False
        self._answer = None
        self.hub.check_made(message)
        hub = self.hub
        if hub.on_accepted is None or not (hub.wanted is None or hub.wanted(message)):
            handle(self, message)
        else:
            hub.on_accepted(self, message, handle)
        answer = self._answer
        if answer is None:
            return self._later()
        self.free = True  # nobody has heard of it who might come back to it
        if answer.kind == kinds.ERROR:
            raise error_of(answer)
        return answer

    async def _later(self) -> Message:
        self._waiting = Deferred()
        try:
            answer = self._answer or await self._waiting
        finally:
            for pending in list(self.calls.values()):
                pending.forget()
        if answer.kind == kinds.ERROR:
            raise error_of(answer)
        return answer

    def act_for(self, identity: Identity | None) -> None:
        """The next request is somebody else's, of the same realm; None: the same one's."""
        if identity is not None:
            self.identity = identity
        if not self.realm.sessions:
            self.realm = self.hub.realms.get(self.realm.name, self.realm)  # it may have gone and come again

    def send(self, message: Message, ahead: bool = False) -> None:
        """Take the answer; of several it is the last."""
        if message.seq != SEQ or message.kind not in (kinds.REPLY, kinds.ERROR):
            return
        for told in self.hub.on_sent:
            told(self, message)
        if message.flags & kinds.MORE:
            if self._parts is not None:
                self._parts.append(message)
            return
        self._answer = message
        waiting, self._waiting = self._waiting, None
        if waiting is not None and not waiting.called:
            waiting.callback(message)


def _stay(session: Session, reason: int, text: str) -> None:
    """Nobody is connected who could be sent away."""
