"""Settings for the QUIC transport: a listener's ``quic`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import ADVANCED, OUTPUT_PATH
from relay.config.types import Count, Positive, PositiveSeconds, Section, Text


class Quic(Section, frozen=True, kw_only=True):
    """Options for a listener with `transport: quic`, which needs `tls` and the `aioquic` package. See
    docs/integrations/quic.md."""

    mtu_bytes: Annotated[
        int, Meta(ge=1200, le=65_507, description="largest datagram that relay sends; there is no path MTU discovery")
    ] = 1200
    idle_timeout_s: Annotated[
        PositiveSeconds, Meta(description="a connection that sends nothing for this long is closed")
    ] = 60.0
    retry: Annotated[
        Literal["always", "load", "never"],
        Meta(description="when new clients must first prove their address, which costs them a round trip (Retry)"),
    ] = "load"
    retry_from: Annotated[
        Positive,
        Meta(
            description="with `retry: load`: number of unfinished handshakes, or of failed ones per second, from "
            "which clients must prove their address"
        ),
        ADVANCED,
    ] = 64
    opening_max: Annotated[Positive, Meta(description="concurrent incomplete handshakes"), ADVANCED] = 1024
    streams_max: Annotated[
        int, Meta(ge=1, le=1024, description="single-message streams that a client may open next to its session")
    ] = 16
    stream_bytes_max: Annotated[
        int,
        Meta(ge=1024, le=2**30, description="largest message on such a stream; larger ones use the session's stream"),
        ADVANCED,
    ] = 262_144
    queue_bytes_max: Annotated[
        Positive, Meta(description="unacknowledged bytes to one client at which relay pauses sending to it"), ADVANCED
    ] = 1_048_576
    tickets_max: Annotated[
        Count,
        Meta(
            description="tickets for returning clients, who can then log in with the first datagram (0-RTT); each "
            "works once; 0: none"
        ),
        ADVANCED,
    ] = 10_000
    alpn: Annotated[
        tuple[Text, ...],
        Meta(
            description="ALPN names to accept in addition to those of the listener's protocols, such as `http/1.1` for "
            "erpc clients that offer it; clients that offer no name are then rejected"
        ),
        ADVANCED,
    ] = ()
    key_log: Annotated[
        str,
        Meta(
            description="file to which relay writes the keys of all connections (SSLKEYLOGFILE), for debugging; "
            "empty: none"
        ),
        OUTPUT_PATH,
        ADVANCED,
    ] = ""
