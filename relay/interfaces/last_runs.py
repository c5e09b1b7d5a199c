"""How the stores record a schedule's last run, in the same transaction as its job.

The record is a queue's idempotency key of a special kind, so backups and moves between stores carry it too. The key
names the schedule, and its digest is the Unix time at which the run was due. It never expires, and each run replaces
it. A job that was due no later than the recorded run is a duplicate.

Stored by relay 1.1: an ordinary key for each recent run, instead of this record. A store that finds that key treats
the job as a duplicate, and records its run.
"""

from __future__ import annotations

from typing import Final

from relay.interfaces.records import QueuePut

LAST_RUN_KEY: Final = "\x02\n"
"""The prefix of the key, which the schedule's name follows.

No other key of a queue has it: a client's key starts with a user name, which has no control characters.
"""
CORRECTED_S: Final = 3 * 3600
"""A run that is more than this many seconds in the future is ignored, because the clock was wrong then.

Suppose that a host boots with its clock years ahead, and the clock is then corrected. Without this rule, the host would
run no jobs for years. cron has the same rule.
"""


def key_of_run(schedule: str, due_s: int) -> str:
    """Return the key with which a schedule enqueues a job. ``describe_run`` converts it for the store."""
    return f"{LAST_RUN_KEY}{schedule}\n{due_s}"


def describe_run(put: QueuePut) -> None:
    """Divide a key from ``key_of_run`` into the key and the digest that the store keeps."""
    put.key, _, due_s = put.key.rpartition("\n")
    put.digest = int(due_s)


def expiring_key_of(put: QueuePut) -> str:
    """Return the ordinary key under which relay 1.1 stored the same run."""
    return f"$schedule\n{put.key.removeprefix(LAST_RUN_KEY)}\n{put.digest}"


def horizon_s(put: QueuePut) -> int:
    """Return the latest time that a recorded run can have if the clock was right."""
    return put.at_ms // 1000 + CORRECTED_S
