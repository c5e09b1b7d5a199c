"""Checks that recurring jobs are enqueued exactly once, whatever happens to the nodes."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from functools import partial
from typing import Any, Final

from relay.test.campaigns.faults.clients import patiently
from relay.test.campaigns.faults.workload import POLL_S, Workload
from relay.test.support.polling import holds_within
from relay.test.support.servers.node_process import mark_as_upgraded

SKEW_MS: Final = 2000
"""One node decides that a run is due, and another stamps the job. A node that has just started on a busy machine knows
the common time only roughly, so the stamp can be just before the minute."""


class Schedules(Workload):
    """One schedule is due every minute. The other was due once, so each node that starts tries to catch up on it.

    Only the stored last run prevents a repeat of that one, because no idempotency key lasts for its ``missed_s``.
    """

    async def prepare(self) -> dict[str, Any]:
        for node in self.deployment.nodes.values():
            mark_as_upgraded(node.data)
        cron = time.strftime("%M %H * * *", time.gmtime())
        once = {"name": "once", "cron": cron, "queue": "once", "missed_s": 36_000}
        return {"schedules": [once, {"name": "minutely", "cron": "* * * * *", "queue": "minutely"}]}

    async def open(self) -> None:
        # The nodes may still be catching up on the minutes before their start.
        self._first_minute = int((time.time() + 10) // 60) + 1

    async def finish(self) -> list[str]:
        minutes = range(self._first_minute, int(time.time() // 60) + 1)
        single_runs = set()
        minute_by_offset = {}

        def record(job: Any) -> None:
            minute_by_offset[job.offset] = (job.accepted_at + SKEW_MS) // 60_000

        client = await self.connect(0)
        await patiently(partial(client.consume, "once", lambda job: single_runs.add(job.offset)))
        await patiently(partial(client.consume, "minutely", record))
        await holds_within(
            self.options.patience, lambda: single_runs and set(minutes) <= set(minute_by_offset.values())
        )
        await asyncio.sleep(POLL_S)  # A duplicate of the last run would follow it.

        self.counts["minutes"] = len(minutes)
        runs = Counter(minute_by_offset.values())
        problems = [f"minute {at} had {runs[minute]} runs" for at, minute in enumerate(minutes) if runs[minute] != 1]
        if len(single_runs) != 1:
            problems.append(f"a schedule that was due once had {len(single_runs)} runs")
        return problems
