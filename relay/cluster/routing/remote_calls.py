"""RPC calls (pulls) between nodes.

::

    calling node                                        providing node
    ``call`` ─────────────────────── PULL ────────────▶ ``call_received`` ─▶ the core
    ``reply_received`` ◀──────────── REPLY ──────────── with the flag ``more``, further replies follow
    next part, or cancellation ───── FURTHER ─────────▶ ``further_received``

The calling node numbers each call. A call is pending until its last reply, an error, a cancellation or the loss of the
other node. It has no deadline here: the core times calls out and cancels them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec

from relay.cluster.routing.batcher import RecordBatcher
from relay.cluster.routing.codec import FURTHER, PULL, REPLY, message_record
from relay.cluster.routing.peers import PeerNode
from relay.core.hub import error_message
from relay.errors import RelayError
from relay.interfaces import ILocalNode
from relay.util.request_table import RequestTable, TrackedRequest
from relay.wire import kinds
from relay.wire.internode import Target
from relay.wire.message import Message

OnReply = Callable[[Message | None], object]


class _OutgoingCall(TrackedRequest, msgspec.Struct, eq=False):
    """A call that this node has made. ``node`` is the providing node, as a one-bit mask."""

    node: int
    procedure: str
    on_reply: OnReply


class RemoteCalls:
    """Sends this node's calls to peer nodes, and serves theirs.

    Args:
        on_end: Called with the node (as a one-bit mask) and the procedure when an outgoing call ends for any reason.
    """

    def __init__(self, local: ILocalNode, batcher: RecordBatcher, on_end: Callable[[int, str], object]) -> None:
        self._local = local
        self._batcher = batcher
        self._on_end = on_end
        self._outgoing: RequestTable[_OutgoingCall] = RequestTable()
        self._incoming: dict[tuple[int, int], Callable[..., None]] = {}
        """The incoming calls, by the caller's node bit and the call number.

        Each value is a function that accepts the call's next part, or cancels the call if it is given no part.
        """

    def __len__(self) -> int:
        return len(self._outgoing) + len(self._incoming)

    def node_lost(self, bit: int) -> None:
        """Fail the calls to a lost node, and cancel the calls from it."""
        for call in self._outgoing.pop_lost(bit):
            self._on_end(bit, call.procedure)
            call.on_reply(None)
        for key in [key for key in self._incoming if key[0] == bit]:
            self._incoming.pop(key, _ignore)()  # Cancelling one call may have ended others.

    # --- outgoing calls -------------------------------------------------------------------------------------------

    def call(
        self, peer: PeerNode, realm: bytes, procedure: str, target: bytes, message: Message, on_reply: OnReply
    ) -> Callable[..., None]:
        """Send a call to ``peer``. ``on_reply`` receives each reply, or None if the node is lost.

        Returns:
            A function that sends the call's next part, or cancels the call if given none.
        """
        number = self._outgoing.next_number()
        record = message_record(realm, message, target, number, PULL)
        self._outgoing[number] = _OutgoingCall(peer.known.bit, procedure, on_reply)
        self._batcher.send(peer, record)
        return partial(self._send_further, peer, number)

    def _send_further(self, peer: PeerNode, number: int, part: Message | None = None) -> None:
        if number not in self._outgoing:
            return
        if part is None:
            call = self._outgoing.pop(number)
            self._on_end(call.node, call.procedure)
            part = Message(kinds.CANCEL)
        self._batcher.send(peer, message_record(b"-", part, b"", number, FURTHER))

    def reply_received(self, peer: PeerNode, number: int, reply: Message) -> None:
        """Pass a reply to its caller, unless the call has ended or went to a different node."""
        call = self._outgoing.get(number)
        if call is None or call.node != peer.known.bit:
            return
        if reply.kind != kinds.REPLY or not reply.flags & kinds.MORE:
            del self._outgoing[number]
            self._on_end(call.node, call.procedure)
        call.on_reply(reply)

    # --- incoming calls -------------------------------------------------------------------------------------------

    def call_received(self, peer: PeerNode, number: int, realm: str, target: Target, message: Message) -> None:
        """Execute a peer node's call, and send it the replies."""
        key = (peer.known.bit, number)
        self._incoming[key] = _ignore

        def reply(answer: Message) -> None:
            if answer.kind != kinds.REPLY or not answer.flags & kinds.MORE:
                self._incoming.pop(key, None)
            self._batcher.send(peer, message_record(b"-", answer, b"", number, REPLY))

        try:
            further = self._local.pull(realm, target, message, reply)
        except RelayError as error:
            reply(error_message(error, 0))
            return
        if key in self._incoming:  # Otherwise it has been answered already.
            self._incoming[key] = further

    def further_received(self, peer: PeerNode, number: int, message: Message) -> None:
        """Handle the next part of a call, or its cancellation. Both are ignored once the call has been answered."""
        key = peer.known.bit, number
        further = self._incoming.get(key)
        if further is None:
            return
        if message.kind == kinds.PULL:
            further(message)
        else:
            del self._incoming[key]
            further()


def _ignore(part: Message | None = None) -> None:
    """Do nothing, as the handler of an incoming call that is still starting, or has ended."""
