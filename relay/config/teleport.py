"""Settings for the Teleport (erpc) protocol: a listener's ``teleport`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Name, Section

Version = Literal["auto", 3, "3-late", 4, 5, 6, 7]
Naming = Literal["http", "rpc"]


class Teleport(Section, frozen=True, kw_only=True):
    """Options for Teleport and erpc peers. See docs/integrations/teleport.md."""

    version: Annotated[
        Version,
        Meta(
            description="frame format version; `3-late` is 3.4 to 3.9. `auto`: detect it from the peer's first frame, "
            "and use 7 until then"
        ),
    ] = "auto"
    naming: Annotated[
        Naming, Meta(description="how the name `a.b` is sent to peers: `http` as `/a/b`, `rpc` as `a.b`")
    ] = "http"
    auth: Annotated[
        bool,
        Meta(
            description="expect AUTH_CALL with a token or `USER:PASSWORD` as the first frame; off: all peers are "
            "anonymous"
        ),
    ] = False
    provides: Annotated[
        tuple[Name, ...], Meta(description="procedures or patterns that every peer on this listener provides")
    ] = ()
