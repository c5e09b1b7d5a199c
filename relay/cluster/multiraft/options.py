"""Timing profiles and limits for Raft groups.

Durations are measured in ticks of ``tick_s`` seconds, unless the option's name contains another unit.
"""

from __future__ import annotations

from typing import Final

import attrs

LAN: Final = {"tick_s": 0.05, "heartbeat_ticks": 1, "election_ticks": 6}
"""For round trips below 10 ms: a 50 ms heartbeat and an election timeout of 300 to 600 ms."""
WAN: Final = {"tick_s": 0.1, "heartbeat_ticks": 3, "election_ticks": 25}
"""For round trips up to 300 ms: a 300 ms heartbeat and an election timeout of 2.5 to 5 s, or about ten round trips."""
PROFILES: Final = {"lan": LAN, "wan": WAN}


@attrs.frozen(kw_only=True)
class GroupOptions:
    """The timing and limits of a node's Raft groups. The defaults are those of the ``lan`` profile."""

    tick_s: float = 0.05
    heartbeat_ticks: int = 1
    election_ticks: int = 6  # randomized up to twice this
    message_bytes_max: int = 256 << 10  # the entries in one append
    inflight_max: int = 256  # unacknowledged appends per node
    inflight_bytes_max: int = 4 << 20
    uncommitted_bytes_max: int = 16 << 20  # per group; proposals are rejected beyond it
    proposal_bytes_max: int = 1 << 20
    proposals_max: int = 65536  # pending, per group
    reads_max: int = 65536  # pending, per group
    request_ticks: int = 100  # the timeout for proposals and reads
    quiet_ticks: int = 20  # a group that is idle for this long stops its heartbeats
    snapshot_log_bytes: int = 16 << 20  # log growth that triggers a snapshot
    snapshot_chunk_bytes: int = 128 << 10  # per frame: 10 ms at 100 Mbit/s
    snapshot_window: int = 4  # unacknowledged chunks in flight
    snapshots_sending_max: int = 4  # concurrent transfers, over all groups
    snapshots_receiving_max: int = 4
    snapshot_ticks: int = 200  # a transfer is aborted after this long without progress
    rebuild_attempts: int = 4  # requests for a copy before a damaged replica turns to the next node
    frame_bytes_max: int = 512 << 10  # appends batched into one frame; a single append may be larger
    campaign_ms_min: int = 10  # the delay before a fast failover election
    campaign_ms_max: int = 60
    campaigns: int = 4  # fast failover attempts before the normal timeout applies
    catch_up_entries_max: int = 1024  # the greatest lag at which a learner may be promoted
    balance_ticks: int = 40  # the interval between leader balancing checks

    def __attrs_post_init__(self) -> None:
        """Raise ValueError if the options are inconsistent."""
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError("heartbeat_ticks must be positive and less than election_ticks")
        if self.inflight_bytes_max < self.message_bytes_max:
            raise ValueError("inflight_bytes_max is less than message_bytes_max")
        if not 0 < self.campaign_ms_min < self.campaign_ms_max:
            raise ValueError("campaign_ms_min must be positive and less than campaign_ms_max")


def options_for(profile: str, **limits: int) -> GroupOptions:
    """Return the options of the ``lan`` or ``wan`` profile. Keyword arguments override individual limits."""
    timing = PROFILES[profile]
    return GroupOptions(
        tick_s=timing["tick_s"],
        heartbeat_ticks=int(timing["heartbeat_ticks"]),
        election_ticks=int(timing["election_ticks"]),
        **limits,
    )
