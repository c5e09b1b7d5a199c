"""Settings for WAMP: a listener's ``wamp`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Name, Positive, Section


class Wamp(Section, frozen=True, kw_only=True):
    """Options for WAMP clients. See docs/integrations/wamp.md."""

    realms: Annotated[
        tuple[Name, ...],
        Meta(
            description="realms that anonymous clients may join; empty: the listener's own, also under the name "
            "`realm1`, as in WAMP's tutorials. Clients who log in join the realm of their login, whatever this list "
            "says"
        ),
    ] = ()
    timeout_unit: Annotated[
        Literal["ms", "s"],
        Meta(description="unit of a call's `timeout` option; clients written for Crossbar may use seconds"),
    ] = "ms"
    cancel_error: Annotated[
        Literal["auto", "always", "never"],
        Meta(
            description="whether a cancelled call gets an error reply; `auto`: yes, except for autobahn-js (which "
            "would disconnect) unless the mode is `kill`"
        ),
    ] = "auto"
    testaments_max: Annotated[
        Positive, Meta(description="testaments (events published after a session ends) per session")
    ] = 100
    testament_bytes_max: Annotated[Positive, Meta(description="total size of a session's testaments")] = 1_048_576
