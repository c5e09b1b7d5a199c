"""What the core and other nodes say to each other about a message, apart from the message itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from relay.errors import RelayError
from relay.wire.audience import Audience

USER: Final = 1
SESSION: Final = 2
ALL: Final = 3
KEPT: Final = 4
WATCHERS: Final = 5
OPERATE: Final = 6
PROCEDURE: Final = 7
DEVICE: Final = 8
OLDER: Final = 9
CHOSEN: Final = 10
GROUP: Final = 11
COMMANDS: Final = 12
TAKE: Final = 13
MARK: Final = 14
MARKED: Final = 15
FRAME_OF: Final = 16
OFFER: Final = 17
BEHIND: Final = 18
ARRIVED: Final = 19
DIRECT: Final = 24
ROOM: Final = 40
TO_NODES: Final = frozenset((PROCEDURE, GROUP, TAKE, MARK, MARKED, FRAME_OF, OFFER, DIRECT, ROOM))
"""Their targets name the nodes, as bits."""


class Target(msgspec.Struct, array_like=True, frozen=True):
    """To whom on another node a message goes.

    =========  ====================================================================================================
    what       whom
    =========  ====================================================================================================
    user       the sessions of the user ``name``, or with ``device`` that one
    session    the session ``name``, if the sender (``user``, with the patterns ``may``) may push to its user
    all        every session of the realm
    kept       a channel with history: store the publication, then deliver it
    watchers   ``joined`` or ``left``: who is told of the members of its channel
    operate    a pull: carry out the operation ``name`` of ``relay.admin``, as ``remote_requests`` says. Told, for
               earlier versions: no message, change sessions there with the request ``text``
    procedure  a provider of the procedure ``name``
    device     no message: ``device`` of the user ``name`` begins a session elsewhere. Close the one here; with ``text``
               only say whether it is connected
    chosen     those members of the channel ``name`` for whom ``audience`` is true
    group      one member of the group ``name``
    commands   the client of the session ``name`` has sent the message's body to another node; ``text`` proves it
    older      no message: it has one elsewhere that began as ``text`` says (time and id). Close an older one here
    take       a pull: hand over the session that the message names (``relay.core.sessions.migration``)
    mark       no message: the session ``name`` moves from the node where ids begin with ``text`` to the one that asks:
               say ``marked`` to both
    marked     no message: what comes behind this from the speaker goes to the new place of the session ``name``
    frame_of   the client of the session ``name``, which was here, has sent this: it is about a pull that still is
    offer      no message: take the session ``name`` over, its node is about to stop; without a name only say whether
               yours goes on
    room       between the room ``name`` and the session ``text``; a pull: about rooms (``relay.core.rooms``)
    direct     a pull: a step of a call between two clients, for the session ``text`` (``relay.nat.signaling``)
    behind     no message: answer when the sessions have left that are about to (``migration.barrier``)
    arrived    no message: answer when those have arrived that are about to
    =========  ====================================================================================================

    ``deadline_ms``: of a pull. ``node``: to which nodes, as bits; only the speaker needs it. ``audience``: of ``kept``,
    too. ``watchers`` with a ``text``: the member has moved, who knows that is not told. ``way``: somebody follows the
    message, and knows it by that on all nodes. ``move``: which move of the session is meant.
    """

    what: int
    name: str = ""
    device: str | None = None
    user: str = ""
    may: tuple[str, ...] = ()
    text: str = ""
    deadline_ms: int = 0
    node: int = 0
    audience: Audience | None = None
    way: str = ""
    move: str = ""


ERRANDS: Final = "errands"
"""What a node says that it knows when others can have it carry out operations."""
PARTS: Final = "parts"
"""Likewise when it takes pulls in parts."""
CALLS: Final = "calls"
"""Likewise when it takes the target ``direct``."""
SESSIONS: Final = "sessions"
"""Likewise when its groups of slots keep stored sessions."""
LED: Final = "led"
"""Likewise when histories in memory are on the leaders of groups."""
ORDER: Final = "order"
"""Likewise when it knows the targets ``behind`` and ``arrived``, and names of moves."""
ROOMS: Final = "rooms"
"""Likewise when it takes the target ``room``."""


NODE_BITS: Final = 53
WORKERS_MAX: Final = 64


def process_of(node: int, worker: int) -> int:
    """The number by which a worker of a cluster's node is known on links; that of worker 0 is the node's."""
    return node | worker << NODE_BITS


def node_of(process: int) -> int:
    """The opposite."""
    return process & (1 << NODE_BITS) - 1


def worker_of(process: int) -> int:
    """Likewise."""
    return process >> NODE_BITS


class NodeInfo(NamedTuple):
    """Another node: its number, the bit by which it is reached (0: it is not), and what its version knows.
    ``unlisted``: it is being asked again for the members that are watched here."""

    node: int
    bit: int
    knows: tuple[str, ...]
    unlisted: bool = False


class MessageOrigin:
    """The node, as a bit, whose message for many receivers is being carried out; 0: none. ``when_stored``: in a turn
    that has changed stored sessions, calls a function when that is safe."""

    __slots__ = ("node", "when_stored")

    def __init__(self) -> None:
        self.node = 0
        self.when_stored: Callable[[Callable[[], object]], None] | None = None


FRAME: Final = 0
AWAY: Final = 1
BACK: Final = 2
CUT: Final = 3
ENDED: Final = 4
LEFT: Final = 5


class QueueRequest(msgspec.Struct, array_like=True, frozen=True):
    """What goes with a message to the node that leads a queue, by its stored name.

    ``what``: the message is a frame of a session, or the session is away, is back, was cut, has ended, or has left the
    queue that the message names. ``key``: of a put, for idempotency, remembered for ``key_s`` at least. ``held``: of a
    consumer, the messages that it has since another node led the queue; ``away``: its session waits to be resumed;
    ``anew``: it has no others, and its node passes none on before the answer.
    """

    what: int = FRAME
    queue: str = ""
    key: str = ""
    key_s: float = 0.0
    held: tuple[int, ...] = ()
    away: bool = False
    anew: bool = False


class DeliveryTally(msgspec.Struct, frozen=True):
    """What became of a message on the other nodes: sessions ``addressed`` and ``reached``; ``unsure``: nodes that were
    lost before they said so, and may have delivered it. ``error``: it was refused there."""

    addressed: int = 0
    reached: int = 0
    unsure: int = 0
    error: RelayError | None = None


Done = Callable[[DeliveryTally], object]
"""Hears what became of a message."""

MEMBERS: Final = "members"
PRESENCE: Final = "presence"


class PresenceQuery(msgspec.Struct, array_like=True, frozen=True):
    """Who is there. ``members``: of the channel ``name``, answered by ``Members`` with no list when ``limit`` is 0;
    ``presence``: of the user ``name``, answered by ``UserPresence``. ``watch``: joined and left follow, so who was told
    as joined and not as left has to be there, also on a node that cannot be asked now."""

    what: str
    realm: str
    name: str
    limit: int = 0
    watch: bool = False
