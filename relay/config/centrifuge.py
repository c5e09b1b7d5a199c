"""Settings for the Centrifuge protocol: a listener's ``centrifuge`` section."""

from typing import Annotated, Final, Literal, get_args

from msgspec import Meta

from relay.config._centrifuge_namespace import CentrifugeNamespace
from relay.config._markers import ADVANCED
from relay.config.types import Count, Name, Positive, Section

Transport = Literal["websocket", "http_stream", "sse", "uni_websocket", "uni_http_stream", "uni_sse"]
TRANSPORTS: Final[tuple[Transport, ...]] = get_args(Transport)


class Centrifuge(Section, frozen=True, kw_only=True):
    """Options for Centrifuge clients. See docs/integrations/centrifuge.md."""

    transports: Annotated[
        tuple[Transport, ...], Meta(description="transports that clients may use; empty: only the server API is served")
    ] = TRANSPORTS
    namespaces: Annotated[
        tuple[CentrifugeNamespace, ...],
        Meta(description="the namespaces that exist for clients and the server API; empty: all"),
    ] = ()
    client_refresh: Annotated[
        bool, Meta(description="tell clients when to refresh their token; turn it off if a refresh hook extends it")
    ] = True
    commands_max: Annotated[Positive, Meta(description="commands that a client may send in one frame"), ADVANCED] = 4000
    history_max: Annotated[
        Count, Meta(description="publications in a `history` response; 0: deny `history`, but still allow recovery")
    ] = 300
    filter_nodes_max: Annotated[
        Positive, Meta(description="comparisons and logical operators in a subscription's tag filter")
    ] = 100
    delta: Annotated[
        tuple[Name, ...],
        Meta(description="channels and patterns (in relay's syntax) on which clients may request delta compression"),
    ] = ()
    user_channels: Annotated[
        bool,
        Meta(
            description="restrict channels whose names end with `#ann` or `#ann,bob` to those users; enforced for "
            "Centrifuge clients only"
        ),
    ] = False
    held_bytes_max: Annotated[
        Positive,
        Meta(
            description="bytes of missed server-side subscription messages buffered while a client connects; beyond "
            "it, the remaining subscriptions are announced slightly later"
        ),
    ] = 1_048_576
