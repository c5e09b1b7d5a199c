"""The state of message links that the routing layer shares with the core and its C fast path.

The fast path reads and changes these slots directly (``relay/core/fastpath/links.c`` and ``remote_calls.c``), and
leaves them as the Python code would. Either path can therefore finish a call that the other one began.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Final

import msgspec

from relay.util.request_table import RequestTable, TrackedRequest
from relay.wire.message import Fields, Message

ANY_SIZE: Final = 1 << 60
"""The ``bytes_max`` of routes for calls and replies, which are never dropped."""

OnReply = Callable[[Message | None], object]
"""Receives each reply to a call, or None if the providing node is lost."""
LoadKey = tuple[int, str]
"""Identifies the calls to one procedure on one node: the node as a one-bit mask, and the procedure's key."""


class LinkRoute(msgspec.Struct, frozen=True, gc=False):
    """Tells the fast path how to turn a batch of frames into records, and where to send them.

    It is valid only while the current read is being handled.

    Attributes:
        op, realm, target: The parts that all the records share.
        nodes: A bitmask of the receiving nodes.
        bytes_max: The most that may be sent without checking the links again.
        send: Queues the joined records, given their bytes and their number.
    """

    op: int
    realm: bytes
    target: bytes
    nodes: int
    bytes_max: int
    send: Callable[[bytes, int], object]


class NodeLink(ABC):
    """The calls in flight between this node and one other.

    Attributes:
        node: The other node, as a one-bit mask.
        outgoing: This node's calls, by number. All links share this table.
        in_flight: The number of those calls, for load balancing. All links share this table.
        incoming: The other node's calls, by number. Each value accepts the call's next part, or cancels the call if it
            is given none.
        replies: The route for replies to the other node's calls.
    """

    __slots__ = ("in_flight", "incoming", "node", "outgoing", "replies")

    def __init__(
        self, node: int, outgoing: RequestTable[OutgoingCall], in_flight: Counter[LoadKey], replies: LinkRoute
    ) -> None:
        self.node = node
        self.outgoing = outgoing
        self.in_flight = in_flight
        self.incoming: dict[int, Callable[..., None]] = {}
        self.replies = replies

    @abstractmethod
    def send_further(self, call: OutgoingCall, part: Message | None) -> None:
        """Send the next part of an outgoing call, or cancel it if ``part`` is None."""

    @abstractmethod
    def send_reply(self, number: int, reply: Message) -> None:
        """Send a reply or error for an incoming call."""

    @abstractmethod
    def send_counts(self, counts: list[tuple[int, int, int]], are_events: bool) -> None:
        """Acknowledge pushes or events. Each item is a record's number, and the sessions addressed and reached."""


class CallRoute(LinkRoute, frozen=True, gc=False):
    """A ``LinkRoute`` for calls, with the parts that their pending-call objects share.

    Attributes:
        load: The calls' key in ``NodeLink.in_flight``. ``send`` counts them there.
        plan: The core's ``CallPlan``.
        fields: The fields of a call that has no metadata.
        is_only: Whether no other node could have been chosen, so that the next call may use the same route.
    """

    link: NodeLink
    load: LoadKey
    plan: object
    fields: Fields | None
    is_only: bool


class OutgoingCall(TrackedRequest, msgspec.Struct, eq=False):
    """A call that this node has sent. Call it to send the next part, or without an argument to cancel it.

    Attributes:
        node: The providing node, as a one-bit mask.
        load: The call's key in ``NodeLink.in_flight``.
        on_reply: It is set to None when the call ends, because it usually refers back to this object.
    """

    node: int
    link: NodeLink
    number: int
    load: LoadKey
    on_reply: OnReply | None

    def __call__(self, part: Message | None = None) -> None:
        if self.on_reply is not None:
            self.link.send_further(self, part)


class ReplyPath(msgspec.Struct, frozen=True, gc=False):
    """Sends the replies for one incoming call when it is called with them."""

    link: NodeLink
    number: int

    def __call__(self, reply: Message) -> None:
        self.link.send_reply(self.number, reply)
