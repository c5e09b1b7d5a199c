"""The section ``due`` of a listener, and ``due_cluster``."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Name, Positive, PositiveSeconds, Secret, Section, Text

Codec = Literal["raw", "text", "json", "msgpack", "protobuf"]
Kind = Literal["call", "push", "publish"]
RouteNumber = Annotated[int, Meta(ge=-(2**31), le=2**31 - 1)]


class DueRoute(Section, frozen=True, kw_only=True):
    """What the frames of one route of due are in relay."""

    route: Annotated[RouteNumber, Meta(description="its number")]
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


class DuePeer(Section, frozen=True, kw_only=True):
    """A node or a gate of due that is in no registry."""

    id: Annotated[Name, Meta(description="its instance id")]
    address: Annotated[Text, Meta(description="`HOST:PORT` of its link")]
    alias: Annotated[str, Meta(description="of a node: its name, by which the locator knows it")] = "node"
    routes: Annotated[tuple[RouteNumber, ...], Meta(description="of a node: the routes that any client may use")] = ()
    stateful: Annotated[
        tuple[RouteNumber, ...], Meta(description="of a node: the routes for users who are bound to it")
    ] = ()


class DueLocator(Section, frozen=True, kw_only=True):
    """The Redis in which due keeps the gate and the nodes of each user."""

    address: Annotated[Text, Meta(description="`HOST:PORT`")] = "127.0.0.1:6379"
    username: Annotated[str, Meta(description="user name (Redis ACL); empty: the default user")] = ""
    password: Annotated[Secret, Meta(description="password; empty: none")] = ""
    database: Annotated[int, Meta(ge=0, le=65_535, description="number of the database")] = 0
    prefix: Annotated[Name, Meta(description="prefix of its keys and channels")] = "due:locate"
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a command")] = 3.0


class DueCluster(Section, frozen=True, kw_only=True):
    """relay as a gate or a node among those of due: docs/due.md."""

    role: Annotated[
        Literal["gate", "node"],
        Meta(description="`gate`: nodes of due serve relay's clients; `node`: relay serves the clients of due's gates"),
    ]
    address: Annotated[
        Text, Meta(description="`HOST:PORT` at which the others connect; HOST is an IP address of this machine")
    ]
    id: Annotated[str, Meta(max_length=255, description="the instance id; empty: the id of this node")] = ""
    allow: Annotated[
        tuple[Text, ...],
        Meta(description="networks that may connect, as links prove nothing; needed unless `address` is loopback"),
    ] = ()
    peers: Annotated[
        tuple[DuePeer, ...], Meta(description="nodes for a gate, gates for a node; beside those in `registry` (etcd)")
    ] = ()
    locator: Annotated[DueLocator | None, Meta(description="as a gate: where nodes look for users")] = None
    clients: Annotated[Due, Meta(description="as a node: frames and routes of the clients")] = Due()
    heartbeat_s: Annotated[
        PositiveSeconds, Meta(description="interval of heartbeats; a link that is silent for 2.5 of them is closed")
    ] = 10.0
    connect_s: Annotated[PositiveSeconds, Meta(description="time limit for connecting and the handshake")] = 3.0
    links_max: Annotated[Positive, Meta(description="links that others have open; due opens 5 for each")] = 1024
    waiting_bytes_max: Annotated[
        Positive, Meta(description="what may wait for one link; further frames are refused")
    ] = 16_777_216
