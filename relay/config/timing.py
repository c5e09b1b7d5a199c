"""The section ``timing``."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import Positive, PositiveSeconds, Seconds, Section


class Timing(Section, frozen=True, kw_only=True):
    """Heartbeats, time-outs and resume."""

    handshake_timeout_s: Annotated[
        PositiveSeconds, Meta(description="a connection that has not logged in after this long is closed")
    ] = 10.0
    heartbeat_s: Annotated[
        PositiveSeconds,
        Meta(
            description="relay sends a ping after this long without data, and closes the connection after 2.5 times "
            "as long"
        ),
    ] = 25.0
    heartbeat_s_min: Annotated[PositiveSeconds, Meta(description="shortest heartbeat that a client may ask for")] = 1.0
    resume_window_s: Annotated[
        Seconds, Meta(description="how long a session can be resumed after its connection was lost; 0: not at all")
    ] = 30.0
    resume_bytes_max: Annotated[
        Positive, Meta(description="size of the frames kept for a session until the client confirms them")
    ] = 1_048_576
    resume_ack_bytes: Annotated[
        Positive, Meta(description="each side confirms received frames at least every so many bytes")
    ] = 65_536
    presence_grace_s: Annotated[
        Seconds,
        Meta(
            description="a member or user who is back within this time was never away in the eyes of others; a "
            "session that can still be resumed has not left"
        ),
    ] = 0.0
    close_timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for closing a connection in order")] = 5.0
    drain_s: Annotated[
        Seconds | None,
        Meta(
            description="a stopping node closes its connections one after the other over this time; 0: all at once; "
            "null: 500 a second, and all within 3 seconds; where other nodes take its sessions, within "
            "`handover_max_s` less `handover_s`"
        ),
    ] = None
    handover_s: Annotated[
        Seconds,
        Meta(
            description="a stopping node of several waits for its sessions to go on at the other nodes until none has "
            "for this long; it ends as soon as all have"
        ),
    ] = 4.0
    handover_max_s: Annotated[
        Seconds,
        Meta(
            description="it waits no longer than this from its first goodbye, or than `handover_s` from its last; keep "
            "it below the time that the service manager leaves a node to stop"
        ),
    ] = 20.0
    unready_s: Annotated[
        Seconds,
        Meta(
            description="a stopping node answers `/readyz` with 503 for this long before it accepts no more "
            "connections; with a load balancer: the interval of its checks"
        ),
    ] = 0.5

    def heartbeat_for(self, wished_ms: int) -> float:
        """The heartbeat, in seconds, of a client that wishes ``wished_ms`` (0: no wish)."""
        if not wished_ms:
            return self.heartbeat_s
        return max(self.heartbeat_s_min, min(wished_ms / 1000, self.heartbeat_s))
