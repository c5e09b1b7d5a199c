"""The section ``mesh`` of the configuration: nodes that find each other."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.cluster import ClusterMessages
from relay.config.types import Name, PositiveSeconds, Secret, Section, Text

MULTICAST = "multicast"


class Mesh(Section, frozen=True, kw_only=True):
    """Nodes that find each other and exchange messages, without a majority and without files that name them;
    `docs/mesh.md`."""

    secret: Annotated[
        Secret, Meta(description="shared secret of all nodes: authenticates and encrypts the links between them")
    ]
    find: Annotated[
        tuple[Text, ...],
        Meta(
            min_length=1,
            description="where to look for other nodes: `multicast` in the local network; `HOST:PORT` at every address "
            "of that name, which is asked again every `look_s`; `registry` in the server of that section",
        ),
    ] = (MULTICAST,)
    name: Annotated[Name, Meta(description="nodes with the same name and secret belong together")] = "relay"
    listen: Annotated[
        str,
        Meta(
            description="address where this node accepts other nodes, a Twisted endpoint string. Empty: port 7400, or "
            "any free port where that is taken"
        ),
    ] = ""
    group: Annotated[Text, Meta(description="address and port of the multicast group")] = "239.255.74.0:7400"
    interface: Annotated[
        str, Meta(description="address of the network interface for multicast; empty: the system's choice")
    ] = ""
    look_s: Annotated[PositiveSeconds, Meta(description="interval for announcing this node, and for looking")] = 2.0
    nodes_max: Annotated[int, Meta(gt=0, le=1024, description="other nodes; further ones are refused")] = 32
    hub: Annotated[
        bool, Meta(description="all nodes link to this one, and it passes on messages of those without a direct link")
    ] = False
    direct_max: Annotated[
        int,
        Meta(gt=0, le=1024, description="a node that finds so many others, and hubs among them, links to hubs only"),
    ] = 32
    forget_s: Annotated[PositiveSeconds, Meta(description="relay forgets a lost node after this time")] = 30.0
    messages: ClusterMessages = ClusterMessages()
