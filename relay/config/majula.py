"""Settings for Majula: the ``majula`` section, and a listener's ``majula_signaling`` section."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.auth import Permit
from relay.config.types import Name, Positive, PositiveSeconds, Seconds, Secret, Section, Text

NodeId = Annotated[str, Meta(pattern=r"^[^|\x00-\x1f\x7f-\x9f]{1,60}$")]
ALL = ("**",)


class MajulaTarget(Section, frozen=True, kw_only=True):
    """A service that linked nodes may reach through relay."""

    address: Annotated[
        Text, Meta(description="`HOST:PORT`, exactly as the nodes ask for it, or `tunnel:NAME` for a client's tunnel")
    ]
    code: Annotated[str, Meta(description="the code under which nodes have registered it; empty: none")] = ""


class MajulaForward(Section, frozen=True, kw_only=True):
    """A port of relay whose connections lead to a service behind a linked node."""

    listen: Annotated[Text, Meta(description="`HOST:PORT`; everybody who reaches it may connect")]
    node: Annotated[NodeId, Meta(description="the node that connects to the service")]
    address: Annotated[str, Meta(description="the service's `HOST:PORT`, as that node sees it")] = ""
    code: Annotated[str, Meta(description="instead of `address`: a code that the node has registered")] = ""


class MajulaFiles(Section, frozen=True, kw_only=True):
    """The folder from which linked nodes download files."""

    folder: Annotated[Text, Meta(description="its path; folders inside of it are out of reach")]
    write: Annotated[bool, Meta(description="they may also upload new files")] = False
    bytes_max: Annotated[Positive, Meta(description="size of all its files, beyond which uploads fail")] = 1_073_741_824


class Majula(Section, frozen=True, kw_only=True):
    """relay as a node of Majula: docs/majula.md."""

    node: Annotated[NodeId, Meta(description="relay's id among Majula's nodes")] = "relay"
    token: Annotated[
        Secret | None, Meta(description="the token that all linked nodes share; without it there are no links")
    ] = None
    peers: Annotated[
        tuple[Text, ...], Meta(description="nodes that relay dials: `tcp://HOST:PORT` or `kcp://HOST:PORT`")
    ] = ()
    realm: Annotated[Name, Meta(description="the realm in which linked nodes meet relay's clients")] = "default"
    permissions: Annotated[Permit, Meta(description="what linked nodes may do in relay")] = Permit(
        publish=ALL, subscribe=ALL, push=ALL, call=ALL, register=ALL
    )
    topics: Annotated[
        tuple[Text, ...],
        Meta(description="topics that relay subscribes to even while no client of this node is in their channels"),
    ] = ()
    targets: Annotated[tuple[MajulaTarget, ...], Meta(description="what tunnels of linked nodes may reach")] = ()
    forwards: Annotated[tuple[MajulaForward, ...], Meta(description="tunnels from relay to linked nodes")] = ()
    files: Annotated[MajulaFiles | None, Meta(description="let linked nodes download and upload files")] = None
    started_max: Annotated[Positive, Meta(description="tunnels that the API may open, or register")] = 64
    streams_max: Annotated[Positive, Meta(description="tunnel connections and file transfers at a time")] = 256
    stream_window_bytes: Annotated[
        Positive, Meta(description="what one of them has under way; keep it within a quarter of `slow.queue_bytes_max`")
    ] = 262_144
    stream_idle_s: Annotated[PositiveSeconds, Meta(description="one without traffic for this long is closed")] = 600.0
    fragment_bytes: Annotated[
        int, Meta(ge=64, le=65_536, description="largest fragment that relay sends; Majula's `frame_size`")
    ] = 4096
    idle_timeout_s: Annotated[
        Annotated[float, Meta(ge=3, le=3600)],
        Meta(description="a link that is silent for this long is closed; a distant one without news is forgotten"),
    ] = 10.0
    clock_skew_s_max: Annotated[
        PositiveSeconds, Meta(description="how far the time in a register may be from the node's")
    ] = 300.0
    call_timeout_s: Annotated[PositiveSeconds, Meta(description="deadline of a call that a linked node makes")] = 6.0
    nodes_max: Annotated[Positive, Meta(description="nodes that relay knows of")] = 256
    links_max: Annotated[Positive, Meta(description="links that relay knows of; also the limit of its own")] = 2048
    topics_max: Annotated[Positive, Meta(description="topics of one node, relay included; also its functions")] = 1000
    seen_max: Annotated[
        Positive, Meta(description="messages, and registers, that relay remembers in order to drop their copies")
    ] = 100_000


class MajulaSignaling(Section, frozen=True, kw_only=True):
    """Majula's signaling server: docs/majula.md."""

    nodes_max: Annotated[Positive, Meta(description="nodes that `/api/nodes` lists, and that are remembered")] = 10_000
    offline_s: Annotated[Seconds, Meta(description="how long a node that has left is listed as offline")] = 300.0
