"""Settings for Majula: the ``majula`` section, and a listener's ``majula_signaling`` section."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config._client_tls import ClientTls
from relay.config._credentials import AuthRole
from relay.config._markers import ADVANCED, DIALED, OUTPUT_PATH, PUBLISHED
from relay.config.auth import Permit
from relay.config.types import Name, Positive, PositiveSeconds, Seconds, Secret, SecretRef, Section, Text

NodeId = Annotated[str, Meta(pattern=r"^[^|\x00-\x1f\x7f-\x9f]{1,60}$")]
ALL = ("**",)


class MajulaTarget(Section, frozen=True, kw_only=True):
    """A service that linked Majula nodes are allowed to reach through relay."""

    address: Annotated[
        Text,
        Meta(description="`HOST:PORT`, exactly as the nodes ask for it, or `tunnel:NAME` for a client's tunnel"),
        DIALED,
    ]
    code: Annotated[str, Meta(description="the code under which nodes have registered it; empty: none")] = ""


class MajulaForward(Section, frozen=True, kw_only=True):
    """A local port that is forwarded to a service that a linked Majula node can reach."""

    listen: Annotated[Text, Meta(description="`HOST:PORT`; everybody who reaches it may connect")]
    node: Annotated[NodeId, Meta(description="the node that connects to the service")]
    address: Annotated[str, Meta(description="the service's `HOST:PORT`, as that node sees it")] = ""
    code: Annotated[str, Meta(description="instead of `address`: a code that the node has registered")] = ""


class MajulaFiles(Section, frozen=True, kw_only=True):
    """The directory from which linked Majula nodes may download files."""

    folder: Annotated[
        Text, Meta(description="path of the directory; subdirectories are not accessible"), OUTPUT_PATH, PUBLISHED
    ]
    write: Annotated[bool, Meta(description="also allow linked nodes to upload new files")] = False
    bytes_max: Annotated[Positive, Meta(description="total size of the files, beyond which uploads fail")] = (
        1_073_741_824
    )


class MajulaTls(ClientTls, frozen=True, kw_only=True):
    """TLS for the connections that relay opens. The server's certificate and name are always verified."""

    server_name: Annotated[
        str, Meta(description="the name in the certificates of `tls://` peers; empty: each peer's host")
    ] = ""


class MajulaSignalingClient(Section, frozen=True, kw_only=True):
    """The signaling server through which relay sets up links."""

    url: Annotated[
        Text | SecretRef, Meta(description="the server's WebSocket, such as `ws://signal.example:8080/ws`"), DIALED
    ]
    udp_port: Annotated[
        int, Meta(ge=1, le=65_535, description="the server's UDP port, which reports public addresses")
    ] = 8081
    api_key: Annotated[Secret | None, Meta(description="an `operate` key, if the server is a remote relay")] = None
    listen: Annotated[Text, Meta(description="`HOST:PORT` of the UDP port that accepts these links; port 0: any")] = (
        "0.0.0.0:0"
    )
    peers: Annotated[tuple[NodeId, ...], Meta(description="nodes that relay links to through the server")] = ()
    heartbeat_s: Annotated[
        Annotated[float, Meta(ge=2, le=3600)], Meta(description="time between two heartbeats to the server")
    ] = 30.0
    reconnect_s: Annotated[
        PositiveSeconds, Meta(description="time between two attempts to reach the server or a node"), ADVANCED
    ] = 5.0
    request_s: Annotated[PositiveSeconds, Meta(description="time limit for a node to report its address"), ADVANCED] = (
        30.0
    )


class Majula(Section, frozen=True, kw_only=True):
    """Runs relay as a node in a Majula network. See docs/integrations/majula.md."""

    node: Annotated[NodeId, Meta(description="relay's id among Majula's nodes")] = "relay"
    token: Annotated[
        Secret | None, Meta(description="the token that all linked nodes share; without it there are no links")
    ] = None
    peers: Annotated[
        tuple[Text, ...],
        Meta(description="nodes that relay dials: `HOST:PORT` after `tcp://`, `tls://` or `kcp://`"),
        DIALED,
    ] = ()
    tls: MajulaTls = MajulaTls()
    signaling: Annotated[MajulaSignalingClient | None, Meta(description="set up links through a signaling server")] = (
        None
    )
    realm: Annotated[Name, Meta(description="realm that linked nodes share with relay's clients")] = "default"
    permissions: Annotated[Permit, Meta(description="what linked nodes may do in relay")] = Permit(
        publish=ALL, subscribe=ALL, push=ALL, call=ALL, register=ALL
    )
    topics: Annotated[
        tuple[Text, ...], Meta(description="topics that relay subscribes to even without local subscribers")
    ] = ()
    targets: Annotated[
        tuple[MajulaTarget, ...], Meta(description="services that linked nodes may reach through tunnels")
    ] = ()
    forwards: Annotated[tuple[MajulaForward, ...], Meta(description="tunnels from relay to linked nodes")] = ()
    files: Annotated[MajulaFiles | None, Meta(description="let linked nodes download and upload files")] = None
    started_max: Annotated[
        Positive, Meta(description="tunnels that the API may open; separately, its maps, joined groups and links")
    ] = 64
    learner_bytes_max: Annotated[
        Positive,
        Meta(description="memory for the keys of each Raft group that relay has joined as a learner"),
        ADVANCED,
    ] = 67_108_864
    streams_max: Annotated[Positive, Meta(description="tunnel connections and file transfers at a time")] = 256
    stream_window_bytes: Annotated[
        Positive,
        Meta(
            description="bytes in flight per tunnel connection or file transfer; keep it within a quarter of "
            "`slow.queue_bytes_max`"
        ),
        ADVANCED,
    ] = 262_144
    stream_idle_s: Annotated[
        PositiveSeconds,
        Meta(description="a tunnel connection or file transfer is closed after this long without traffic"),
    ] = 600.0
    fragment_bytes: Annotated[
        int, Meta(ge=64, le=65_536, description="largest fragment that relay sends; Majula's `frame_size`"), ADVANCED
    ] = 4096
    idle_timeout_s: Annotated[
        Annotated[float, Meta(ge=3, le=3600)],
        Meta(description="a direct link is closed, and a remote link expires, after this long without traffic"),
    ] = 10.0
    clock_skew_s_max: Annotated[
        PositiveSeconds, Meta(description="largest allowed difference between a register message's time and the node's")
    ] = 300.0
    call_timeout_s: Annotated[
        PositiveSeconds, Meta(description="deadline of a call across a link; a call within relay has at least 10 s")
    ] = 6.0
    nodes_max: Annotated[Positive, Meta(description="nodes that relay tracks")] = 256
    links_max: Annotated[Positive, Meta(description="links that relay tracks; also limits its own links"), ADVANCED] = (
        2048
    )
    topics_max: Annotated[
        Positive, Meta(description="topics per node, including relay; also limits its functions"), ADVANCED
    ] = 1000
    seen_max: Annotated[
        Positive, Meta(description="messages and register messages remembered for duplicate detection"), ADVANCED
    ] = 100_000
    authrole: AuthRole = ""


class MajulaSignaling(Section, frozen=True, kw_only=True):
    """Options for the Majula signaling server. See docs/integrations/majula.md."""

    nodes_max: Annotated[Positive, Meta(description="nodes that `/api/nodes` lists, and that are remembered")] = 10_000
    offline_s: Annotated[Seconds, Meta(description="how long a node that has left is listed as offline")] = 300.0
