"""Decides when a room has shared too many crashes to be resumed, and rewrites the checkpoint of such a *held* room.

Each claim after a crash is counted in the room's stamp, before any of the room's code runs. A checkpoint says how many
of those crashes were recent when it was saved. Stored by relay 0.8: a checkpoint without that number.
"""

from __future__ import annotations

from typing import Final

import msgspec

from relay.core.rooms.checkpoints.requests import Checkpoint, Claimed

RECOVERIES_MAX: Final = 4
"""How often in a row a room is resumed after a crash.

A job can crash its process four times before it becomes a dead letter, and the rooms there must outlast it.
"""
STABLE_S: Final = 180.0
"""A room's crashes are forgotten once it has run for this long in one process."""


def count_recent_crashes(claimed: Claimed) -> int:
    """Return how many processes in a row have ended while they had the room."""
    since_checkpoint = claimed.stamp.rollbacks - claimed.checkpoint.rollbacks
    return claimed.checkpoint.recent_crashes + since_checkpoint


def must_hold(claimed: Claimed, started_at: float) -> bool:
    """Return whether a process that started at this Unix time must not run the room."""
    return count_recent_crashes(claimed) > RECOVERIES_MAX or started_at < claimed.checkpoint.needs_start_after


def allow_attempt(claimed: Claimed) -> Checkpoint:
    """Return a checkpoint with which a held room is resumed, and held again after one more crash."""
    excess = count_recent_crashes(claimed) - RECOVERIES_MAX
    recent_crashes = claimed.checkpoint.recent_crashes - excess
    return msgspec.structs.replace(claimed.checkpoint, recent_crashes=recent_crashes, needs_start_after=0.0)


def allow_attempt_after_restart(claimed: Claimed, now: float) -> Checkpoint:
    """Like ``allow_attempt``, but only for later processes. During a deployment, the others still have the old code."""
    if count_recent_crashes(claimed) <= RECOVERIES_MAX:
        return claimed.checkpoint  # An earlier stop has allowed it, and any node that has restarted since may try.
    return msgspec.structs.replace(allow_attempt(claimed), needs_start_after=now)


def allow_closing(claimed: Claimed, interruption: str) -> Checkpoint:
    """Return a checkpoint with which a held room gets one attempt to run its ``closed``, and takes no further step."""
    if claimed.checkpoint.interruption is not None:
        interruption = claimed.checkpoint.interruption
    elif claimed.stamp.is_finished:
        interruption = "unsaved"
    return msgspec.structs.replace(allow_attempt(claimed), interruption=interruption, is_last_attempt=True)
