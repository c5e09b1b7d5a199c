"""Interfaces between a node's core and the other nodes. ``relay.interfaces`` re-exports them.

core ── IRemoteNodes ─▶ links or another message transport ── ILocalNode ─▶ core of another node
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zope.interface import Attribute, Interface

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.errors import RelayError
    from relay.interfaces.links import CallRoute, LinkRoute
    from relay.util.node_ids import NodeId, NodeMask
    from relay.wire.internode import Done, MessageOrigin, NodeInfo, PresenceQuery, QueueRequest, Target
    from relay.wire.message import Fields, Message


class IStartupSync(Interface):
    """The start-up phase in which a node waits to learn about the other nodes before it serves clients."""

    over: bool = Attribute("Whether the phase has finished, so that clients may be served.")

    def after(function: Callable[[], object]) -> None:
        """Call ``function`` when the phase finishes. Do not call this method once ``over`` is True."""


class IRemoteNodes(Interface):
    """The core's interface to the other nodes. ``Hub.remote_nodes`` is None on a standalone node.

    These names remain for compatibility. relay itself uses the private ``relay.core.internode.peers.Peers``.

    Messages arrive in the order in which they were sent. A node also receives all earlier changes to this node's
    subscriptions, users and providers (see ``IDirectory``) before it receives a message. Messages are lost if the link
    between the nodes fails.

    A set of nodes is represented as a bitmask with one bit per node.

    Methods that take a ``done`` callback return the number of nodes involved. If that is 0, ``done`` is never called.
    Otherwise it is called once, after the method has returned.
    """

    node: NodeId = Attribute("This node's number on its links.")
    reports: bool = Attribute("Whether this is the one node that reports cluster-wide events, like occupied channels.")
    meeting: IStartupSync = Attribute("The start-up synchronization with the other nodes.")
    grouped: bool = Attribute("Whether another node has members of a shared subscription.")

    def publish(realm: str, event: Message, sender: Any, done: Done | None, mark: str = "") -> int:
        """Forward ``event`` to the nodes with subscribers to its channel.

        Args:
            sender: The publishing ``Session``, or None. It is paused if a receiving node cannot keep up.
            mark: The trace ID. On the link, it is sent in the field ``way`` of the message's ``Target``.
        """

    def tell(realm: str, target: Target, message: Message, sender: Any, done: Done | None) -> int:
        """Send ``message`` to the recipients that ``target`` describes."""

    def event_route(realm: str, channel: str) -> LinkRoute | None:
        """Return a route with which the C fast path can forward publications, as ``publish`` would.

        Return None if no other node has subscribers to ``channel``.
        """

    def push_route(realm: str, user: str) -> LinkRoute | None:
        """Return a route with which the C fast path can forward messages to ``user``, as ``tell`` would.

        Return None if the user has no sessions on other nodes.
        """

    def call_route(
        node: NodeMask, realm: str, target: Target, sender: Any, plan: object, fields: Fields | None, is_only: bool
    ) -> CallRoute:
        """Return a route with which the C fast path can forward calls to ``node``, as ``pull`` would.

        ``plan``, ``fields`` and ``is_only`` are stored unchanged in the route; see ``CallRoute``.
        """

    def await_counts(nodes: NodeMask, done: Done) -> int:
        """Arrange for ``done`` to be called when ``nodes`` have reported how many sessions a message reached.

        Return the request number that the caller must send with the message.
        """

    def others() -> Sequence[NodeInfo]:
        """Return the other nodes, including recently lost ones."""

    def groups(realm: str, name: str) -> dict[str, tuple[NodeMask, ...]]:
        """Return the shared subscriptions that match channel ``name``.

        For each shared subscription, the result also identifies the nodes on which it has subscribers.
        """

    def find(realm: str, target: Target, passed: NodeMask = 0) -> NodeMask:
        """Return a bitmask of the nodes that host ``target``, or 0 if there are none.

        Args:
            passed: Bitmask of nodes to skip because they reported that they do not host the target.
        """

    def choose(realm: str, name: str, own: tuple[str, int, int] | None, message: Message, passed: NodeMask) -> NodeMask:
        """Choose the node that should handle a call.

        Args:
            own: This node's providers, as returned by ``ProcedureRouter.summarize_providers``.
            passed: Bitmask of nodes to skip because they turned out to have no provider.

        Returns:
            A bitmask that contains only the chosen node. It is 0 if this node was chosen or there is no provider.
        """

    def candidates(realm: str, name: str) -> NodeMask:
        """Return a bitmask of the other nodes that ``choose`` considers for a call without a label or key."""

    def policy(realm: str, name: str) -> str:
        """Return the load-balancing policy of the providers of procedure ``name`` on other nodes.

        Return "" if no other node provides the procedure.
        """

    def prevails(realm: str, name: str) -> bool:
        """Return whether a node with a higher number provides the procedure ``name``.

        If two nodes register an exclusive provider at the same time, the node with the higher number wins.
        """

    def pull(
        node: NodeMask,
        realm: str,
        target: Target,
        message: Message,
        sender: Any,
        on_reply: Callable[[Message | None], object],
    ) -> Callable[..., None]:
        """Forward a call to ``node``. ``on_reply`` receives each reply, or None if the node is lost.

        Returns:
            A function that controls the call. Without an argument, it cancels the call. With a message, it sends that
            message as the call's next part. Multi-part calls may be used only if ``knows(PARTS)`` is true.
        """

    def when_told(function: Callable[[], object]) -> None:
        """Call ``function`` once the other nodes have received all ``IDirectory`` updates made so far.

        If some node does not confirm this within a short timeout, ``function`` is called anyway.
        """

    def expect(
        realm: str, user: str, device: str, refuse: bool, function: Callable[[RelayError | None], object]
    ) -> None:
        """Announce that ``user`` is about to start a session, and call ``function`` once the other nodes know.

        ``function`` then decides whether to start the session. ``device`` is the session's device name, or "" if it has
        none.

        If the same device already has sessions on other nodes, those sessions are ended. If ``refuse`` is true, they
        are kept instead, and ``function`` receives an error.
        """

    def moved(session: str, here: bool) -> None:
        """Record whether this node hosts a session that started on another node.

        ``here`` is true when the session migrates to this node, and false when the session leaves this node or ends.

        A session is normally located by its ID, which names the node on which it started. A session that has migrated
        has to be tracked explicitly.
        """

    def knows(what: str) -> bool:
        """Return whether all other nodes support the feature ``what``. Nodes that run an older release may not."""

    def was_paused() -> bool:
        """Return whether this process has just resumed after being suspended or stalled.

        If so, the data that is waiting in its sockets may be out of date.
        """

    def crowded(node: NodeMask) -> bool:
        """Return whether the link to ``node`` is congested, so that non-urgent traffic should wait."""

    def ask(question: PresenceQuery, done: Callable[[Callable[[], Sequence[Any]], int], object]) -> int:
        """Send a presence query to the other nodes.

        ``done`` receives two arguments. The first is a function that returns the responses received so far. The second
        is the number of nodes that did not respond.
        """

    def watched(realm: str, name: str, watched: bool) -> None:
        """Start or stop receiving ``joined`` and ``left`` events for a channel or pattern."""

    def members(realm: str, name: str) -> Sequence[Any]:
        """Return the members that a watched channel has on other nodes, as those nodes have reported them."""

    def occupied(realm: str, name: str, occupied: bool) -> bool:
        """Report that a channel gained its first local member or lost its last.

        When a user comes online or goes offline, this is called with the channel name ``$user.NAME``.

        Returns:
            False if the channel has members on other nodes.
        """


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

    def supports(node: NodeId, feature: str) -> bool:
        """Return whether a node's version has a feature. A node that has not introduced itself is assumed to."""

    def was_paused_since(time_s: float) -> bool:
        """Return whether this process has been suspended at any point after the reactor time ``time_s``."""

    def ask(node: NodeId, realm: str, ask: QueueRequest, message: Message) -> bool:
        """Forward a local session's queue request to ``node``. Return False if the node is unreachable."""

    def tell(node: NodeId, session: str, message: Message) -> None:
        """Send a reply or a delivery to a session on ``node``. It is dropped if the node is unreachable."""


class ILocalNode(Interface):
    """The interface through which other nodes reach this node's core."""

    source: MessageOrigin = Attribute("Set by the caller to the origin of the message that is being handled.")
    lane: Callable[..., tuple[int, int]] | None = Attribute("The C fast path's ``arrive``, bound to its ``Lane``.")

    def publish(realm: str, event: Message) -> int:
        """Deliver ``event`` to the local subscribers of its channel, and return how many of them received it."""

    def tell(realm: str, target: Target, message: Message) -> tuple[int, int] | Deferred[int]:
        """Deliver ``message`` to ``target``.

        Return two numbers: the sessions to which the message was addressed, and the sessions that it reached. If the
        message must be stored first, return a Deferred instead.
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

    def fenced() -> bool:
        """Return whether this node is filtering out late messages to or from a session that has migrated.

        A stalled link may deliver such messages after the migration has finished. They would be duplicates or out of
        order.

        The C fast path (``lane``) cannot filter those messages, so it must not be used while this is true.
        """

    def devices() -> Iterator[tuple[str, str, str, str, bool]]:
        """Yield a tuple for each device that has a session on this node.

        The tuple holds the realm, the user, the device name, the session's age and whether the client is connected.

        The age is a sortable string, as returned by ``relay.core.internode.outbound.age_of``.
        """

    def ask(question: PresenceQuery, done: Callable[[Any], None]) -> None:
        """Answer a presence query about this node. ``done`` receives the result or a ``RelayError``."""

    def occupied(realm: str, name: str, occupied: bool) -> None:
        """Report that a channel gained its first member among all nodes, or lost its last."""


class IRemoteAdmin(Interface):
    """Handles admin requests forwarded by other nodes. ``Hub.remote_admin`` is None until a handler is installed."""

    def pull(message: Message, reply: Callable[[Message], object]) -> Callable[[], None]:
        """Run the admin operation in ``message``, and return a function that cancels it. Raises ``RelayError``."""

    def tell(realm: str, name: str, text: str) -> Deferred[int]:
        """Run a JSON admin request from a node that runs an older version of relay.

        Returns a Deferred that fires with the number of sessions changed.
        """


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
