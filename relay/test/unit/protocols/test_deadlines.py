"""Tests for many connection deadlines that share one timer (``relay.protocols.datagram.timers``)."""

from __future__ import annotations

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.protocols.datagram.timers import GRAIN_S, DeadlineHeap


class DeadlineTests(SynchronousTestCase):
    def test_rounded_deadlines_fire_in_time(self):
        clock = Clock()

        class Entry:
            due = 0.0

        fired: list[tuple[Any, float]] = []
        deadlines: DeadlineHeap[Entry] = DeadlineHeap(
            clock, clock.seconds, lambda entry: fired.append((entry, clock.seconds())), GRAIN_S
        )
        one = Entry()
        two = Entry()
        deadlines.add(one, 0.1)
        deadlines.add(two, 0.5)
        deadlines.add(one, 0.05)
        deadlines.add(two, 0.7)

        clock.pump([0.001] * 600)
        self.assertEqual([entry for entry, _ in fired], [one, two])
        for (_, when), due in zip(fired, (0.05, 0.5), strict=True):
            self.assertTrue(due <= when <= due + GRAIN_S + 0.002, when)
        self.assertEqual(clock.getDelayedCalls(), [])

    def test_earliest_deadline_fires_once(self):
        clock = Clock()

        class Entry:
            due = 0.0

        called: list[Any] = []
        deadlines: DeadlineHeap[Any] = DeadlineHeap(clock, clock.seconds, lambda entry: called.append(entry))
        first = Entry()
        second = Entry()
        now = clock.seconds()
        deadlines.add(first, now + 2)
        deadlines.add(second, now + 1)
        deadlines.add(first, now + 0.5)
        deadlines.add(first, now + 3)
        self.assertEqual(len(clock.getDelayedCalls()), 1)

        clock.advance(0.6)
        self.assertEqual(called, [first])
        clock.advance(0.5)
        self.assertEqual(called, [first, second])
        clock.advance(5)
        self.assertEqual((called, len(deadlines)), ([first, second], 0))

        deadlines.add(first, clock.seconds() + 1)
        deadlines.stop()
        clock.advance(5)
        self.assertEqual(called, [first, second])
