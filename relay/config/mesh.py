"""Settings for a mesh of nodes that discover each other: the ``mesh`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import ADVANCED, DIALED
from relay.config.cluster import ClusterMessages
from relay.config.types import Name, PositiveSeconds, Secret, Section, Text

MULTICAST = "multicast"


class Mesh(Section, frozen=True, kw_only=True):
    """A mesh: nodes that discover each other and exchange messages, with no quorum or peer list.

    See `docs/deployment/scaling.md#mesh`.
    """

    secret: Annotated[
        Secret, Meta(description="shared secret of all nodes: authenticates and encrypts the links between them")
    ]
    find: Annotated[
        tuple[Text, ...],
        Meta(
            min_length=1,
            description="where to look for other nodes: `multicast` on the local network; `HOST:PORT` at every "
            "address of that name, resolved again every `look_s`; `registry` in the configured registry",
        ),
        DIALED,
    ] = (MULTICAST,)
    name: Annotated[Name, Meta(description="nodes with the same name and secret form one mesh")] = "relay"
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
    look_s: Annotated[
        PositiveSeconds, Meta(description="interval between discovery announcements and lookups"), ADVANCED
    ] = 2.0
    nodes_max: Annotated[int, Meta(gt=0, le=1024, description="other nodes; further ones are refused")] = 32
    hub: Annotated[
        bool,
        Meta(
            description="make this node a hub: all nodes link to it, and it forwards messages between nodes without a "
            "direct link"
        ),
    ] = False
    direct_max: Annotated[
        int, Meta(gt=0, le=1024, description="a node that finds this many others, including a hub, links only to hubs")
    ] = 32
    forget_s: Annotated[PositiveSeconds, Meta(description="a lost node is removed from the mesh after this time")] = (
        30.0
    )
    messages: ClusterMessages = ClusterMessages()
