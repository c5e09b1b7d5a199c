"""The border between a node's core and the other nodes, as interfaces; part of ``relay.interfaces``.

core ── IElsewhere ─▶ links, or whatever else passes messages ── IHere ─▶ core of another node
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zope.interface import Attribute, Interface

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.errors import RelayError
    from relay.wire.internode import Done, MessageOrigin, NodeInfo, PresenceQuery, QueueRequest, Target
    from relay.wire.message import Message


class IStartupSync(Interface):
    """The first moments of a node, in which it does not know the others yet."""

    over: bool = Attribute("Whether clients may be served.")

    def after(function: Callable[[], object]) -> None:
        """``function()`` when it is over, which it is not yet."""


class IRemoteNodes(Interface):
    """The other nodes, as the core sees them; ``Hub.elsewhere`` is None on a node on its own.

    What is sent arrives in order, behind what ``IDirectory`` was told before, or is lost with the link. Methods with
    ``done`` say how many nodes are concerned; 0: none, and it is never called; else it is, once, later.
    """

    node: int = Attribute("This node's number on its links.")
    reports: bool = Attribute("Whether this node reports what concerns all, such as occupied channels: one does.")
    meeting: IStartupSync = Attribute("Whether they are known yet.")
    grouped: bool = Attribute("Whether another node has members of a group.")

    def publish(realm: str, event: Message, sender: Any, done: Done | None, mark: str = "") -> int:
        """``event`` to the members of its channel. ``sender`` is slowed down where a node takes less than is sent.
        ``mark``: the ``way`` of a target. Any: core's Session, or None."""

    def tell(realm: str, target: Target, message: Message, sender: Any, done: Done | None) -> int:
        """``message`` to whom ``target`` says."""

    def push(realm: str, user: str, stamp: bytes, frame: bytes) -> bool:
        """``tell`` for the lane: a push to ``user`` that wants no answer, as a binary frame without its sender, whose
        fields are ``stamp``. False: nothing was done, as no node has the user or one needs a closer look."""

    def others() -> Sequence[NodeInfo]:
        """The other nodes, also those that were lost a moment ago."""

    def groups(realm: str, name: str) -> dict[str, tuple[int, ...]]:
        """The groups that a publication to ``name`` goes to, each with the nodes that have members, as bits."""

    def find(realm: str, target: Target, passed: int = 0) -> int:
        """The nodes on which ``target`` is, as bits; 0: none. ``passed``: those that have said it is not there."""

    def choose(realm: str, name: str, own: tuple[str, int, int] | None, message: Message, passed: int) -> int:
        """The node whose provider answers a pull, as a bit; 0: this one, or nobody. ``own``: as ``Procedures.offer``;
        ``passed``: nodes that have none after all."""

    def policy(realm: str, name: str) -> str:
        """By which policy other nodes provide ``name``; '' when they do not."""

    def prevails(realm: str, name: str) -> bool:
        """Whether a node with a larger number provides ``name``: of two that want it alone at once, that one has it."""

    def pull(
        node: int, realm: str, target: Target, message: Message, sender: Any, heard: Callable[[Message | None], object]
    ) -> Callable[..., None]:
        """Ask on ``node``: ``heard`` gets each reply, or None when the node is lost. Returns what takes it back, and,
        called with a message, sends that as the next part of the pull. Where ``knows`` says no to ``PARTS``, pulls have
        one part."""

    def when_told(function: Callable[[], object]) -> None:
        """``function()`` when the other nodes know all that ``IDirectory`` was told, or after a short time."""

    def expect(
        realm: str, user: str, device: str, refuse: bool, function: Callable[[RelayError | None], object]
    ) -> None:
        """``when_told``, with ``user`` as if a session were here already; ``function`` begins it, or does not. Sessions
        of the same ``device`` ('': it has no name) on other nodes end; with ``refuse`` they make an error of it."""

    def moved(session: str, here: bool) -> None:
        """Whether the session with that id is here, though the id names another node."""

    def knows(what: str) -> bool:
        """Whether all other nodes know ``what``, which earlier versions of relay do not."""

    def crowded(node: int) -> bool:
        """Whether so much waits for ``node`` that what can wait should."""

    def ask(
        question: PresenceQuery, done: Callable[[Callable[[], Sequence[Any]], int], object]
    ) -> int:
        """What gives the answers of the other nodes, as they are when it is called, and how many did not answer."""

    def watched(realm: str, name: str, watched: bool) -> None:
        """Whether ``joined`` and ``left`` of a channel or pattern are wanted here."""

    def members(realm: str, name: str) -> Sequence[Any]:
        """Those on other nodes of a channel that is watched here, as its watchers know them."""

    def occupied(realm: str, name: str, occupied: bool) -> bool:
        """A channel (``$user.NAME``: a user) has its first member here, or none; False when other nodes have some."""


class IQueueRouting(Interface):
    """The nodes of a cluster as its queues see them, this one too. Each queue has one node that leads it."""

    def leader(realm: str, queue: str) -> int:
        """The node that leads the queue of that stored name, as far as known; 0: none does."""

    def leads(realm: str, queue: str) -> bool:
        """Whether this node does, and knows what is in it."""

    def ask(node: int, realm: str, ask: QueueRequest, message: Message) -> bool:
        """``message`` of a session here to ``node``; False: it cannot be reached."""

    def tell(node: int, session: str, message: Message) -> None:
        """An answer, or a message of a queue, to a session of ``node``; lost when that cannot be reached."""


class ILocalNode(Interface):
    """This node's core, as other nodes see it."""

    source: MessageOrigin = Attribute("Told whose message is being carried out.")
    lane: Callable[..., tuple[int, int]] | None = Attribute("``arrive`` of the compiled code, with its ``Lane``.")

    def publish(realm: str, event: Message) -> int:
        """``event`` to the members of its channel; how many it reached."""

    def tell(realm: str, target: Target, message: Message) -> tuple[int, int] | Deferred[int]:
        """``message`` to whom ``target`` says: addressed and reached; later where it is stored first."""

    def pull(realm: str, target: Target, message: Message, reply: Callable[[Message], object]) -> Callable[..., None]:
        """Have somebody here answer; returns what takes the pull back, or the next part of one that has parts. Raises
        ``RelayError``."""

    def devices() -> Iterator[tuple[str, str, str, str]]:
        """Realm, user, name and age (as in the target ``older``) of the devices with a session."""

    def ask(question: PresenceQuery, done: Callable[[Any], None]) -> None:
        """Who is here; ``done`` may get a ``RelayError``."""

    def occupied(realm: str, name: str, occupied: bool) -> None:
        """The other nodes together have the first member of a channel or none any more, and this one has none."""


class IRemoteAdmin(Interface):
    """What other nodes may have done here for their operators; ``Hub.operators`` is None while nobody does it."""

    def pull(message: Message, reply: Callable[[Message], object]) -> Callable[[], None]:
        """Carry out the operation that ``message`` names, and has in its body; what stops it. Raises ``RelayError``."""

    def tell(realm: str, name: str, text: str) -> Deferred[int]:
        """The same for a node of an earlier version, with the request as JSON: how many sessions were changed."""


class ISignaling(Interface):
    """This node's sides of calls between clients (``relay.nat.signaling``); ``Hub.calls`` is None until it is made."""

    def pull(realm: str, session: str, message: Message, reply: Callable[[Message], object]) -> Callable[[], None]:
        """Ring, hand on to ``session``, or end a call for all but ``session``, as the message's name says; returns what
        stops it. Raises ``RelayError``."""


class IRooms(Interface):
    """This node's parts of rooms (``relay.core.rooms``); ``Hub.rooms`` is None on a node without."""

    def told(node: int, realm: str, target: Target, message: Message) -> None:
        """Something from ``node``, a bit, for a room here or for a session here."""

    def asked(realm: str, message: Message, reply: Callable[[Message], object]) -> None:
        """A question of another node."""


class ISharedTables(Interface):
    """Small tables that all nodes of a cluster have; ``Hub.shared`` is None on a node on its own."""

    def put(table: str, name: str, value: bytes) -> Awaitable[None]:
        """Have it on a majority of the nodes. Raises ``RelayError``."""

    def want(table: str, name: str, value: bytes | None) -> None:
        """The same some time later, whatever fails meanwhile; None: remove it. Raises ``Full``."""
