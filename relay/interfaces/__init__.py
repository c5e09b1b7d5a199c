"""The zope interfaces through which relay's packages and plugins call each other.

This module defines the interfaces for authenticators, procedure providers and node discovery. It also re-exports the
public interfaces of its submodules:

    transport       between a client connection and the core
    storage         between the core and the stores
    records         the values that the core and the stores exchange
    last_runs       how the stores record a schedule's last run
    slot_commands   the commands in the Raft log of a slot (a storage shard)
    backup_records  the format in which stored data is imported into a cluster
    cluster         between the core and other nodes
    links           what the core and the routing between nodes know of the links
    link_version    the version of what nodes tell each other, and the handling of incompatible nodes
    raft            Raft groups, their state machines and transport, and elections
    capacity        the limits that all realms share, and when they become a problem
    space           who may still write to a store that is filling up
    problems        the conditions of a node that an operator should know about
    plugin          plugins, and the node API available to them
    typed           makes an interface, and ``implementer``, understood by type checkers
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any

from zope.interface import Attribute, Interface

from relay.interfaces.cluster import ILocalNode as ILocalNode
from relay.interfaces.cluster import IQueueRouting as IQueueRouting
from relay.interfaces.cluster import IRemoteAdmin as IRemoteAdmin
from relay.interfaces.cluster import IRooms as IRooms
from relay.interfaces.cluster import ISharedTables as ISharedTables
from relay.interfaces.cluster import ISignaling as ISignaling
from relay.interfaces.plugin import IConnectableNode as IConnectableNode
from relay.interfaces.plugin import ICountingNode as ICountingNode
from relay.interfaces.plugin import INode as INode
from relay.interfaces.plugin import IRelayPlugin as IRelayPlugin
from relay.interfaces.raft import ICandidacy as ICandidacy
from relay.interfaces.raft import IElections as IElections
from relay.interfaces.raft import IFileReplicaMachine as IFileReplicaMachine
from relay.interfaces.raft import INodeTransport as INodeTransport
from relay.interfaces.raft import IRaftGroup as IRaftGroup
from relay.interfaces.raft import IRaftReceiver as IRaftReceiver
from relay.interfaces.raft import IStateMachine as IStateMachine
from relay.interfaces.storage import IEventHistory as IEventHistory
from relay.interfaces.storage import IHistory as IHistory
from relay.interfaces.storage import ILastValues as ILastValues
from relay.interfaces.storage import IPresence as IPresence
from relay.interfaces.storage import IQueueStore as IQueueStore
from relay.interfaces.storage import IRunHistory as IRunHistory
from relay.interfaces.storage import ISessionStore as ISessionStore
from relay.interfaces.storage import ISharedHistory as ISharedHistory
from relay.interfaces.transport import IAdmission as IAdmission
from relay.interfaces.transport import IConnection as IConnection
from relay.interfaces.transport import IPeer as IPeer
from relay.interfaces.typed import implementer as implementer

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.errors import RelayError
    from relay.wire.handshake import Hello
    from relay.wire.message import Message


class IAuthenticator(Interface):
    """An authentication method. The node tries its authenticators in order for each handshake."""

    name: str = Attribute("Label in logs, metrics and ``Identity.method``.")

    def authenticate(hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity | None] | None:
        """Authenticate a client from its hello. Must not block.

        Returns:
            The client's identity, or None to let the next authenticator try. May be an awaitable.

        Raises:
            Unauthenticated: The credentials are invalid. No further authenticator is tried.
            Expired: The credentials have expired. No further authenticator is tried.
            AuthUnavailable: The credentials cannot be checked at the moment.
        """


class IResponder(Interface):
    """Sends the response to one call.

    The call is completed by ``fail``, or by a ``reply`` without ``more``. Any later replies and failures are ignored.
    """

    done: bool = Attribute("True once the call has been answered, cancelled or timed out.")
    on_cancel: Callable[[], None] | None = Attribute("Called once if the caller cancels, disconnects or times out.")

    def reply(body: bytes, codec: int, more: bool = False, fields: dict[int, Any] | None = None) -> None:
        """Send a reply. If ``more`` is true, this is a partial reply and further replies will follow."""

    def fail(error: RelayError) -> None:
        """Complete the call with an error."""


class ILocalProvider(Interface):
    """A procedure provider that runs inside this node."""

    def pull(session: Any, message: Message, answer: IResponder) -> None:
        """Start handling a call. Must return promptly and never raise; slow work continues in the background."""

    def push(session: Any, message: Message) -> None:
        """Handle a one-way message. Raises ``RelayError`` to reject it."""


class IDirectory(Interface):
    """Receives notifications when this node's subscriptions, users or providers change.

    A cluster uses this information to route messages to the node.
    """

    def channel_interest(realm: str, name: str, interested: bool) -> None:
        """Report that a channel or pattern gained its first local subscriber, or lost its last."""

    def user_interest(realm: str, user: str, interested: bool) -> None:
        """Report that a user's first local session started, or the last one ended."""

    def providers_changed(realm: str, procedure: str, providers: int, policy: str) -> None:
        """Report that the number of local providers of a procedure changed."""


class IRegistry(Interface):
    """A source of addresses for node discovery.

    The source does not have to be trustworthy, because discovered nodes must still authenticate.
    """

    def start(port: int, found: Callable[[Iterable[str]], object]) -> None:
        """Start discovering nodes, and continue until ``stop``.

        Args:
            port: The port on which this node accepts links, to be advertised. With 0, nothing is advertised.
            found: Called with ``HOST:PORT`` addresses whenever they are discovered. Addresses may be repeated, and may
                include this node's own.
        """

    def stop() -> None:
        """Stop discovering nodes."""
