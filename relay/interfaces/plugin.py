"""Code of applications in the node, as interfaces: what a plugin has, and what it may do; part of ``relay.interfaces``.

``docs/node.md`` has samples.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from zope.interface import Attribute, Interface

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.wire.events import History
    from relay.wire.message import Message


class INode(Interface):
    """What handlers and plugins may do with the node that they run in: the same as a client with every permission.

    All methods are called in the reactor's thread. ``session`` is the core's ``Session``; the messages are made by the
    caller, ``sender`` and ``seq`` are stamped by the node.
    """

    def push_session(session: Any, message: Message) -> None:
        """Send a push to one session, also to one that waits to be resumed. Raises ``NoReceiver`` when it has ended."""

    def pull_session(session: Any, message: Message, deadline_s: float | None) -> Deferred[Message]:
        """Ask one session. Fires with its final reply, or fails with the ``RelayError`` that it answered, with
        ``DeadlineExceeded`` or ``ConnectionClosed``. ``deadline_s`` None: the configured default. Cancelling the
        Deferred sends a cancel.
        """

    def push_user(realm: str, user: str, device: str, message: Message) -> tuple[int, int]:
        """Send a push to a user's sessions, or to one ``device``; how many were addressed, reached (a node: 1)."""

    def publish(realm: str, message: Message) -> Any:
        """Publish; how many sessions on this node it reached.

        ``publish(channel, value, realm="default", sender=None, codec=None, flags=(), **fields)``: a value, as clients
        publish it, with ``ttl_ms``, ``conflation_key``, ``tags`` and the like; ``sender``: the session in whose name. A
        Deferred for the number.

        ``publish(realm, message)``: on the channel ``message.name``. The number; awaitable where the publication has to
        be stored first."""

    def history(
        channel: str, after: int = 0, before: int = 0, since_time: int = 0, limit: int = 100, backwards: bool = False,
        realm: str = "default",
    ) -> Deferred[History]:  # fmt: skip
        """Read what was published on a channel that keeps history, as clients do: ``events``, ``epoch``, ``first``,
        ``last``, ``next``. Fails with ``Unsupported`` for one that keeps none."""

    def operate(operation: str, request: Mapping[str, Any], realm: str = "") -> Deferred[Any]:
        """Do what an operator may: an operation of ``relay.admin.schema.catalog`` by its name, with the fields of its
        request; its reply, a struct. ``await node.operate("session.end", {"user": "ann"})``. ``realm`` '': all of them,
        or ``default`` where it has to be one. It is begun at once, also when nobody awaits it; fails with
        ``RelayError``."""

    def bind(session: Any, user: str) -> None:
        """Bind a session to a user, to another one, or with '' unbind it. Raises ``RelayError`` when it may not be:
        ``Conflict`` for a device that the user has already, ``LimitExceeded``, ``NoReceiver`` for one that has ended.
        """

    def subscribe(session: Any, channel: str, role: str = "") -> None:
        """Make a session a member of a channel or pattern. Raises ``BadName``, ``LimitExceeded``, ``NoReceiver``."""

    def unsubscribe(session: Any, channel: str) -> bool:
        """End a session's membership; False when there was none."""

    def subscribe_user(realm: str, user: str, channel: str, role: str = "") -> None:
        """Make a user a member of a channel or pattern: all sessions, present and future, while this node runs.
        Raises ``BadName``, ``LimitExceeded``."""

    def unsubscribe_user(realm: str, user: str, channel: str) -> bool:
        """End a user's membership; False when there was none."""


class IRelayPlugin(Interface):
    """Application code in the node. All attributes but ``name`` are optional: the ones present are used.

    ``session`` is the core's ``Session`` (``id``, ``realm``, ``user``, ``device``), ``message`` a ``Message`` (make a
    new one to rewrite it). A method may be plain or ``async``; one that raises refuses that one message
    (``refused``, or the ``RelayError`` it raised) and is counted.

    ===================================================  ==========================================================
    ``routes() -> Iterable[object]``                     instances whose methods become procedures (``relay.app``)
    ``start(node)``, ``stop()``                          the node runs; the node stops
    ``accept(peer)``                                     before the hello; raise to refuse
    ``authenticate(hello, peer) -> Identity | None``     as ``IAuthenticator``
    ``session_started(session)``                         after the welcome; also ``session_resumed(session)`` and
                                                         ``session_ended(session, reason)``
    ``session_lost(session, reason)``                    its connection is gone; it is resumed, or ends
    ``before_message(session, message) -> Message``      every session frame; may rewrite it
    ``after_message(session, message)``                  it was routed
    ``before_subscribe(session, name, options)``         raise to refuse
    ``before_publish(session, message) -> Message``      may rewrite it
    ``tick(now_s)``                                      once a second, or every ``tick_s``, an attribute
    ===================================================  ==========================================================
    """

    name: str = Attribute("Label in logs, metrics and errors.")
