"""Settings for the "due" game server framework: a listener's ``due`` section, and ``due_cluster``."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import DIALED
from relay.config.types import Name, Positive, PositiveSeconds, Seconds, Secret, SecretRef, Section, Text

Codec = Literal["raw", "text", "json", "msgpack", "protobuf"]
Kind = Literal["call", "push", "publish"]
RouteNumber = Annotated[int, Meta(ge=-(2**31), le=2**31 - 1)]


class DueRoute(Section, frozen=True, kw_only=True):
    """Maps one due route to a relay procedure or channel."""

    route: Annotated[RouteNumber, Meta(description="route number")]
    name: Annotated[
        Name, Meta(description="procedure or channel; messages sent to a client under this name use this route")
    ]
    kind: Annotated[
        Kind,
        Meta(
            description="`call` expects a reply, `push` goes to the procedure without one, `publish` goes to the "
            "channel"
        ),
    ] = "call"
    stateful: Annotated[
        bool, Meta(description="only allow sessions that are bound to a user, and use the user as the ordering key")
    ] = False


class DueEncryptor(Section, frozen=True, kw_only=True):
    """Encrypts payloads in the same way as the due framework's packages `crypto/rsa` and `crypto/ecc`."""

    kind: Annotated[Literal["rsa", "ecc"], Meta(description="the encryptor that the clients use")]
    private_key: Annotated[Secret, Meta(description="PEM key that decrypts the payloads of clients")]
    public_key: Annotated[
        Secret, Meta(description="PEM key that encrypts payloads for clients; empty: the public half of `private_key`")
    ] = ""
    padding: Annotated[Literal["pkcs1", "oaep"], Meta(description="RSA: the padding; due calls `pkcs1` NORMAL")] = (
        "pkcs1"
    )
    hash: Annotated[
        Literal["sha1", "sha224", "sha256", "sha384", "sha512"], Meta(description="RSA with OAEP: the hash")
    ] = "sha256"
    label: Annotated[str, Meta(description="RSA with OAEP: the label")] = ""
    s1: Annotated[Secret, Meta(description="ECC: shared information for deriving the keys")] = ""
    s2: Annotated[Secret, Meta(description="ECC: shared information for the authentication tag")] = ""
    payload_bytes_max: Annotated[
        Positive, Meta(description="largest encrypted payload from a client; this bounds the time to decrypt it")
    ] = 5000


class Due(Section, frozen=True, kw_only=True):
    """Options for clients of the "due" game server framework.

    Nothing is negotiated, so clients must use the same settings as the listener. See docs/integrations/due.md.
    """

    byte_order: Annotated[Literal["big", "little"], Meta(description="byte order of a frame's size, route and seq")] = (
        "big"
    )
    route_bytes: Annotated[Literal[1, 2, 4], Meta(description="size of a frame's route")] = 2
    seq_bytes: Annotated[Literal[0, 1, 2, 4], Meta(description="size of a frame's seq")] = 2
    websocket_size_field: Annotated[
        bool, Meta(description="frames on a WebSocket start with their size; turn it off for clients of due v2.0")
    ] = True
    heartbeat: Annotated[
        Literal["resp", "tick"],
        Meta(description="`resp`: each heartbeat of the client is answered; `tick`: relay sends one each interval"),
    ] = "resp"
    heartbeat_s: Annotated[
        PositiveSeconds,
        Meta(description="heartbeat interval; a client that is silent for 2.5 intervals is disconnected"),
    ] = 10.0
    heartbeat_time: Annotated[
        bool,
        Meta(
            description="relay's heartbeats carry its Unix time: in nanoseconds, or milliseconds without a size field"
        ),
    ] = False
    bind_timeout_s: Annotated[
        Seconds, Meta(description="a client is disconnected after this long without a user; 0: never")
    ] = 0.0
    codec: Annotated[Codec, Meta(description="payload encoding, as reported to handlers and other clients")] = "raw"
    routes: Annotated[
        tuple[DueRoute, ...], Meta(description="routes with their own names; all others call `due.NUMBER`")
    ] = ()
    encryptor: Annotated[DueEncryptor | None, Meta(description="payload encryption")] = None


class DuePeer(Section, frozen=True, kw_only=True):
    """A due node or gate (gateway) whose address is configured here instead of being found in a registry."""

    id: Annotated[Name, Meta(description="the peer's instance id")]
    address: Annotated[Text, Meta(description="`HOST:PORT` on which the peer accepts links"), DIALED]
    alias: Annotated[str, Meta(description="for a node: its name in the locator")] = "node"
    routes: Annotated[tuple[RouteNumber, ...], Meta(description="for a node: the routes that any client may use")] = ()
    stateful: Annotated[
        tuple[RouteNumber, ...], Meta(description="for a node: the routes for users who are bound to it")
    ] = ()


class DueLocator(Section, frozen=True, kw_only=True):
    """The Redis server or cluster in which the due framework records the gate and nodes that serve each user."""

    address: Annotated[Text | SecretRef, Meta(description="`HOST:PORT` or a `redis://` URL"), DIALED] = "127.0.0.1:6379"
    seeds: Annotated[
        tuple[Text, ...],
        Meta(description="`HOST:PORT` of more servers of a Redis Cluster, which relay tries when `address` is down"),
        DIALED,
    ] = ()
    username: Annotated[str, Meta(description="user name (Redis ACL); empty: the default user")] = ""
    password: Annotated[Secret, Meta(description="password; empty: none")] = ""
    database: Annotated[int, Meta(ge=0, le=65_535, description="number of the database")] = 0
    prefix: Annotated[
        Name, Meta(description="prefix of its keys and channels: due's own prefix, followed by `:locate`")
    ] = "due:locate:locate"
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a command")] = 3.0


class DueCluster(Section, frozen=True, kw_only=True):
    """Runs relay as a gate (gateway) or a node (back-end server) in a due cluster. See docs/integrations/due.md."""

    role: Annotated[
        Literal["gate", "node"],
        Meta(description="`gate`: due nodes serve relay's clients; `node`: relay serves the clients of due gates"),
    ]
    address: Annotated[
        Text, Meta(description="`HOST:PORT` at which the others connect; HOST is an IP address of this machine")
    ]
    id: Annotated[str, Meta(max_length=255, description="the instance id; empty: the id of this node")] = ""
    allow: Annotated[
        tuple[Text, ...],
        Meta(
            description="networks that may connect, since links are not authenticated; required unless `address` is "
            "loopback"
        ),
    ] = ()
    peers: Annotated[
        tuple[DuePeer, ...],
        Meta(description="static peers (nodes for a gate, gates for a node), in addition to those in `registry`"),
    ] = ()
    locator: Annotated[DueLocator | None, Meta(description="for a gate: the Redis in which nodes look up users")] = None
    clients: Annotated[Due, Meta(description="for a node: the clients' frame format and routes")] = Due()
    heartbeat_s: Annotated[
        PositiveSeconds, Meta(description="heartbeat interval; a link that is silent for 2.5 intervals is closed")
    ] = 10.0
    connect_s: Annotated[PositiveSeconds, Meta(description="time limit for connecting and the handshake")] = 3.0
    links_max: Annotated[Positive, Meta(description="incoming links; each due peer opens 5")] = 1024
    waiting_bytes_max: Annotated[Positive, Meta(description="send buffer for one link; further frames are refused")] = (
        16_777_216
    )
