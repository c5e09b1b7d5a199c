"""Interfaces between a node's core and the other nodes. ``relay.interfaces`` re-exports them.

core ── Peers ─▶ links or another message transport ── ILocalNode ─▶ core of another node
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any

from zope.interface import Attribute, Interface

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.util.node_ids import NodeId, NodeMask
    from relay.wire.internode import Device, MessageOrigin, PresenceQuery, QueueRequest, RivalSession, Target
    from relay.wire.message import Message


class IQueueRouting(Interface):
    """Routes queue requests among the nodes of a cluster, including this one. Each queue has one leader node."""

    own_node: NodeId = Attribute("The number of this node.")

    def leader(realm: str, queue: str) -> NodeId:
        """Return the last known leader of a queue, or 0 if none is known.

        ``queue`` is the queue's name in the store.
        """

    def leads(realm: str, queue: str) -> bool:
        """Return whether this node leads the queue and has loaded its state."""

    def confirm_leadership(realm: str, queue: str) -> Deferred[None]:
        """Check that no other node had taken the queue over when this was called. Fails with ``RelayError``."""

    def members(realm: str, queue: str) -> Collection[NodeId]:
        """Return the nodes that the queue's store knows of, whether or not this node has ever reached them."""

    def reachable_nodes() -> Collection[NodeId]:
        """Return the nodes to which requests can be sent now, including this one."""

    def was_paused_since(time_s: float) -> bool:
        """Return whether this process has been suspended at any point after the reactor time ``time_s``."""

    def ask(node: NodeId, realm: str, ask: QueueRequest, message: Message) -> bool:
        """Forward a local session's queue request to ``node``. Return False if the node is unreachable."""

    def tell(node: NodeId, session: str, message: Message) -> None:
        """Send a reply or a delivery to a session on ``node``. It is dropped if the node is unreachable."""


class ILocalNode(Interface):
    """The interface through which other nodes reach this node's core."""

    source: MessageOrigin = Attribute("Set by the caller to the origin of the message that is being handled.")

    def publish(realm: str, event: Message) -> int:
        """Deliver ``event`` to the local subscribers of its channel, and return how many of them received it."""

    def tell(
        realm: str, target: Target, message: Message
    ) -> tuple[int, int] | Deferred[int] | Deferred[tuple[int, int]]:
        """Deliver ``message`` to ``target``.

        Return two numbers: the sessions to which the message was addressed, and the sessions that it reached. If the
        message must be stored or confirmed first, return a Deferred for both, or for one that stands for both.
        """

    def pull(realm: str, target: Target, message: Message, reply: Callable[[Message], object]) -> Callable[..., None]:
        """Pass a call to a local provider or session. Raises ``RelayError`` if that is not possible.

        Returns:
            A function that cancels the call. For a multi-part call, pass it a message to deliver the next part.
        """

    def linked(node: NodeMask) -> None:
        """Report that the link to ``node`` has been established or restored. ``node`` is a bitmask with one bit set."""

    def reconcile() -> None:
        """Resolve conflicts between exclusive providers, after another node has joined or reconnected.

        If both nodes have an exclusive provider of the same procedure, the losing local provider is removed.
        """

    def devices() -> Iterator[tuple[Device, RivalSession]]:
        """Yield each device that has a session on this node, with what to report to nodes that may have another one."""

    def ask(question: PresenceQuery, done: Callable[[Any], None]) -> None:
        """Answer a presence query about this node. ``done`` receives the result or a ``RelayError``."""

    def occupied(realm: str, name: str, occupied: bool) -> None:
        """Report that a channel gained its first member among all nodes, or lost its last."""


class IRemoteAdmin(Interface):
    """Handles admin requests forwarded by other nodes. ``Hub.remote_admin`` is None until a handler is installed."""

    def pull(message: Message, reply: Callable[[Message], object]) -> Callable[[], None]:
        """Run the admin operation in ``message``, and return a function that cancels it. Raises ``RelayError``."""


class ISignaling(Interface):
    """Signaling for peer-to-peer calls (``relay.nat.signaling``).

    ``Hub.signaling`` is None until the signaling service is created.
    """

    def pull(realm: str, session: str, message: Message, reply: Callable[[Message], object]) -> Callable[[], None]:
        """Handle a signaling request, and return a function that cancels it. Raises ``RelayError``.

        The message's name selects one of three actions: deliver an invitation, forward a signal to ``session``, or end
        a call for everyone except ``session``.
        """


class IRooms(Interface):
    """Receives game room traffic from other nodes. ``Hub.rooms`` is None on a node without rooms."""

    def told(node: NodeMask, realm: str, target: Target, message: Message) -> None:
        """Handle a one-way message for a local room or session.

        ``node`` identifies the sending node. It is a bitmask with one bit set.
        """

    def asked(realm: str, message: Message, reply: Callable[[Message], object]) -> None:
        """Handle a request from another node, and pass the response to ``reply``."""


class ISharedTables(Interface):
    """Small tables that are replicated to all nodes of a cluster.

    ``Hub.shared_tables`` is None on a standalone node.
    """

    def put(table: str, name: str, value: bytes) -> Awaitable[None]:
        """Store a value, and wait until a majority of the nodes has it. Raises ``RelayError``."""

    def want(table: str, name: str, value: bytes | None) -> None:
        """Store a value in the background, retrying after failures. A value of None deletes the entry.

        Raises ``Full``.
        """
