"""The plugin interface, and the node API available to plugins. ``relay.interfaces`` re-exports both.

``docs/guides/plugins.md`` has examples.
"""

# mypy: disable-error-code="empty-body"

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypedDict, Unpack, overload

from zope.interface import Attribute, Interface

from relay.interfaces.typed import TypedInterface, ZopeInterface

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.client import Changed, Client, ClientOptions
    from relay.config.auth import Permit
    from relay.errors import RelayError
    from relay.wire.events import Event, History
    from relay.wire.message import Message


class ConnectSettings(TypedDict, total=False):
    """The arguments of ``IConnectableNode.connect``."""

    realm: str
    user: str
    permissions: Permit | Mapping[str, Any] | None
    options: ClientOptions | None
    on_state: Callable[[Changed], object] | None
    on_gap: Callable[[int], object] | None
    on_notice: Callable[[str, RelayError], object] | None
    on_unclaimed: Callable[[Event], object] | None
    on_recovered: Callable[[str, bool], object] | None


class _Publish(Protocol):
    """The two forms of ``INode.publish``."""

    @overload
    def __call__(self, realm: str, message: Message) -> Any: ...

    @overload
    def __call__(
        self,
        channel: str,
        value: Any = b"",
        *,
        realm: str = "default",
        sender: Any = None,
        codec: str | int | None = None,
        flags: Iterable[str] = (),
        **fields: Any,
    ) -> Deferred[int]: ...


class INode(TypedInterface, metaclass=ZopeInterface):
    """The node API for handlers and plugins. It acts like a client that has all permissions.

    Call all methods from the reactor thread. ``session`` is the core's ``Session``. You build the messages, and the
    node sets their ``sender`` and ``seq``.
    """

    def push_session(self, session: Any, message: Message) -> None:
        """Send a one-way message to a session, even one that is disconnected and waiting to be resumed.

        Raises:
            NoReceiver: The session has ended.
        """

    def call_session(self, session: Any, message: Message, deadline_s: float | None) -> Deferred[Message]:
        """Call a procedure on one session.

        Args:
            deadline_s: Timeout in seconds, or None for the configured default.

        Returns:
            A Deferred that fires with the final reply. It fails with the ``RelayError`` that the client sent, with
            ``DeadlineExceeded`` or with ``ConnectionClosed``. Cancelling it cancels the call.
        """

    def pull_session(self, session: Any, message: Message, deadline_s: float | None) -> Deferred[Message]:
        """Call a procedure on one session. This is an alias of ``call_session``."""

    def push_user(self, realm: str, user: str, device: str, message: Message) -> tuple[int, int]:
        """Send a one-way message to all of a user's sessions, or only to the session of ``device`` if that is given.

        This does not wait for other nodes and workers. To learn whether the user was reached, use
        ``await node.push_user_and_count(realm, user, device, message)``, which counts the sessions in all processes.

        Returns:
            Two numbers: the sessions to which the message was addressed, and the sessions that it reached. Each other
            node to which the message is forwarded counts as one session. With ``store.kind: redis``, those nodes are
            not known yet, so they are not counted.
        """

    if TYPE_CHECKING:
        # As a method with overloads, mypy-zope would require both forms of every implementation.
        @property
        def publish(self) -> _Publish:
            """Publish a value on a channel, or a message in a realm."""

    else:
        # Other implementations need to accept only this form.
        def publish(self, realm: str, message: Message) -> Any:
            """Publish a message, and return the number of sessions it reached on this node.

            This method can be called in two ways.

            ``publish(channel, value, realm="default", sender=None, codec=None, flags=(), **fields)`` publishes a value
            as a client would, and returns a Deferred. ``fields`` are options such as ``ttl_ms``, ``conflation_key`` and
            ``tags``. ``sender`` is the session to show as the sender.

            ``publish(realm, message)`` publishes on the channel ``message.name``. It returns the number directly, or
            an awaitable if the publication must be stored first.
            """

    def history(
        self,
        channel: str,
        after: int = 0,
        before: int = 0,
        since_time: int = 0,
        limit: int = 100,
        backwards: bool = False,
        realm: str = "default",
    ) -> Deferred[History]:
        """Read a page of a channel's history, as a client would.

        Returns:
            A Deferred that fires with a ``History`` (``events``, ``epoch``, ``first``, ``last`` and ``next``). It fails
            with ``Unsupported`` if the channel has no history.
        """

    def operate(self, operation: str, request: Mapping[str, Any], realm: str = "") -> Deferred[Any]:
        """Run an admin operation, for example ``await node.operate("session.end", {"user": "ann"}, "acme")``.

        The operation starts immediately, even if you do not await it.

        Args:
            operation: The name of an operation in ``relay.admin.schema.catalog``.
            request: The fields of its request.
            realm: The only realm in which it may act. If this is "" or "*", the request's field ``realm`` decides.
                Without either, an operation on sessions or tokens acts in all realms, and any other in ``default``.

        Returns:
            A Deferred that fires with the response struct, or fails with ``RelayError``.
        """

    def bind(self, session: Any, user: str) -> None:
        """Associate a session with ``user``, replacing its current user. Pass "" to remove the association.

        Raises:
            Conflict: The user already has a session for this device.
            LimitExceeded: The binding would exceed a limit.
            NoReceiver: The session has ended.
        """

    def subscribe(self, session: Any, channel: str, role: str = "") -> None:
        """Subscribe a session to a channel or pattern. Raises ``BadName``, ``LimitExceeded`` or ``NoReceiver``."""

    def unsubscribe(self, session: Any, channel: str) -> bool:
        """Unsubscribe a session. Return False if it was not subscribed."""

    def subscribe_user(self, realm: str, user: str, channel: str, role: str = "") -> None:
        """Subscribe all current and future sessions of a user to a channel or pattern.

        A cluster or the Redis store keeps the subscription, as does a single node with the SQLite store.
        Otherwise it lasts until this node stops.

        Raises ``BadName`` or ``LimitExceeded``.
        """

    def unsubscribe_user(self, realm: str, user: str, channel: str) -> bool:
        """Undo ``subscribe_user``. Return False if the user was not subscribed."""


class IConnectableNode(INode, metaclass=ZopeInterface):
    """The node that relay passes to plugins, handlers and rooms: an ``INode`` that can also open clients.

    It is a separate interface, so that a test's own ``INode`` does not have to provide ``connect``.
    """

    # In a derived interface, mypy-zope expects no ``self``, but it understands one.
    def connect(self, **settings: Unpack[ConnectSettings]) -> Deferred[Client]:  # type: ignore[misc]
        """Open the ordinary client, connected in process: ``client = await node.connect()``.

        The client works until you close it or the node has stopped its plugins. Hooks do not run for it.

        Args:
            settings: ``realm`` is the realm to join, by default ``default``. ``user`` is the user that others see and
                can address. ``permissions`` is a ``Permit``, or a dictionary as in the configuration; without it, the
                client may do everything in its realm. ``options``, ``on_state``, ``on_gap``, ``on_notice``,
                ``on_unclaimed`` and ``on_recovered`` are as for any client.

        Returns:
            A Deferred that fires with the ``Client``. It fails with ``ConfigError`` or ``BadName`` if a setting is
            invalid, and with ``Unavailable`` if the node is not running.
        """


class ICountingNode(IConnectableNode, metaclass=ZopeInterface):
    """The same node, with one more method that a test's own ``IConnectableNode`` does not have to provide."""

    async def push_user_and_count(  # type: ignore[misc]  # as above
        self, realm: str, user: str, device: str, message: Message
    ) -> tuple[int, int]:
        """Like ``push_user``, but wait for the other nodes and workers to count the sessions that it reached."""


class IRelayPlugin(Interface):
    """Application code that runs inside the node. Only ``name`` is required; define the hooks that you need.

    ``session`` is the core's ``Session`` (with ``id``, ``realm``, ``user`` and ``device``). ``message`` is a
    ``Message``; to rewrite it, return a new one. Hooks may be plain or ``async``. If a hook raises an exception, the
    error is counted and only the current message is rejected. If the exception is a ``RelayError``, the client receives
    that error. Otherwise it receives the error ``refused``.

        routes() -> Iterable[object]                  returns objects whose methods become procedures (relay.app)
        start(node), stop()                           called when the node starts and stops
        accept(peer)                                  called before the handshake; raise to reject
        authenticate(hello, peer) -> Identity | None  see IAuthenticator
        session_started(session)                      called after the welcome
        session_lost(session, reason)                 the connection dropped; the session will resume or end
        session_resumed(session)                      the client reconnected
        session_ended(session, reason)                the session ended
        before_message(session, message) -> Message   called for every session frame; may rewrite it
        after_message(session, message)               called after the message was routed
        before_read(session, channel)                 raise to keep the session from reading the channel in any way
        before_publish(session, message) -> Message   may rewrite the publication
        tick(now_s)                                   called every second, or every self.tick_s seconds if that is set

    A plugin may set the attribute ``message_names`` to a list of patterns. ``before_message``, ``before_publish`` and
    ``after_message`` are then called only for publications, one-way messages and calls whose names match a pattern.

    ``before_read`` needs the attribute ``read_names``, which lists the patterns of the channels that it guards.
    """

    name: str = Attribute("Label in logs, metrics and errors.")
