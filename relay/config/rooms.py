"""The configuration of rooms."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import Positive, PositiveSeconds, Section, Text


class Rooms(Section, frozen=True, kw_only=True):
    """Rooms for games: docs/rooms.md. What concerns one kind of room is said by its class."""

    classes: Annotated[
        tuple[Text, ...], Meta(description="subclasses of `Room`, as `module:attribute`; the same on all nodes")
    ] = ()
    rooms_max: Annotated[Positive, Meta(description="rooms on this node")] = 1000
    rooms_per_session_max: Annotated[Positive, Meta(description="rooms that one session is in")] = 4
    rooms_per_creator_max: Annotated[
        Positive, Meta(description="rooms on this node that one user has made, or one session without a user")
    ] = 100
    joins_waiting_max: Annotated[Positive, Meta(description="joins that wait for their turn on this node")] = 1000
    listed_max: Annotated[Positive, Meta(description="rooms in one list")] = 100
    input_bytes_max: Annotated[Positive, Meta(description="largest input of a player")] = 1024
    request_bytes_max: Annotated[Positive, Meta(description="largest join or question of a client")] = 8192
    move_bytes_max: Annotated[
        Positive, Meta(description="largest room, as it is saved with its members, that moves to another node")
    ] = 524_288
    nodes_timeout_s: Annotated[PositiveSeconds, Meta(description="time within which another node must answer")] = 5.0
    lost_s: Annotated[
        Annotated[float, Meta(ge=3, le=3600)],
        Meta(description="players are told that their room is lost when its node has been silent for this long"),
    ] = 10.0
