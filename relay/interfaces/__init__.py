"""The zope interfaces through which relay's packages, and plugins, call each other.

This module defines the interfaces of authenticators, procedure providers and discovery, and re-exports the public ones
of its submodules:

    transport   between a client connection and the core
    storage     between the core and the stores; ``records`` has the values that they exchange
    cluster     between the core and other nodes
    raft        Raft groups, their state machines and links, and elections
    plugin      plugins, and what they may do with the node
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any

from zope.interface import Attribute, Interface

from relay.interfaces.cluster import ILocalNode as ILocalNode
from relay.interfaces.cluster import IQueueRouting as IQueueRouting
from relay.interfaces.cluster import IRemoteAdmin as IRemoteAdmin
from relay.interfaces.cluster import IRemoteNodes as IRemoteNodes
from relay.interfaces.cluster import IRooms as IRooms
from relay.interfaces.cluster import ISharedTables as ISharedTables
from relay.interfaces.cluster import ISignaling as ISignaling
from relay.interfaces.plugin import INode as INode
from relay.interfaces.plugin import IRelayPlugin as IRelayPlugin
from relay.interfaces.raft import ICandidacy as ICandidacy
from relay.interfaces.raft import IElections as IElections
from relay.interfaces.raft import IFileBackedStateMachine as IFileBackedStateMachine
from relay.interfaces.raft import IRaftGroup as IRaftGroup
from relay.interfaces.raft import IRaftReceiver as IRaftReceiver
from relay.interfaces.raft import IRaftTransport as IRaftTransport
from relay.interfaces.raft import IStateMachine as IStateMachine
from relay.interfaces.storage import IEventHistory as IEventHistory
from relay.interfaces.storage import IHistory as IHistory
from relay.interfaces.storage import ILastValues as ILastValues
from relay.interfaces.storage import IPresence as IPresence
from relay.interfaces.storage import IQueueStore as IQueueStore
from relay.interfaces.storage import ISessionStore as ISessionStore
from relay.interfaces.storage import ISharedHistory as ISharedHistory
from relay.interfaces.transport import IAdmission as IAdmission
from relay.interfaces.transport import IConnection as IConnection
from relay.interfaces.transport import IPeer as IPeer

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.errors import RelayError
    from relay.wire.handshake import Hello
    from relay.wire.message import Message


class IAuthenticator(Interface):
    """One way to find out who a hello speaks for; several are asked in order."""

    name: str = Attribute("Label in logs, metrics and ``Identity.method``.")

    def authenticate(hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity | None] | None:
        """The identity; None: not mine, ask the next. Raises ``Unauthenticated`` or ``Expired`` to refuse for good,
        ``AuthUnavailable`` when it cannot tell now. Must not block."""


class IResponder(Interface):
    """The way back for one pull. Exactly one of a final ``reply`` or ``fail`` counts; later ones are ignored."""

    done: bool = Attribute("True once answered, cancelled or out of time.")
    on_cancel: Callable[[], None] | None = Attribute("Called once when the caller cancels, leaves, or time is up.")

    def reply(body: bytes, codec: int, more: bool = False, fields: dict[int, Any] | None = None) -> None:
        """An answer; with ``more`` a progressive one, others follow."""

    def fail(error: RelayError) -> None:
        """The end, as an error."""


class ILocalProvider(Interface):
    """A procedure's provider that is code in this node."""

    def pull(session: Any, message: Message, answer: IResponder) -> None:
        """Start answering. Must return soon and never raise; an asynchronous handler goes on by itself."""

    def push(session: Any, message: Message) -> None:
        """Take a message that wants no answer. Raises ``RelayError`` to refuse it."""


class IDirectProvider(ILocalProvider):
    """One whose pulls may need nothing but their bodies."""

    def direct(bytes_max: int) -> Callable[[bytes, int], object] | None:
        """What stands for ``pull`` where it has no flags, and no field but a deadline; None: nothing does. It is given
        body and codec, and never raises. It returns the raw answer, of ``bytes_max`` bytes at most, or a function that
        must be called at once with session and ``IResponder``, and goes on as ``pull``."""


class IDirectory(Interface):
    """Who is interested, on this node and (in a cluster) on others. One node: nothing to tell."""

    def channel_interest(realm: str, name: str, interested: bool) -> None:
        """The first member of a channel or pattern on this node came, or the last went."""

    def user_interest(realm: str, user: str, interested: bool) -> None:
        """The first session of a user on this node came, or the last went."""

    def providers_changed(realm: str, procedure: str, providers: int, policy: str) -> None:
        """The number of providers of a procedure on this node changed."""


class IRegistry(Interface):
    """Where other nodes may be. What it says need not be true: a node that is found proves that it belongs."""

    def start(port: int, found: Callable[[Iterable[str]], object]) -> None:
        """Look, and go on looking. ``found`` takes addresses, ``HOST:PORT``, each time that they are seen, this node's
        own too. ``port``: where this node takes links, for others to find; 0: it only looks."""

    def stop() -> None:
        """Look no more."""


# Former names, kept for compatibility.
IAnswer = IResponder
ICalls = ISignaling
IElsewhere = IRemoteNodes
IFiledMachine = IFileBackedStateMachine
IGate = IAdmission
IHere = ILocalNode
IOperators = IRemoteAdmin
IQueueNodes = IQueueRouting
IShared = ISharedTables
