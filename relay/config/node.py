"""``Config``, everything that a node reads at its start, with the small sections; each large one has its own module."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from relay.config.api import Api
from relay.config.auth import Auth
from relay.config.bridges import Bridge, Bus
from relay.config.cable import Cable
from relay.config.centrifuge import Centrifuge
from relay.config.cluster import Cluster
from relay.config.direct import Direct
from relay.config.due import Due, DueCluster
from relay.config.fabrica import Fabrica, Janus
from relay.config.file_store import FileStore
from relay.config.grpc import INSTALLED as GRPC_INSTALLED
from relay.config.grpc import Grpc
from relay.config.history import ChannelHistory, HistoryLimits
from relay.config.kcp import Kcp
from relay.config.last_values import LastValues
from relay.config.majula import Majula, MajulaSignaling
from relay.config.mesh import Mesh
from relay.config.mqtt import Mqtt
from relay.config.proxy import Proxy
from relay.config.queues import PushRule, QueueLimits, QueueRule
from relay.config.quic import Quic
from relay.config.redis import Redis
from relay.config.registry import Registry
from relay.config.rooms import Rooms
from relay.config.schedules import Schedule
from relay.config.sessions import StoredSessions
from relay.config.store import Store
from relay.config.teleport import Teleport
from relay.config.timing import Timing
from relay.config.tls import Tls
from relay.config.tracing import Tracing
from relay.config.tunnels import Tunnels
from relay.config.types import NAME_BYTES_MAX, Count, Name, Positive, PositiveSeconds, Seconds, Section, Text
from relay.config.udp import Udp
from relay.config.wamp import Wamp
from relay.config.webhooks import Webhook

SlowPolicy = Literal["disconnect", "drop_oldest", "latest"]
Level = Literal["debug", "info", "warn", "error", "critical"]
PROTOCOLS: Final = (
    "cable", "centrifuge", "due", "fabrica", "grpc", "http", "janus", "majula", "majula-signaling", "mqtt", "proxy",
    "relay", "teleport", "wamp", "websocket",
)  # fmt: skip
"""The built-in protocols, for the JSON Schema. A test checks that ``relay.dialects.registry`` has the same ones."""
Spoken = Annotated[str, Meta(extra_json_schema={"enum": list(PROTOCOLS)})]
"""A protocol name. The loader validates it against the dialect registry, to which plugins may add."""
_GRPC = ("grpc",) if GRPC_INSTALLED else ()


class Secure(Section, frozen=True, kw_only=True):
    """The secure channel on a listener, where TLS is not used: docs/secure.md."""

    plain: Annotated[bool, Meta(description="also accept connections without the secure channel on the same port")] = (
        False
    )


class WebSocket(Section, frozen=True, kw_only=True):
    """WebSocket on a listener."""

    path: Annotated[str, Meta(description="URL path for WebSocket connections", pattern="^/[^?#\\s]*$")] = "/ws"
    origins: Annotated[
        tuple[Text, ...],
        Meta(
            description="pages of other sites that may connect: Origin values, with `*` as wildcard. Pages of the same "
            "host always may"
        ),
    ] = ()
    compression: Annotated[bool, Meta(description="offer permessage-deflate")] = False
    message_bytes_max: Annotated[Positive, Meta(description="largest message, with all its fragments")] = 1_048_576


class Http(Section, frozen=True, kw_only=True):
    """HTTP on a listener."""

    page: Annotated[bool, Meta(description="serve the page at / and the browser's module /relay.js")] = True
    files: Annotated[
        str,
        Meta(description="directory whose files are served at /; its index.html replaces relay's page; empty: none"),
    ] = ""
    metrics: Annotated[
        Literal["off", "local", "public"],
        Meta(
            description="who may read /metrics (Prometheus): nobody, this machine (not through a proxy), or everybody"
        ),
    ] = "local"
    api: Annotated[bool, Meta(description="serve the HTTP API at /api/v1; who may use it says `api`")] = True
    events: Annotated[
        bool, Meta(description="serve channels to clients without a library at /events (docs/events.md)")
    ] = True
    event_channels_max: Annotated[Positive, Meta(description="channels and patterns in one request for /events")] = 50
    poll_s_max: Annotated[
        PositiveSeconds, Meta(description="longest wait of a request for /events that polls, and the default")
    ] = 25.0
    request_bytes_max: Annotated[Positive, Meta(description="largest request line and headers together")] = 16_384
    idle_timeout_s: Annotated[
        PositiveSeconds,
        Meta(
            description="an HTTP connection is closed after this long without a request, or with a client that reads "
            "nothing"
        ),
    ] = 30.0


class Proxies(Section, frozen=True, kw_only=True):
    """HTTP proxies in front of a listener: the proxies whose client addresses relay trusts. docs/proxies.md."""

    trusted: Annotated[
        tuple[Text, ...],
        Meta(description="networks (CIDR) of the trusted proxies; a proxy on a Unix socket counts as 127.0.0.1"),
    ] = ()
    header: Annotated[
        Literal["x-forwarded-for", "forwarded"],
        Meta(
            description="header in which the proxies name the client; relay ignores the other one, which a client "
            "could forge"
        ),
    ] = "x-forwarded-for"
    hops_max: Annotated[Positive, Meta(description="longest chain of proxies that relay follows in the header")] = 8


class Slow(Section, frozen=True, kw_only=True):
    """What happens to a receiver that reads more slowly than relay sends."""

    policy: Annotated[
        SlowPolicy,
        Meta(
            description="what happens at the limit: `disconnect` closes the connection, `drop_oldest` drops the "
            "oldest waiting frames, `latest` too, and before that keeps only the newest frame of each conflation key "
            "also of channels with history"
        ),
    ] = "disconnect"
    queue_bytes_max: Annotated[
        Positive, Meta(description="bytes that may wait for one receiver before the policy applies")
    ] = 1_048_576
    stalled_s_max: Annotated[
        PositiveSeconds,
        Meta(description="a connection whose client reads nothing for this long is closed, whatever the policy"),
    ] = 10.0


class Listener(Section, frozen=True, kw_only=True):
    """An address, a transport and the protocols on it, with limits of its own."""

    name: Annotated[
        str, Meta(max_length=NAME_BYTES_MAX, description="name in logs and metrics; empty: the address")
    ] = ""
    address: Annotated[
        Text,
        Meta(
            description="a Twisted endpoint string: `tcp:8000:interface=127.0.0.1`, `tcp6:8000`, "
            "`unix:/run/relay.sock`, `systemd:domain=INET:index=0`; for datagrams `udp:HOST:PORT`"
        ),
    ]
    transport: Annotated[
        Literal["stream", "kcp", "udp", "quic", "stun"],
        Meta(
            description="transport below the protocols; `kcp`, `udp` and `quic` need a `udp:` address, which they may "
            "share. `stun`, on UDP, TCP or TLS, tells clients their public address and carries TURN (`direct.turn`)"
        ),
    ] = "stream"
    protocols: Annotated[
        tuple[Spoken, ...],
        Meta(
            min_length=1,
            description="protocols that clients may use on this port; relay recognises them by their first bytes. "
            "`relay` is the stream protocol, binary or JSON; `websocket` carries it and the others in this list",
        ),
    ] = ("relay",)
    tls: Annotated[Tls | None, Meta(description="TLS; without this section, connections are not encrypted")] = None
    secure: Annotated[
        Secure | None,
        Meta(description="the secure channel, for relay's stream protocol; `relay key show` prints the node's key"),
    ] = None
    websocket: WebSocket = WebSocket()
    http: Http = Http()
    wamp: Wamp = Wamp()
    mqtt: Mqtt = Mqtt()
    centrifuge: Centrifuge = Centrifuge()
    due: Due = Due()
    teleport: Teleport = Teleport()
    cable: Cable = Cable()
    fabrica: Fabrica = Fabrica()
    janus: Janus = Janus()
    grpc: Grpc = Grpc()
    majula_signaling: MajulaSignaling = MajulaSignaling()
    kcp: Annotated[Kcp | None, Meta(description="options of `transport: kcp`, which needs this section")] = None
    udp: Annotated[Udp, Meta(description="options of `transport: udp`")] = Udp()
    quic: Annotated[Quic, Meta(description="options of `transport: quic`")] = Quic()
    proxies: Proxies = Proxies()
    proxy_protocol: Annotated[
        bool, Meta(description="expect a PROXY protocol header, version 1 or 2, at the beginning of each connection")
    ] = False
    backlog: Annotated[
        Annotated[int, Meta(gt=0, le=65_535)],
        Meta(description="connections that may wait in the kernel until relay accepts them"),
    ] = 4096
    reuse_port: Annotated[bool, Meta(description="let several processes listen on the same port (SO_REUSEPORT)")] = (
        False
    )
    realm: Annotated[
        Name, Meta(description="realm of sessions that name none, neither in their token nor in their hello")
    ] = "default"
    allow: Annotated[tuple[Text, ...], Meta(description="networks (CIDR) that may connect; empty: all")] = ()
    deny: Annotated[
        tuple[Text, ...], Meta(description="networks (CIDR) that may not connect, even if `allow` has them")
    ] = ()
    slow: Annotated[
        Slow | None, Meta(description="policy for slow receivers on this listener; replaces the node's `slow`")
    ] = None
    nodelay: Annotated[bool, Meta(description="send small packets at once (TCP_NODELAY)")] = True

    @property
    def label(self) -> str:
        """Its name in logs and metrics, and on its peers."""
        return self.name or self.address


class Limits(Section, frozen=True, kw_only=True):
    """Limits, per session unless the description says otherwise."""

    connections_max: Annotated[Positive, Meta(description="connections to the node")] = 100_000
    connections_per_address_max: Annotated[
        Positive, Meta(description="connections from one address; loopback has no limit")
    ] = 1000
    accepts_per_s_max: Annotated[Positive, Meta(description="new connections per second and listener")] = 20_000
    frame_bytes_max: Annotated[
        int, Meta(ge=1024, le=2**31 - 1, description="largest frame or line of the stream protocol")
    ] = 1_048_576
    unsent_bytes_max: Annotated[
        Annotated[int, Meta(gt=0, le=2**31 - 1)],
        Meta(
            description="bytes that the kernel may hold unsent (TCP_NOTSENT_LOWAT) for a receiver of messages that a "
            "newer one replaces, that expire or that may be dropped; what waits in relay can still be left out"
        ),
    ] = 16_384
    frames_per_s_max: Annotated[Count, Meta(description="frames per second from one session; 0: no limit")] = 0
    bytes_per_s_max: Annotated[Count, Meta(description="bytes per second from one session; 0: no limit")] = 0
    rate_burst_s: Annotated[PositiveSeconds, Meta(description="burst above the rate, in seconds of the rate")] = 2.0
    rate_delay_s_max: Annotated[
        PositiveSeconds,
        Meta(description="a session above its rate is slowed down; it is closed when the delay exceeds this"),
    ] = 10.0
    subscriptions_max: Annotated[Positive, Meta(description="subscriptions")] = 10_000
    subscription_bytes_max: Annotated[
        Positive, Meta(description="size of the options (role, info, tags, position) of all subscriptions together")
    ] = 16_777_216
    registrations_max: Annotated[Positive, Meta(description="registered procedures")] = 1000
    routes_max: Annotated[Positive, Meta(description="keys that its procedures have bound (`$route.bind`)")] = 10_000
    patterns_max: Annotated[
        Positive, Meta(description="patterns among the subscriptions, and as many among the registered procedures")
    ] = 256
    pending_pulls_max: Annotated[
        Positive, Meta(description="calls (pulls) that wait for their answer, in each direction")
    ] = 10_000
    pending_bytes_max: Annotated[
        Positive,
        Meta(
            description="size of the calls (pulls) that relay keeps until they are answered: by handlers in the node, "
            "by other nodes and by WAMP callees, who may leave them to others"
        ),
    ] = 67_108_864
    metadata_bytes_max: Annotated[
        int, Meta(gt=0, le=49_152, description="size of a message's metadata and other fields")
    ] = 8192
    inflate_ratio_max: Annotated[
        Positive, Meta(description="how many times larger a compressed body may become when it is unpacked")
    ] = 100
    held_frames_max: Annotated[Positive, Meta(description="frames of one session that wait for a hook or a store")] = (
        5000
    )
    channels_max: Annotated[Positive, Meta(description="channels and patterns with members, on the node")] = 1_000_000
    channel_members_max: Annotated[Positive, Meta(description="members of one channel")] = 1_000_000
    memberships_max: Annotated[
        Positive, Meta(description="memberships of users that code in the node or an operator has made, on the node")
    ] = 100_000
    presence_list_max: Annotated[Positive, Meta(description="members in one presence answer")] = 1000
    absent_members_max: Annotated[
        Positive,
        Meta(
            description="members and users whose leaving is held back for `presence_grace_s`, on the node; beyond it, "
            "others see them leave at once"
        ),
    ] = 100_000
    info_bytes_max: Annotated[Positive, Meta(description="size of the JSON `info` that a member shows to others")] = (
        1024
    )
    sessions_per_user_max: Annotated[Positive, Meta(description="sessions of one user")] = 1000
    detached_sessions_max: Annotated[
        Positive, Meta(description="sessions without a connection that can be resumed, on the node")
    ] = 100_000
    moving_sessions_max: Annotated[
        Positive, Meta(description="sessions that move to this node from other nodes at once; further ones wait")
    ] = 500
    will_bytes_max: Annotated[
        Positive, Meta(description="size of the message that relay publishes for a client that is lost (its will)")
    ] = 65_536
    deadline_s_default: Annotated[PositiveSeconds, Meta(description="deadline of a call (pull) that sets none")] = 30.0
    deadline_s_max: Annotated[PositiveSeconds, Meta(description="longest deadline that a call (pull) may set")] = 600.0
    provider_grace_s: Annotated[
        Seconds,
        Meta(
            description="how long a call waits for a provider that lost its connection to come back; 0: the call "
            "fails at once"
        ),
    ] = 0.0


class ChannelRule(Section, frozen=True, kw_only=True):
    """Options of the channels whose name matches; the first rule that matches counts."""

    pattern: Annotated[Name, Meta(description="name or pattern of channels")]
    echo: Annotated[bool, Meta(description="send publications to their publisher, too, if it is a member")] = True
    presence: Annotated[bool, Meta(description="clients may ask who is here, and hear who joins and leaves")] = True
    presence_grace_s: Annotated[Seconds | None, Meta(description="replaces `timing.presence_grace_s`")] = None
    joined_left: Annotated[
        bool,
        Meta(
            description="tell members who joins and leaves; turn it off for large channels, whose count can still be "
            "asked for"
        ),
    ] = True
    slow: Annotated[SlowPolicy | None, Meta(description="policy for slow receivers; replaces the listener's")] = None
    timestamp: Annotated[bool, Meta(description="add to each event the time at which relay accepted it")] = False
    retained: Annotated[
        bool,
        Meta(description="treat every publication as the channel's last value, as if it had the flag `retained`"),
    ] = False
    subscribe_for: Annotated[tuple[Name, ...], Meta(description="users whose sessions are always members")] = ()
    history: Annotated[
        ChannelHistory | None, Meta(description="keep publications, so that clients get what they missed")
    ] = None


class Handlers(Section, frozen=True, kw_only=True):
    """Application code in the node."""

    plugins: Annotated[
        tuple[Text, ...],
        Meta(description="plugins as `module:attribute`, in addition to those that twisted.plugin finds"),
    ] = ()
    discover: Annotated[bool, Meta(description="use the plugins that twisted.plugin finds")] = True
    slow_operation_ms: Annotated[
        Positive, Meta(description="a hook or handler that runs longer than this is logged")
    ] = 100
    running_max: Annotated[Positive, Meta(description="handlers that run at once")] = 10_000


class Log(Section, frozen=True, kw_only=True):
    """What is written to the log."""

    format: Annotated[Literal["text", "json"], Meta(description="one line of text per entry, or one JSON object")] = (
        "text"
    )
    file: Annotated[
        str,
        Meta(description="log file; relay reopens it after it was renamed or removed; empty: standard output"),
    ] = ""
    level: Annotated[Level, Meta(description="lowest level that is written")] = "info"
    levels: Annotated[
        dict[str, Level],
        Meta(description="levels of single parts, by the name at the beginning of their lines: `relay.core: debug`"),
    ] = msgspec.field(default_factory=lambda: {"twisted": "warn", "log_legacy": "warn"})


class Config(Section, frozen=True, kw_only=True):
    """One node."""

    data: Annotated[Text, Meta(description="data directory; relay creates it if it is missing")] = "./relay-data"
    reactor: Annotated[
        Text,
        Meta(
            description="event loop: `auto` (relay's own if uvloop is installed, else Twisted's), `uv`, `epoll`, or "
            "another of Twisted's"
        ),
    ] = "auto"
    workers: Annotated[
        Annotated[int, Meta(ge=1, le=64)] | Literal["auto"],
        Meta(description="processes that serve the clients together, `auto`: one for each core; docs/workers.md"),
    ] = 1
    addresses: Annotated[
        tuple[Text, ...],
        Meta(description="addresses under which clients reach the node; clients learn them when they connect"),
    ] = ()
    listeners: Annotated[tuple[Listener, ...], Meta(description="ports and sockets on which the node listens")] = (
        Listener(
            name="web", address="tcp:8080:interface=127.0.0.1",
            protocols=("http", "websocket", "wamp", "mqtt", "centrifuge", *_GRPC),
        ),
        Listener(name="stream", address="tcp:8000:interface=127.0.0.1", protocols=("relay", "wamp", "mqtt", *_GRPC)),
    )
    auth: Auth = Auth()
    api: Api = Api()
    limits: Limits = Limits()
    timing: Timing = Timing()
    slow: Slow = Slow()
    channels: Annotated[tuple[ChannelRule, ...], Meta(description="options of channels by name")] = (
        ChannelRule(pattern="lobby", history=ChannelHistory()),
    )
    history: HistoryLimits = HistoryLimits()
    last_values: LastValues = LastValues()
    queues: Annotated[tuple[QueueRule, ...], Meta(description="options of queues by name")] = ()
    pushes: Annotated[tuple[PushRule, ...], Meta(description="options of pushes to users by name")] = ()
    queue_limits: QueueLimits = QueueLimits()
    schedules: Annotated[
        tuple[Schedule, ...], Meta(description="messages that relay puts into queues at regular times")
    ] = ()
    store: Store = Store()
    stored_sessions: StoredSessions = StoredSessions()
    webhooks: Annotated[
        tuple[Webhook, ...], Meta(description="URLs that relay notifies of sessions, users and members")
    ] = ()
    handlers: Handlers = Handlers()
    direct: Direct = Direct()
    proxy: Proxy = Proxy()
    files: Annotated[FileStore | None, Meta(description="store files for users who are away")] = None
    tunnels: Annotated[Tunnels | None, Meta(description="let clients make their services reachable here")] = None
    rooms: Rooms = Rooms()
    majula: Majula = Majula()
    cluster: Annotated[Cluster | None, Meta(description="makes this node a member of a cluster")] = None
    mesh: Annotated[Mesh | None, Meta(description="find other nodes and serve clients together, without a cluster")] = (
        None
    )
    redis: Annotated[
        Redis | None, Meta(description="share messages with other nodes through a Redis, without a cluster")
    ] = None
    registry: Annotated[
        Registry | None, Meta(description="find nodes, services and the configuration in a registry")
    ] = None
    bus: Annotated[
        Bus | None, Meta(description="share messages with other nodes through NATS, Kafka, RabbitMQ or Redis")
    ] = None
    bridges: Annotated[
        tuple[Bridge, ...], Meta(description="brokers from which relay takes messages, and to which it sends them")
    ] = ()
    due_cluster: Annotated[DueCluster | None, Meta(description="work with gates or nodes of due")] = None
    log: Log = Log()
    tracing: Annotated[Tracing | None, Meta(description="send traces of messages to OpenTelemetry")] = None
