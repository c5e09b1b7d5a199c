"""Checks the ``limits`` and ``timing`` sections."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.config import Config, Timing
from relay.config.listener import WebSocket
from relay.node.workers.identity import worker_count

BACKLOGS_PER_BUDGET_MIN: Final = 3
"""A returning MQTT session's messages take up to twice their size, and other clients need room too."""


def check_limits(config: Config) -> Iterator[str]:
    """Check the settings that another one limits."""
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

    # Without a deadline, a longer wait would use up the time in which cancelled handlers clean up. The supervisors of
    # workers and of ``--reload`` would also take the waiting process for hung, and kill it.
    default_s = Timing().push_drain_s
    if timing.push_drain_s > default_s and timing.stop_max_s is None:
        yield f"timing.push_drain_s: more than {default_s:g} s needs a deadline for the stop; set timing.stop_max_s too"


def message_size_notes(config: Config) -> Iterator[tuple[str, bool]]:
    """Yield ``(text, is_warning)`` for each listener whose limit on a message's size differs from the node's.

    A limit that the user has chosen for the listener gets only a hint. A higher one can be meant for batches.
    """
    frame_bytes_max = config.limits.frame_bytes_max
    default_bytes_max = WebSocket().message_bytes_max
    for listener in config.listeners:
        if "websocket" not in listener.protocols:
            continue
        message_bytes_max = listener.websocket.message_bytes_max
        if message_bytes_max < frame_bytes_max:
            text = (
                f"listener {listener.label}: its websocket.message_bytes_max of {message_bytes_max} is lower than "
                f"limits.frame_bytes_max, which is {frame_bytes_max}; raise it too if WebSocket clients send messages "
                "of that size"
            )
            yield text, message_bytes_max == default_bytes_max
        elif message_bytes_max > max(frame_bytes_max, default_bytes_max):
            text = (
                f"listener {listener.label}: its websocket.message_bytes_max is {message_bytes_max}, but "
                f"limits.frame_bytes_max still limits each message to {frame_bytes_max}; raise that too"
            )
            yield text, False


def memory_budget_warnings(config: Config) -> Iterator[str]:
    """Warn if one MQTT session's backlog could exceed the memory budget that the user has set."""
    budget = config.limits.buffer_bytes_max
    serves_mqtt = any("mqtt" in listener.protocols for listener in config.listeners)
    if budget is None or not serves_mqtt:
        return
    needed = BACKLOGS_PER_BUDGET_MIN * config.stored_sessions.session_bytes_max * worker_count(config)
    if budget < needed:
        yield (
            "limits.buffer_bytes_max: an MQTT client that returns to a full backlog may be disconnected to free "
            f"memory; raise it to {needed}, or lower stored_sessions.session_bytes_max"
        )
