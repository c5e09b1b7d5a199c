"""Checks the ``limits`` and ``timing`` sections."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config


def check_limits(config: Config) -> Iterator[str]:
    """Check the pairs of settings in which one must not exceed the other."""
    limits = config.limits
    timing = config.timing
    for low, high, low_setting, high_setting in (
        (timing.heartbeat_s_min, timing.heartbeat_s, "timing.heartbeat_s_min", "timing.heartbeat_s"),
        (timing.resume_ack_bytes, timing.resume_bytes_max, "timing.resume_ack_bytes", "timing.resume_bytes_max"),
        (limits.deadline_s_default, limits.deadline_s_max, "limits.deadline_s_default", "limits.deadline_s_max"),
        (limits.metadata_bytes_max, limits.frame_bytes_max, "limits.metadata_bytes_max", "limits.frame_bytes_max"),
    ):
        if low > high:
            yield f"{low_setting}: {low} is more than {high_setting}, which is {high}"
