"""Settings for heartbeats, timeouts, session resumption and shutdown: the ``timing`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import Positive, PositiveSeconds, Seconds, Section


class Timing(Section, frozen=True, kw_only=True):
    """Heartbeats, timeouts, session resumption and shutdown."""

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
    heartbeat_s_min: Annotated[
        PositiveSeconds, Meta(description="shortest heartbeat that a client may ask for"), ADVANCED
    ] = 1.0
    resume_window_s: Annotated[
        Seconds, Meta(description="how long a session can be resumed after its connection was lost; 0: not at all")
    ] = 30.0
    resume_bytes_max: Annotated[
        Positive, Meta(description="size of the frames kept for a session until the client confirms them")
    ] = 1_048_576
    resume_ack_bytes: Annotated[
        Positive, Meta(description="each side acknowledges received frames once this many bytes have arrived"), ADVANCED
    ] = 65_536
    presence_grace_s: Annotated[
        Seconds,
        Meta(
            description="no leave event is sent for a member or user who returns within this time; a resumable "
            "session has not left"
        ),
    ] = 0.0
    close_timeout_s: Annotated[
        PositiveSeconds, Meta(description="time limit for closing a connection gracefully"), ADVANCED
    ] = 5.0
    drain_s: Annotated[
        Seconds | None,
        Meta(
            description="time over which a stopping node gradually closes its connections; 0: all at once; null: 500 "
            "a second but within 3 seconds, or within `handover_max_s` minus `handover_s` if other nodes "
            "take over its sessions"
        ),
    ] = None
    handover_s: Annotated[
        Seconds,
        Meta(
            description="a stopping node waits for its sessions to migrate and finish their calls, until all have or "
            "none has for this long"
        ),
    ] = 4.0
    handover_max_s: Annotated[
        Seconds,
        Meta(
            description="longest wait of a stopping node for calls to finish and sessions to migrate, from the first "
            "goodbye frame (or `handover_s` from the last)"
        ),
    ] = 20.0
    stop_max_s: Annotated[
        PositiveSeconds | None,
        Meta(
            description="deadline of a stop or restart, from the signal to the end of the process; set it a few "
            "seconds below the service manager's stop timeout; null: none, but jobs get only 6 seconds"
        ),
    ] = None
    push_drain_s: Annotated[
        Seconds,
        Meta(
            description="a stopping node waits this long for the handler of a one-way push, and then cancels it; more "
            "than the default needs `stop_max_s`"
        ),
        ADVANCED,
    ] = 3.0
    unready_s: Annotated[
        Seconds,
        Meta(
            description="a stopping node answers `/readyz` with 503 for this long before it stops accepting "
            "connections; set it to your load balancer's check interval"
        ),
    ] = 0.5

    def heartbeat_for(self, wished_ms: int) -> float:
        """Return the heartbeat interval in seconds for a client that requests ``wished_ms`` (0 for no preference)."""
        if not wished_ms:
            return self.heartbeat_s
        return max(self.heartbeat_s_min, min(wished_ms / 1000, self.heartbeat_s))
