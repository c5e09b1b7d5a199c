"""Tests for the scheduling policy of the store's threads."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor

from twisted.trial.unittest import SynchronousTestCase

from relay.util.gil import avoid_preempting


def policy_after(before: int) -> int:
    """Return the policy that ``avoid_preempting`` leaves in a new thread whose policy was ``before``."""

    def run() -> int:
        os.sched_setscheduler(0, before, os.sched_param(0))
        avoid_preempting()
        return os.sched_getscheduler(0)

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()


class PreemptionTests(SynchronousTestCase):
    if sys.platform != "linux":
        skip = "needs Linux"

    def test_only_the_calling_thread_changes(self) -> None:
        own = os.sched_getscheduler(0)
        self.assertEqual(policy_after(os.SCHED_OTHER), os.SCHED_BATCH)
        self.assertEqual(os.sched_getscheduler(0), own)

    def test_another_policy_is_kept(self) -> None:
        self.assertEqual(policy_after(os.SCHED_IDLE), os.SCHED_IDLE)

    def test_a_refusal_is_ignored(self) -> None:
        def refuse(*arguments: object) -> None:
            raise PermissionError

        self.patch(os, "sched_setscheduler", refuse)
        avoid_preempting()
