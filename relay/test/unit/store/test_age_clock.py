"""Tests for measuring the age of stored data when the system clock changes (``relay.store.age_clock``)."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay.interfaces.records import Retention
from relay.store.age_clock import STEP_MS, AgeClock
from relay.test.support.fixtures.stores import InFile, InMemory
from relay.test.support.models.store_contract import Contract

DAY_MS = 86_400_000
HOUR_MS = 3_600_000


class PastTests(SynchronousTestCase):
    """Compares ``before_ms`` with a model that records the clock's reading at every millisecond."""

    @settings(max_examples=150)
    @given(st.lists(st.tuples(st.integers(1, 40), st.integers(-5, 5)), max_size=8), st.integers(0, 60))
    def test_past_time_matches_reference_model(self, changes, age_ms):
        """The result is the lowest reading in the period, extrapolated for the time before start-up."""
        readings = [*range(1000 - age_ms, 1000)]
        wall = steady = 1000

        def cutoff_ms() -> int:
            return age_clock.cutoff_ms(age_ms)

        age_clock = AgeClock(lambda: wall, lambda: steady)
        for wait_ms, step in changes:
            for _ in range(wait_ms):
                readings.append(wall)
                wall += 1
                steady += 1
            cutoff_ms()
            wall += step * STEP_MS
            by_current_clock = wall - age_ms if steady - age_ms < 1000 else wall
            self.assertEqual(cutoff_ms(), min([*readings[len(readings) - age_ms :], by_current_clock]))

    def test_corrected_clock_does_not_expire_data_from_elsewhere(self):
        """A node starts three days ahead, adopts its cluster's time, and is given a history that is an hour old."""
        wall = 13 * DAY_MS
        age_clock = AgeClock(lambda: wall, lambda: 0)
        wall = 10 * DAY_MS
        self.assertEqual(age_clock.cutoff_ms(DAY_MS), 9 * DAY_MS)


class ClockJumpTests(Contract):
    """Tests of a store whose system clock jumps."""

    ahead_ms: int

    def set_clock(self, by_ms: int) -> None:
        """Make the system clock jump forward or back."""
        self.now_ms += by_ms
        self.ahead_ms += by_ms

    async def test_history_age_ignores_clock_jump(self) -> None:
        store = self.store()
        for by_ms in (DAY_MS, -DAY_MS):
            channel = f"c{by_ms}"
            retention = Retention(age_ms_max=DAY_MS)
            await self.append(store, self.publication(channel=channel, retention=retention))
            self.now_ms += HOUR_MS
            self.set_clock(by_ms)
            await self.trimmed(store)
            await self.append(store, self.publication(channel=channel, retention=retention))
            self.assertEqual(await self.offsets(store, channel), [1, 2])

            self.now_ms += DAY_MS - HOUR_MS - 1000
            await self.trimmed(store)
            self.assertEqual(await self.offsets(store, channel), [1, 2])

            self.now_ms += (2 if by_ms > 0 else 26) * HOUR_MS  # after a backward jump, the first one is dated tomorrow
            await self.trimmed(store)
            self.assertNotIn(1, await self.offsets(store, channel))

    async def test_key_window_ignores_clock_jump(self) -> None:
        store = self.store()
        for by_ms in (HOUR_MS, -HOUR_MS):
            key: dict[str, Any] = {"key": f"k{by_ms}", "channel": f"c{by_ms}"}
            await self.append(store, self.publication(key_until_ms=self.now_ms + 1000, **key))
            self.set_clock(by_ms)
            self.now_ms += 500
            await self.trimmed(store)
            again = self.publication(key_until_ms=self.now_ms + 1000, **key)
            self.assertEqual((await self.append(store, again), again.repeated), ([1], True))


class MemoryTests(ClockJumpTests, InMemory, TestCase):
    """In memory."""


class FileTests(ClockJumpTests, InFile):
    """In a file."""
