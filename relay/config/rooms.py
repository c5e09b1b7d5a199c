"""Settings for game rooms: the ``rooms`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import ADVANCED, NEEDS_RESTART
from relay.config.types import Count, Positive, PositiveSeconds, Seconds, Section, Text


class Rooms(Section, frozen=True, kw_only=True):
    """Game rooms. Options for one kind of room are attributes of its class. See docs/guides/games.md."""

    classes: Annotated[
        tuple[Text, ...],
        Meta(description="subclasses of `Room`, as `module:attribute`; the same on all nodes"),
        NEEDS_RESTART,
    ] = ()
    rooms_max: Annotated[Count, Meta(description="rooms on this node; 0: it is only a gate to rooms on others")] = 1000
    rooms_per_session_max: Annotated[Positive, Meta(description="rooms that one session is in")] = 4
    rooms_per_creator_max: Annotated[
        Positive, Meta(description="rooms on this node created by one user, or by one session without a user")
    ] = 100
    joins_waiting_max: Annotated[Positive, Meta(description="join requests queued on this node"), ADVANCED] = 1000
    listed_max: Annotated[
        Positive, Meta(description="rooms in one list, and that each node offers to matchmaking, fullest first")
    ] = 100
    input_bytes_max: Annotated[Positive, Meta(description="largest input of a player")] = 1024
    request_bytes_max: Annotated[Positive, Meta(description="largest join request or room request from a client")] = (
        8192
    )
    move_bytes_max: Annotated[
        Positive,
        Meta(description="largest serialized room, with its members and hidden fields, that can migrate"),
        ADVANCED,
    ] = 524_288
    nodes_timeout_s: Annotated[
        PositiveSeconds,
        Meta(description="time within which another node, or an asynchronous `admit`, must answer"),
        ADVANCED,
    ] = 5.0
    lost_s: Annotated[
        Annotated[float, Meta(ge=3, le=3600)],
        Meta(description="players are told that their room is lost when its node has been silent for this long"),
        ADVANCED,
    ] = 10.0
    drain_s: Annotated[
        Seconds, Meta(description="how long a stop or restart waits for running matches that no other node takes over")
    ] = 0
    key_group: Annotated[
        Text,
        Meta(description="the key group that holds the rooms' checkpoints; the same on all nodes"),
        NEEDS_RESTART,
    ] = "default"
    warnings: Annotated[
        bool, Meta(description="warn about rooms that would lose data in a migration, or have invalid settings")
    ] = True
