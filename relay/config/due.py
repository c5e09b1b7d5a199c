"""The section ``due`` of a listener."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Name, PositiveSeconds, Section

Codec = Literal["raw", "text", "json", "msgpack", "protobuf"]
Kind = Literal["call", "push", "publish"]


class DueRoute(Section, frozen=True, kw_only=True):
    """What the frames of one route of due are in relay."""

    route: Annotated[int, Meta(ge=-(2**31), le=2**31 - 1, description="its number")]
    name: Annotated[Name, Meta(description="procedure or channel; what is sent by this name arrives on this route")]
    kind: Annotated[
        Kind, Meta(description="`call` is answered, `push` goes to the procedure unanswered, `publish` to the channel")
    ] = "call"
    stateful: Annotated[
        bool,
        Meta(description="only for sessions that are bound to a user, who is the ordering key of their messages"),
    ] = False


class Due(Section, frozen=True, kw_only=True):
    """Clients of due: docs/due.md. They must be configured alike, as nothing is negotiated."""

    byte_order: Annotated[Literal["big", "little"], Meta(description="of size, route and seq")] = "big"
    route_bytes: Annotated[Literal[1, 2, 4], Meta(description="size of a frame's route")] = 2
    seq_bytes: Annotated[Literal[0, 1, 2, 4], Meta(description="size of a frame's seq")] = 2
    heartbeat: Annotated[
        Literal["resp", "tick"],
        Meta(description="`resp`: each heartbeat of the client is answered; `tick`: relay sends one each interval"),
    ] = "resp"
    heartbeat_s: Annotated[
        PositiveSeconds, Meta(description="the interval; a client that is silent for 2.5 of them is closed")
    ] = 10.0
    heartbeat_time: Annotated[bool, Meta(description="relay's heartbeats carry its time, in Unix nanoseconds")] = False
    codec: Annotated[Codec, Meta(description="what payloads are for handlers and other clients")] = "raw"
    routes: Annotated[
        tuple[DueRoute, ...], Meta(description="routes with names of their own; all others call `due.NUMBER`")
    ] = ()
