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
    """``before_ms`` beside its plain twin: all that the clock has shown, millisecond by millisecond."""

    @settings(max_examples=150, deadline=None)
    @given(st.lists(st.tuples(st.integers(1, 40), st.integers(-5, 5)), max_size=8), st.integers(0, 60))
    def test_past_time_matches_reference_model(self, changes, length):
        """The least of what it has shown in that time, and before the beginning, by its first or current setting."""
        shown = [*range(1000 - length, 1000)]
        wall = steady = 1000

        def ask() -> int:
            return past.before_ms(length)

        past = AgeClock(lambda: wall, lambda: steady)
        for waits, step in changes:
            for _ in range(waits):
                shown.append(wall)
                wall, steady = wall + 1, steady + 1
            ask()
            wall += step * STEP_MS
            by_current_clock = wall - length if steady - length < 1000 else wall
            self.assertEqual(ask(), min([*shown[len(shown) - length :], by_current_clock]))

    def test_corrected_clock_does_not_expire_data_from_elsewhere(self):
        """A node starts three days ahead, adopts its cluster's time, and is given a history that is an hour old."""
        wall = 13 * DAY_MS
        past = AgeClock(lambda: wall, lambda: 0)
        wall = 10 * DAY_MS
        self.assertEqual(past.before_ms(DAY_MS), 9 * DAY_MS)


class SetClock(Contract):
    """A store whose clock is set."""

    ahead_ms: int

    def set_clock(self, by_ms: int) -> None:
        """Forward, or back."""
        self.now_ms += by_ms
        self.ahead_ms += by_ms

    async def test_history_age_ignores_clock_jump(self) -> None:
        """A history is as old as it is: with the clock a day ahead it stays for the rest of its time, then it goes."""
        store = self.store()
        for by_ms in (DAY_MS, -DAY_MS):
            channel = f"c{by_ms}"
            keep = Retention(age_ms_max=DAY_MS)
            await self.append(store, self.publication(channel=channel, retention=keep))
            self.now_ms += HOUR_MS
            self.set_clock(by_ms)
            await self.trimmed(store)
            await self.append(store, self.publication(channel=channel, retention=keep))
            self.assertEqual(await self.offsets(store, channel), [1, 2])
            self.now_ms += DAY_MS - HOUR_MS - 1000
            await self.trimmed(store)
            self.assertEqual(await self.offsets(store, channel), [1, 2])
            self.now_ms += (2 if by_ms > 0 else 26) * HOUR_MS  # set back, the first seems to be of tomorrow
            await self.trimmed(store)
            self.assertNotIn(1, await self.offsets(store, channel))

    async def test_key_window_ignores_clock_jump(self) -> None:
        """What is sent again is known for as long as it was to be."""
        store = self.store()
        for by_ms in (HOUR_MS, -HOUR_MS):
            key: dict[str, Any] = {"key": f"k{by_ms}", "channel": f"c{by_ms}"}
            await self.append(store, self.publication(key_until_ms=self.now_ms + 1000, **key))
            self.set_clock(by_ms)
            self.now_ms += 500
            await self.trimmed(store)
            again = self.publication(key_until_ms=self.now_ms + 1000, **key)
            self.assertEqual((await self.append(store, again), again.repeated), ([1], True))


class MemoryTests(SetClock, InMemory, TestCase):
    """In memory."""


class FileTests(SetClock, InFile):
    """In a file."""
