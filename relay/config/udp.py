"""Settings for the UDP transport: a listener's ``udp`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config.types import Positive, PositiveSeconds, Section


class Udp(Section, frozen=True, kw_only=True):
    """Options for a listener with `transport: udp`. See docs/integrations/udp.md."""

    mtu_bytes: Annotated[int, Meta(ge=512, le=65_507, description="largest datagram that relay sends")] = 1200
    window_max: Annotated[int, Meta(ge=8, le=1024, description="unacknowledged frames to one client")] = 256
    queue_bytes_max: Annotated[
        Positive, Meta(description="bytes queued for one client beyond the window, at which relay pauses sending to it")
    ] = 65_536
    give_up_s: Annotated[
        PositiveSeconds, Meta(description="a client that acknowledges nothing for this long is disconnected")
    ] = 10.0
    opening_max: Annotated[Positive, Meta(description="concurrent incomplete handshakes of the secure channel")] = 4096
