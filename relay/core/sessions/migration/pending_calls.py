"""Handles a migrated session's in-flight calls and late replies, which still pass through its old node."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

from relay import errors
from relay.core.rpc.pending_calls import PendingCall, RoutedCall
from relay.core.sessions.migration.messages import unpack
from relay.util.node_ids import NodeMask
from relay.wire import kinds
from relay.wire.internode import FRAME_OF, Target
from relay.wire.message import Message
from relay.wire.runs import Run

if TYPE_CHECKING:
    from relay.core.internode.peers import Peers
    from relay.core.router import Router
    from relay.core.sessions.session import Session

LINGER_S: Final = 5.0
"""The minimum time for which the old node forwards replies to a session that has left.

A request that the session made before it left may be waiting for nodes that do not respond. The reply to that request
can then take several seconds.
"""

Send = Callable[[Message], object]


@runtime_checkable
class AwaitsReplies(Protocol):
    """A protocol's session state that waits for replies without a timeout, even across connections."""

    def pending_requests(self) -> Iterable[int]:
        """Return the sequence numbers of the requests that have no reply yet."""


class MigratedOutboundCall(PendingCall):
    """A call that the session made before migrating. Its reply comes through the old node."""

    __slots__ = ("_forward",)

    def __init__(self, session: Session, seq: int, forward: Send) -> None:
        super().__init__(session.hub, session, seq)
        self._forward = forward

    def abort(self, error: errors.RelayError) -> None:
        """Cancel the call on the old node, which then sends the error reply."""
        self.stop_provider()

    def stop_provider(self) -> None:
        """Send a cancellation to the old node."""
        self._forward(Message(kinds.CANCEL, seq=self.seq))


class MigratedInboundCall(RoutedCall):
    """A call that the session received before migrating. ``index`` is its frame number on the old node."""

    __slots__ = ("_forward",)

    def __init__(self, session: Session, seq: int, index: int, forward: Send) -> None:
        super().__init__(session.hub, None, seq, session, registration=None, provider_seq=seq)
        self.frame_number = index
        self._forward = forward

    def send_to_caller(self, responses: Run) -> None:
        """Send the reply through the old node."""
        self._forward(responses.first)


class PreviousNode:
    """A migrated session's link to its old node.

    Args:
        node: The old node, as a one-bit mask.
        move: The name of the migration.
        stop: Lets the old node forget the session.
    """

    def __init__(
        self, router: Router, remote_nodes: Peers, node: NodeMask, move: str, stop: Callable[[], None]
    ) -> None:
        self.session: Session | None = None
        self.lost = False
        """Whether the old node is gone or no longer has any state for the session."""
        self._router = router
        self._remote_nodes = remote_nodes
        self._node = node
        self._move = move
        self._stop = stop
        self._answered: set[int] = set()
        self._pending_requests: set[int] = set()

    def deliver_late(self, reply: Message) -> None:
        """Deliver messages that reached the old node after the session had left."""
        session = self.session
        if session is None or session.ended:
            return
        for message in unpack(reply.body, session.hub.clock.seconds(), session.hub.unix_time()):
            if self._router.queues.proxy is not None and message.get(kinds.QUEUE) is not None:
                continue  # the queue's leader knows that the session lacks it, and redelivers it
            finished: PendingCall | None = None
            if message.kind in (kinds.REPLY, kinds.ERROR) and not message.flags & kinds.MORE:
                finished = session.outgoing_calls.get(message.seq)
                self._answered.add(message.seq)
            elif message.kind == kinds.CANCEL:
                finished = session.incoming_calls.get(message.seq)
            if isinstance(finished, MigratedOutboundCall | MigratedInboundCall):
                finished.finish()
            session.send(message)

    def restore_calls(self, calls: Iterable[int], pending: Iterable[tuple[int, int]]) -> None:
        """Recreate the session's in-flight calls, which the old node still tracks.

        ``calls`` are those that the session made, and ``pending`` are those that it must answer.
        """
        session = self.session
        assert session is not None
        for seq in calls:
            if seq not in self._answered:
                MigratedOutboundCall(session, seq, self._forward)
        for seq, index in pending:
            MigratedInboundCall(session, seq, index, self._forward)
        if self.lost:
            self.fail_forwarded_calls()

    def restore_requests(self) -> None:
        """Record which replies the session's protocol state still needs from the old node."""
        session = self.session
        assert session is not None
        if not isinstance(session.protocol_state, AwaitsReplies):
            return
        replies = (message for message in session.unacked or () if message.kind in (kinds.REPLY, kinds.ERROR))
        self._pending_requests = set(session.protocol_state.pending_requests()) - {reply.seq for reply in replies}
        if self.lost:
            self._fail_requests()

    def _fail_requests(self) -> None:
        unanswered = sorted(self._pending_requests - self._answered)
        self._pending_requests.clear()
        session = self.session
        if session is None or session.ended:
            return
        for seq in unanswered:
            error = errors.Unavailable("the session's previous node did not reply; try again", outcome="unknown")
            session.hub.send_error(session, Message(kinds.PUBLISH, seq=seq), error)

    def _forward(self, message: Message) -> None:
        """Forward the client's reply or cancellation to the old node."""
        if self.session is not None and not self.lost:
            target = Target(FRAME_OF, self.session.id, node=self._node, move=self._move)
            self._remote_nodes.send_message("-", target, message, None, None)

    def _forwarded_calls(self) -> list[MigratedOutboundCall | MigratedInboundCall]:
        session = self.session
        calls = () if session is None else (*session.outgoing_calls.values(), *session.incoming_calls.values())
        return [call for call in calls if isinstance(call, MigratedOutboundCall | MigratedInboundCall)]

    def fail_forwarded_calls(self) -> None:
        """Fail or discard the forwarded calls, because the old node is gone."""
        self._fail_requests()
        for call in self._forwarded_calls():
            if isinstance(call, MigratedOutboundCall):
                call.refuse(errors.ProviderLost())
            else:
                call.finish()

    def release_if_idle(self) -> None:
        """Let the old node forget the session once no forwarded calls remain.

        The old node normally ends the migration by itself, with a final reply. This method is the fallback for when
        that reply is lost.
        """
        if self.session is not None and not self.lost and self._forwarded_calls():
            self.session.hub.wheel.call_later(LINGER_S, self.release_if_idle)
        else:
            self.release()

    def release(self) -> None:
        """Tell the old node that it can forget the session."""
        if not self.lost:
            self.lost = True
            self._stop()
        self._fail_requests()
