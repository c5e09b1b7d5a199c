"""Settings of a listener: its address, transport and protocols, and the subsections for HTTP and WebSocket."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from relay.config._markers import INPUT_PATH, PUBLISHED
from relay.config.auth import ListenerAnonymous
from relay.config.cable import Cable
from relay.config.centrifuge import Centrifuge
from relay.config.due import Due
from relay.config.fabrica import Fabrica, Janus
from relay.config.grpc import Grpc
from relay.config.kcp import Kcp
from relay.config.limits import Slow
from relay.config.majula import MajulaSignaling
from relay.config.mqtt import Mqtt
from relay.config.quic import Quic
from relay.config.teleport import Teleport
from relay.config.tls import Tls
from relay.config.types import NAME_BYTES_MAX, Name, Positive, PositiveSeconds, Section, Text
from relay.config.udp import Udp
from relay.config.wamp import Wamp

PROTOCOLS: Final = (
    "admin",
    "cable",
    "centrifuge",
    "due",
    "fabrica",
    "grpc",
    "http",
    "janus",
    "majula",
    "majula-signaling",
    "mqtt",
    "proxy",
    "relay",
    "teleport",
    "wamp",
    "websocket",
)
"""The names of the built-in protocols, for the JSON Schema. A test compares them with ``relay.dialects.registry``."""
SOCKET_BUFFER_BYTES_MAX: Final = 1 << 30
EXTERNAL: Final = "external"
"""The address of a listener whose port is opened by the application that embeds the node."""
Spoken = Annotated[str, Meta(extra_json_schema={"enum": list(PROTOCOLS)})]
"""A protocol name. The loader checks it against ``relay.dialects.registry``, which plugins can extend."""

FILE_ORIGINS: Final = ("null", "file://")
"""The origins of the pages that a browser has loaded from a file."""


class Secure(Section, frozen=True, kw_only=True):
    """The secure channel, which encrypts connections without TLS. See docs/integrations/secure-channel.md."""

    plain: Annotated[bool, Meta(description="also accept connections without the secure channel on the same port")] = (
        False
    )


class WebSocket(Section, frozen=True, kw_only=True):
    """WebSocket on a listener."""

    path: Annotated[str, Meta(description="URL path for WebSocket connections", pattern="^/[^?#\\s]*$")] = "/ws"
    origins: Annotated[
        tuple[Text, ...],
        Meta(
            description="cross-origin pages that may connect, as Origin values with `*` as a wildcard; pages from the "
            "same origin are allowed by `same_origin`"
        ),
    ] = ()
    same_origin: Annotated[
        bool, Meta(description="accept WebSockets from pages of the node's own origin, even if `origins` omits it")
    ] = True
    origin_required: Annotated[
        bool, Meta(description="reject WebSockets without an Origin header, which usually only browsers send")
    ] = False
    required: Annotated[
        bool, Meta(description="accept protocols such as MQTT only over WebSocket, not directly on the connection")
    ] = False
    native: Annotated[
        bool, Meta(description="accept relay's own protocol over WebSocket, in addition to the others in `protocols`")
    ] = True
    compression: Annotated[bool, Meta(description="offer permessage-deflate")] = False
    compression_context_takeover: Annotated[
        bool,
        Meta(
            description="let compressed messages refer to earlier ones on their connection; small, similar messages "
            "shrink much more, but each receiver needs its own compressor"
        ),
    ] = False
    message_bytes_max: Annotated[
        Positive, Meta(description="largest message, with all its fragments; `limits.frame_bytes_max` applies too")
    ] = 1_048_576


class Directory(Section, frozen=True, kw_only=True):
    """A directory whose files are served under a path."""

    path: Annotated[str, Meta(description="URL path, such as `/assets`", pattern="^(/[^/?#*%\\s]+)+$")]
    directory: Annotated[Text, Meta(description="directory with the files"), INPUT_PATH, PUBLISHED]


class Http(Section, frozen=True, kw_only=True):
    """HTTP on a listener."""

    page: Annotated[bool, Meta(description="serve the browser client at /relay.js; also the default of `console`")] = (
        True
    )
    demo: Annotated[
        bool | None,
        Meta(description="serve the demo app at /, which needs `page`; by default, it is served unless `files` is set"),
    ] = None
    console: Annotated[bool | None, Meta(description="serve the admin console at /console")] = None
    openapi: Annotated[
        bool, Meta(description="serve the OpenAPI document at /api/v1/openapi.json; the console's API page reads it")
    ] = True
    files: Annotated[
        str,
        Meta(description="directory whose files are served at /, in place of the demo app; empty: none"),
        INPUT_PATH,
        PUBLISHED,
    ] = ""
    directories: Annotated[tuple[Directory, ...], Meta(description="further directories, each under its own path")] = ()
    metrics: Annotated[
        Literal["off", "local", "public"],
        Meta(
            description="who may read /metrics (Prometheus). `local` allows this machine, `metrics_networks`, "
            "and API keys with the read permission for all realms. A proxy on this machine must forward its "
            "clients' addresses, or they count as this machine"
        ),
    ] = "local"
    metrics_networks: Annotated[
        tuple[Text, ...], Meta(description="networks (CIDR) that may read /metrics without a key")
    ] = ()
    api: Annotated[bool, Meta(description="serve the HTTP API at /api/v1; the `api` section controls access")] = True
    events: Annotated[
        bool,
        Meta(description="serve channels to clients without a library at /events (docs/guides/server-sent-events.md)"),
    ] = True
    event_channels_max: Annotated[Positive, Meta(description="channels and patterns in one request for /events")] = 50
    poll_s_max: Annotated[
        PositiveSeconds, Meta(description="longest and default wait of a long-polling request to /events")
    ] = 25.0
    request_bytes_max: Annotated[Positive, Meta(description="largest request line and headers together")] = 16_384
    idle_timeout_s: Annotated[
        PositiveSeconds,
        Meta(
            description="an HTTP connection is closed after this long without a request, or with a client that reads "
            "nothing; keep it above your load balancer's idle timeout"
        ),
    ] = 75.0


class Proxies(Section, frozen=True, kw_only=True):
    """The trusted HTTP proxies in front of a listener, which report client addresses. See
    docs/deployment/load-balancers.md."""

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


class SocketOptions(Section, frozen=True, kw_only=True):
    """The kernel's buffers and TCP keep-alive for each connection of a listener. 0 keeps the system's value."""

    receive_buffer_bytes: Annotated[
        int, Meta(ge=0, le=SOCKET_BUFFER_BYTES_MAX, description="size of the receive buffer (SO_RCVBUF)")
    ] = 0
    send_buffer_bytes: Annotated[
        int, Meta(ge=0, le=SOCKET_BUFFER_BYTES_MAX, description="size of the send buffer (SO_SNDBUF)")
    ] = 0
    keepalive_idle_s: Annotated[
        float, Meta(ge=0, le=32_767, description="silence after which the kernel sends the first keep-alive probe")
    ] = 0.0
    keepalive_interval_s: Annotated[float, Meta(ge=0, le=32_767, description="time between keep-alive probes")] = 0.0
    keepalive_probes: Annotated[
        int, Meta(ge=0, le=127, description="unanswered probes after which the connection is closed")
    ] = 0

    @property
    def has_keepalive(self) -> bool:
        """Whether any setting turns keep-alive on."""
        return bool(self.keepalive_idle_s or self.keepalive_interval_s or self.keepalive_probes)


class Listener(Section, frozen=True, kw_only=True):
    """An address on which the node listens, with its transport, protocols and limits."""

    name: Annotated[
        str, Meta(max_length=NAME_BYTES_MAX, description="name in logs and metrics; empty: the address")
    ] = ""
    address: Annotated[
        Text,
        Meta(
            description="a Twisted endpoint string: `tcp:8000:interface=127.0.0.1`, `tcp6:8000`, "
            "`unix:/run/relay.sock`, `systemd:domain=INET:index=0`; `unixpacket:PATH` for SOCK_SEQPACKET; "
            "for datagrams `udp:HOST:PORT`; `external` if an application that embeds the node opens the port"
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
            "`relay` is the stream protocol, binary or JSON; `websocket` carries it and the others in this list; "
            "`admin` serves only the console, the HTTP API, metrics and health checks",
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
    realm: Annotated[Name, Meta(description="realm for sessions that specify none in their token or hello")] = "default"
    anonymous: Annotated[
        ListenerAnonymous | None,
        Meta(
            description="anonymous access on this listener; overrides `auth.anonymous`, `auth.allow_anonymous` and "
            "whether `auth.order` has `anonymous`"
        ),
    ] = None
    allow: Annotated[tuple[Text, ...], Meta(description="networks (CIDR) that may connect; empty: all")] = ()
    deny: Annotated[
        tuple[Text, ...], Meta(description="networks (CIDR) that may not connect, even if `allow` has them")
    ] = ()
    slow: Annotated[
        Slow | None, Meta(description="policy for slow receivers on this listener; replaces the node's `slow`")
    ] = None
    early_ack: Annotated[
        bool,
        Meta(
            description="acknowledge the publications of WAMP, Centrifuge and Teleport clients without waiting for "
            "other nodes and workers; this is faster, but a later publication through another process can arrive first"
        ),
    ] = False
    nodelay: Annotated[bool, Meta(description="send small packets at once (TCP_NODELAY)")] = True
    socket: Annotated[
        SocketOptions | None, Meta(description="buffer sizes and keep-alive of TCP and Unix connections")
    ] = None

    @property
    def label(self) -> str:
        """The name used in logs and metrics: ``name``, or the address if there is none."""
        return self.name or self.address

    @property
    def origins_with_credentials(self) -> tuple[str, ...]:
        """Those of ``websocket.origins`` whose pages may be trusted with the user's cookies and headers."""
        if not self.wamp.is_crossbar_exact:
            return self.websocket.origins
        # The import adds these because Crossbar admits them by default. Any site can send ``null`` from a sandbox.
        return tuple(origin for origin in self.websocket.origins if origin not in FILE_ORIGINS)
