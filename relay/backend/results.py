"""The values that the methods of ``Backend`` and ``AsyncBackend`` return."""

from __future__ import annotations

from typing import Any

import msgspec

from relay.wire._masked_repr import masked_repr


class LoggedOut(int):
    """The result of a logout. As an integer, it is the number of sessions that were closed.

    Attributes:
        missing: A description of each node that may not have the logout yet, and so may still serve the user.
        realm: The realm in which the user was logged out, or "*" for all.
        realms: The realms in which sessions were closed.
    """

    missing: tuple[str, ...] = ()
    realm: str = ""
    realms: tuple[str, ...] = ()


class Published(msgspec.Struct, frozen=True):
    """The result of a publish.

    Attributes:
        reached: The number of sessions that it was sent to, which is no receipt. With ``count=False``, or with a
            history in a cluster or in Redis, it covers only the process that took the request.
        offset: Its position in the channel's history, or 0 if the channel has none.
        epoch: The history's epoch. Offsets restart when it changes.
        repeated: Whether it duplicates an earlier message with the same ``idempotency_key``.
        unsure: The number of nodes that were unreachable or did not answer. Their clients may miss the message.
            With ``count=False``, it includes the nodes that were sent the message and not asked for a count.
    """

    reached: int = 0
    offset: int = 0
    epoch: str = ""
    repeated: bool = False
    unsure: int = 0


class Pushed(msgspec.Struct, frozen=True):
    """The result of a push.

    Attributes:
        addressed: The number of sessions that the message was addressed to.
        reached: The number of sessions that it was sent to, which is no receipt. With ``count=False``, this and
            ``addressed`` can leave out the sessions of other processes.
        offset: Its position in the user's inbox, or 0 if it was not stored.
        repeated: Whether it duplicates an earlier message with the same ``idempotency_key``.
        unsure: The number of nodes that were unreachable or did not answer. Their clients may miss the message.
            With ``count=False``, it includes the nodes that were sent the message and not asked for a count.
    """

    addressed: int = 0
    reached: int = 0
    offset: int = 0
    repeated: bool = False
    unsure: int = 0


class Enqueued(msgspec.Struct, frozen=True):
    """The result of an enqueue.

    Attributes:
        offset: The message's number in the queue.
        repeated: Whether it duplicates an earlier message with the same ``idempotency_key``.
    """

    offset: int = 0
    repeated: bool = False

    @property
    def handle(self) -> str:
        """The handle of a job that was enqueued with ``track``, or ""."""
        return ""


class _Tracked(Enqueued, frozen=True):
    """The result for a tracked job. A further field in the base class would break programs that unpack it."""

    handle: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "handle")


class CreatedRoom(msgspec.Struct, frozen=True):
    """The name and access code of a new game room.

    Attributes:
        room: The room's name.
        code: The access code of a private room, or "".
    """

    room: str
    code: str


class RoomSummary(msgspec.Struct, frozen=True):
    """A game room.

    Attributes:
        room: The room's name.
        players: The number of players, including disconnected ones.
        seats: The maximum number of players.
        spectators: The number of spectators.
        locked: Whether the room admits no more players.
        private: Whether joining needs the room's code.
        properties: The properties for matchmaking.
        set_aside: Why the room does not run, which is ``crashes`` or ``unrestorable``, or "" if it runs.
    """

    room: str
    players: int
    seats: int
    spectators: int
    locked: bool
    private: bool
    properties: dict[str, Any]
    set_aside: str = ""


class RoomList(list[RoomSummary]):
    """The rooms that ``list_rooms`` has found.

    Attributes:
        missing: A description of each node that did not respond. Unless it is empty, the list may lack rooms.
    """

    missing: tuple[str, ...] = ()
