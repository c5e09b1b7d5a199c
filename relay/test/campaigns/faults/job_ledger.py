"""Records what happened to jobs that operators tried to cancel, and checks these rules.

1. No worker receives a job after the answer ``cancelled``.
2. That answer is not given while a worker has the job, its connection and a valid lease. Nor is it given twice.
3. ``gone`` is the answer only if a worker has got the job, or another cancellation may have succeeded.
4. A job is delivered unless a cancellation may have succeeded.
5. A delayed job is not delivered early, unless an operator has asked for that.

All times are those of ``time.monotonic`` in the campaign's process.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

import attrs

from relay.test.campaigns.faults.settings import JOB_LEASE_S

EARLY_S: Final = 0.1
"""The tolerance for a node's estimate of the time."""


@attrs.define
class Attempt:
    """One delivery. ``ended_s`` is when the worker began to settle the job, or may have lost its connection."""

    began_s: float
    ended_s: float = math.inf

    def end(self, now_s: float) -> None:
        self.ended_s = min(self.ended_s, now_s)

    def is_running_at(self, time_s: float) -> bool:
        """Return whether the worker certainly had the job and its lease."""
        return self.began_s <= time_s < min(self.ended_s, self.began_s + JOB_LEASE_S)


@attrs.define
class Cancellation:
    """One request. Besides the API's answers, ``outcome`` can be ``not_done`` or ``unknown``."""

    began_s: float
    ended_s: float = math.inf
    outcome: str = "unknown"

    @property
    def may_have_succeeded(self) -> bool:
        return self.outcome in ("cancelled", "unknown")


@attrs.define
class Job:
    """A stored job. ``due_s`` is lowered when an operator asks to run it."""

    queue: str
    due_s: float
    offset: int = 0
    attempts: list[Attempt] = attrs.Factory(list)
    cancellations: list[Cancellation] = attrs.Factory(list)

    def __str__(self) -> str:
        return f"job {self.offset} of {self.queue}"

    @property
    def is_awaited(self) -> bool:
        """Whether the job has yet to be delivered."""
        return not self.attempts and not any(each.may_have_succeeded for each in self.cancellations)


def find_problems(job: Job, *, clocks_were_right: bool = True) -> Iterator[str]:
    """Check a job against the rules in the module docstring, once the workers have had time to finish."""
    answers_s = [each.ended_s for each in job.cancellations if each.outcome == "cancelled"]
    if len(answers_s) > 1:
        yield f"{job} was cancelled twice"
    for answer_s in answers_s:
        for attempt in job.attempts:
            if attempt.began_s > answer_s:
                yield f"{job} was delivered {attempt.began_s - answer_s:.1f} s after the answer `cancelled`"
            elif attempt.is_running_at(answer_s):
                yield f"{job} was reported as cancelled while a worker had it"

    for cancellation in job.cancellations:
        causes = [*job.attempts, *(each for each in job.cancellations if each.may_have_succeeded)]
        if cancellation.outcome == "gone" and all(cause.began_s > cancellation.ended_s for cause in causes):
            yield f"{job} was reported as gone while it was waiting"

    if job.is_awaited:
        yield f"{job} is neither cancelled nor delivered"
    if clocks_were_right and any(attempt.began_s < job.due_s - EARLY_S for attempt in job.attempts):
        yield f"{job} was delivered before it was due"
