"""Carries RPC calls, which the wire protocol names "pulls", between nodes.

::

    calling node                                        providing node
    ``call`` ─────────────────────── PULL ────────────▶ ``call_received`` ─▶ the core
    ``reply_received`` ◀──────────── REPLY ──────────── with the flag ``more``, further replies follow
    next part, or cancellation ───── CALL_PART ───────▶ ``part_received``

The calling node numbers each call. A call is pending until its last reply, an error, a cancellation or the loss of the
other node. This module sets no deadlines. The local message router (the core) cancels a call that takes too long.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial

import msgspec

from relay.core.hub import error_message
from relay.errors import RelayError
from relay.interfaces import ILocalNode
from relay.interfaces.links import LoadKey, OnReply
from relay.internode.batcher import RecordBatcher
from relay.internode.codec import CALL_PART, NO_REALM, PULL, REPLY, message_record
from relay.internode.peers import PeerNode
from relay.util.node_ids import NodeMask
from relay.util.request_table import RequestTable, TrackedRequest
from relay.wire import kinds
from relay.wire.error_cases import encode_case
from relay.wire.internode import MessageOrigin, Target
from relay.wire.message import Message


class OutgoingCall(TrackedRequest, msgspec.Struct, eq=False):
    """A remote procedure call that this node has sent.

    The object is callable. Pass it a message to send the next part, or invoke it without an argument to cancel the
    call.

    Attributes:
        node: The providing node, as a bitmask with one bit set.
        load: The call's key in ``PeerLink.in_flight``.
        on_reply: The callback for replies. It usually refers back to this object, so it is set to None when the call
            ends in order to break the reference cycle.
    """

    node: int
    link: PeerLink
    number: int
    load: LoadKey
    on_reply: OnReply | None

    def __call__(self, part: Message | None = None) -> None:
        if self.on_reply is not None:
            self.link.send_further(self, part)


class PeerLink:
    """The calls in flight between this node and one peer. It sends replies, counts and the later parts of calls.

    Attributes:
        node: The peer, as a bitmask with one bit set.
        outgoing: This node's calls, by number. All links share this table.
        in_flight: The number of outgoing calls for each node and procedure, which is used for load balancing. All links
            share this table.
        incoming: The peer's calls, by number. Each value is a function. Pass it a message to deliver the call's next
            part, or call it without an argument to cancel the call.
    """

    __slots__ = ("_batcher", "_source", "in_flight", "incoming", "node", "outgoing", "peer")

    def __init__(
        self,
        peer: PeerNode,
        batcher: RecordBatcher,
        source: MessageOrigin,
        outgoing: RequestTable[OutgoingCall],
        in_flight: Counter[LoadKey],
    ) -> None:
        self.node = peer.interest.bit
        self.outgoing = outgoing
        self.in_flight = in_flight
        self.incoming: dict[int, Callable[..., None]] = {}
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

    def confirm_event(self, number: int, reached: int) -> None:
        """Tell the peer how many sessions its event with this record number has reached."""
        when_stored = self._source.when_stored
        if reached and when_stored is not None:
            # A persistent session counts as reached only once the message is safely stored.
            when_stored(partial(self.send_counts, number, reached, reached))
        else:
            self.send_counts(number, reached, reached)

    def send_counts(self, number: int, addressed: int, reached: int) -> None:
        """Tell the peer how many sessions its record addressed, and how many it reached."""
        self.peer.counts.append((number, addressed, reached))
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
            receiver = self._local.pull(realm, target, message, partial(link.send_reply, number))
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
