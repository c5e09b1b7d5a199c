"""Settings for the KCP transport: a listener's ``kcp`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import Count, Positive, PositiveSeconds, Secret, Section


class Kcp(Section, frozen=True, kw_only=True):
    """Options for a listener with `transport: kcp`. `docs/integrations/kcp.md` explains how to choose them."""

    profile: Annotated[
        Literal["default", "game", "bulk"],
        Meta(description="preset of timing and windows: for general use, for small urgent messages, or for files"),
    ] = "default"
    cipher: Annotated[
        Literal["aes-256-gcm", "aes-128-gcm", "aes", "aes-256", "aes-192", "aes-128", "salsa20", "xor", "none", "null"],
        Meta(
            description="encryption of datagrams; only the GCM ciphers authenticate, the others exist for clients that "
            "support nothing better"
        ),
    ] = "aes-256-gcm"
    key: Annotated[
        Secret | None, Meta(description="pass phrase, as kcptun takes it, or `hex:` and the 64 digits of a key")
    ] = None
    smux: Annotated[bool, Meta(description="also accept sessions that carry many connections (smux 1 and 2)")] = True
    error_correction: Annotated[
        str,
        Meta(
            pattern=r"^(profile|off|[1-9][0-9]{0,2}/[1-9][0-9]{0,2})$",
            description="forward error correction for sent datagrams: data and parity packets per group, such as "
            "`10/3`; received ones are recognised without it",
        ),
    ] = "profile"
    mtu: Annotated[
        int, Meta(ge=128, le=1500, description="largest datagram that relay sends; larger ones are accepted")
    ] = 1200
    window: Annotated[
        int, Meta(ge=0, le=65_535, description="unacknowledged segments in each direction; 0: the profile's value")
    ] = 0
    rate_bytes_max: Annotated[
        Count, Meta(description="bytes per second sent to one session; 0: the profile's value")
    ] = 0
    ack_interval_ms: Annotated[
        int,
        Meta(ge=0, le=1000, description="longest time for which relay collects acknowledgements; 0: sent at once"),
        ADVANCED,
    ] = 0
    idle_timeout_s: Annotated[
        PositiveSeconds, Meta(description="a session that sends nothing for this long is closed")
    ] = 90.0
    unproven_max: Annotated[Positive, Meta(description="sessions whose address is not verified yet"), ADVANCED] = 4096
