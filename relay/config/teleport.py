"""The section ``teleport`` of a listener."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Name, Section

Version = Literal["auto", 3, "3-late", 4, 5, 6, 7]
Naming = Literal["http", "rpc"]


class Teleport(Section, frozen=True, kw_only=True):
    """Peers of Teleport and erpc: docs/teleport.md."""

    version: Annotated[
        Version,
        Meta(
            description="of their frames; `3-late` is 3.4 to 3.9. `auto`: as the peer's first frame, and 7 for what "
            "is sent to it before"
        ),
    ] = "auto"
    naming: Annotated[
        Naming, Meta(description="how relay writes the name `a.b` to them: `http` as `/a/b`, `rpc` as `a.b`")
    ] = "http"
    auth: Annotated[
        bool,
        Meta(description="their first frame is AUTH_CALL, with a token or `USER:PASSWORD`; else all are anonymous"),
    ] = False
    provides: Annotated[
        tuple[Name, ...], Meta(description="procedures, or patterns of them, that every peer of this listener answers")
    ] = ()
