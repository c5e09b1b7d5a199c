"""Carries RPC calls, which the wire protocol names "pulls", between nodes.

::

    calling node                                        providing node
    ``call`` ─────────────────────── PULL ────────────▶ ``call_received`` ─▶ the core
    ``reply_received`` ◀──────────── REPLY ──────────── with the flag ``more``, further replies follow
    next part, or cancellation ───── CALL_PART ───────▶ ``part_received``

The calling node numbers each call. A call is pending until its last reply, an error, a cancellation or the loss of the
other node. This module sets no deadlines. The local message router (the core) cancels a call that takes too long.

The C fast path also handles simple calls and their final replies. It shares the tables of pending calls with this
module (see ``relay.interfaces.links``).
"""

from __future__ import annotations

from collections import Counter
from functools import partial

from relay.core.hub import error_message
from relay.errors import RelayError
from relay.interfaces import ILocalNode
from relay.interfaces.links import ANY_SIZE, LinkRoute, LoadKey, NodeLink, OnReply, OutgoingCall, ReplyPath
from relay.internode.batcher import RecordBatcher
from relay.internode.codec import CALL_PART, NO_REALM, PULL, REPLY, message_record
from relay.internode.peers import PeerNode
from relay.util.node_ids import NodeMask
from relay.util.request_table import RequestTable
from relay.wire import kinds
from relay.wire.error_cases import encode_case
from relay.wire.internode import MessageOrigin, Target
from relay.wire.message import Message


class PeerLink(NodeLink):
    """Implements ``NodeLink`` for one peer: sends it replies, delivery counts and the later parts of calls."""

    __slots__ = ("_batcher", "_source", "peer")

    def __init__(
        self,
        peer: PeerNode,
        batcher: RecordBatcher,
        source: MessageOrigin,
        outgoing: RequestTable[OutgoingCall],
        in_flight: Counter[LoadKey],
    ) -> None:
        replies = LinkRoute(REPLY, NO_REALM, b"", peer.interest.bit, ANY_SIZE, partial(batcher.send, peer))
        super().__init__(peer.interest.bit, outgoing, in_flight, replies)
        self.peer = peer
        self._batcher = batcher
        self._source = source

    def send_further(self, call: OutgoingCall, part: Message | None) -> None:
        """Send the next part of an outgoing call, or cancel it if ``part`` is None."""
        if part is None:
            _finish_call(self.outgoing.pop(call.number))
            part = Message(kinds.CANCEL)
        self._batcher.send(self.peer, message_record(NO_REALM, part, b"", call.number, CALL_PART))

    def send_reply(self, number: int, reply: Message) -> None:
        """Send a reply or error for an incoming call."""
        if reply.kind != kinds.REPLY or not reply.flags & kinds.MORE:
            self.incoming.pop(number, None)
        self._batcher.send(self.peer, message_record(NO_REALM, reply, encode_case(reply), number, REPLY))

    def send_counts(self, counts: list[tuple[int, int, int]], are_events: bool) -> None:
        """Acknowledge pushes or events that the peer sent.

        Each item of ``counts`` holds a record's number, the number of sessions that it addressed, and the number that
        it reached.
        """
        when_stored = self._source.when_stored
        if are_events and when_stored is not None and any(reached for _, _, reached in counts):
            # A persistent session counts as reached only once the message is safely stored.
            when_stored(partial(self.send_counts, counts, False))
        else:
            self.peer.counts += counts
            self._batcher.flush_later()


class RemoteCalls:
    """Sends this node's calls to peer nodes, and serves the calls that they send.

    It also updates ``in_flight``, which counts the unanswered outgoing calls for each node and procedure.
    """

    def __init__(self, local: ILocalNode, batcher: RecordBatcher, in_flight: Counter[LoadKey]) -> None:
        self._local = local
        self._batcher = batcher
        self._in_flight = in_flight
        self._outgoing: RequestTable[OutgoingCall] = RequestTable()
        self._links: dict[int, PeerLink] = {}

    def __len__(self) -> int:
        return len(self._outgoing) + sum(len(link.incoming) for link in self._links.values())

    def link_to(self, peer: PeerNode) -> PeerLink:
        """Return the link object of ``peer``."""
        link = self._links.get(peer.interest.bit)
        if link is None or link.peer is not peer:  # a new peer can reuse the bit of a forgotten one
            link = PeerLink(peer, self._batcher, self._local.source, self._outgoing, self._in_flight)
            self._links[link.node] = link
        return link

    def node_lost(self, bit: NodeMask) -> None:
        """Fail the calls to a lost node, and cancel the calls from it."""
        for call in self._outgoing.pop_lost(bit):
            on_reply = _finish_call(call)
            on_reply(None)

        for link in [link for link in self._links.values() if link.node == bit]:
            for number in list(link.incoming):
                cancel = link.incoming.pop(number, _ignore)  # Cancelling one call may have ended others.
                cancel()

    # --- outgoing calls -------------------------------------------------------------------------------------------

    def call(
        self, peer: PeerNode, realm: bytes, procedure: str, target: bytes, message: Message, on_reply: OnReply
    ) -> OutgoingCall:
        """Send a call to ``peer``. ``on_reply`` receives each reply, or None if the node is lost."""
        link = self.link_to(peer)
        number = self._outgoing.next_number()
        record = message_record(realm, message, target, number, PULL)
        call = self._outgoing[number] = OutgoingCall(link.node, link, number, (link.node, procedure), on_reply)
        self._in_flight[call.load] += 1
        self._batcher.send(peer, record)
        return call

    def reply_received(self, peer: PeerNode, number: int, reply: Message) -> None:
        """Pass a reply to its caller, unless the call has ended or went to a different node."""
        call = self._outgoing.get(number)
        if call is None or call.node != peer.interest.bit:
            return
        if reply.kind != kinds.REPLY or not reply.flags & kinds.MORE:
            on_reply = _finish_call(self._outgoing.pop(number))
            on_reply(reply)
        else:
            assert call.on_reply is not None
            call.on_reply(reply)

    # --- incoming calls -------------------------------------------------------------------------------------------

    def call_received(self, peer: PeerNode, number: int, realm: str, target: Target, message: Message) -> None:
        """Execute a peer node's call, and send it the replies."""
        link = self.link_to(peer)
        link.incoming[number] = _ignore
        try:
            receiver = self._local.pull(realm, target, message, ReplyPath(link, number))
        except RelayError as error:
            link.send_reply(number, error_message(error, 0))
            return
        if number in link.incoming:  # Otherwise it has been answered already.
            link.incoming[number] = receiver

    def part_received(self, peer: PeerNode, number: int, message: Message) -> None:
        """Handle the next part of a call, or its cancellation. Both are ignored once the call has been answered."""
        incoming = self.link_to(peer).incoming
        receiver = incoming.get(number)
        if receiver is None:
            return
        if message.kind == kinds.PULL:
            receiver(message)
        else:
            del incoming[number]
            receiver()


def _finish_call(call: OutgoingCall) -> OnReply:
    """Subtract a finished call from the count of calls in flight, and return its reply callback."""
    in_flight = call.link.in_flight
    in_flight[call.load] -= 1
    if not in_flight[call.load]:
        del in_flight[call.load]
    on_reply, call.on_reply = call.on_reply, None
    assert on_reply is not None
    return on_reply


def _ignore(part: Message | None = None) -> None:
    """Do nothing. This is the placeholder handler for an incoming call that is still starting or has ended."""
