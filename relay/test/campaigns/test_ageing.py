"""A short run of the soak that looks for growth, and tests of its measurements."""

import asyncio
import logging

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.ageing.activities import VISITS, Tally
from relay.test.campaigns.ageing.campaign import MB, Measurement, find_problems, soak
from relay.test.campaigns.ageing.census import sizes_by_owner
from relay.test.campaigns.ageing.site import QUEUES


class SampleTests(SynchronousTestCase):
    def test_every_activity_works_and_every_process_is_measured(self):
        self.addCleanup(logging.disable, logging.NOTSET)
        logging.disable(logging.ERROR)
        progress = []
        run = soak(["one"], seconds=1, round_s=1, report=progress.append, cached_names=300)
        measurements, tallies = asyncio.run(run)

        self.assertEqual(set(tallies["one"].successes), {"use_services", *QUEUES, *(each.__name__ for each in VISITS)})
        self.assertEqual([each.name for each in measurements], ["one/node1", "one/clients", "one/worker", "one/expose"])
        for measurement in measurements:
            self.assertIn("MB an hour", measurement.describe())
            self.assertGreater(measurement.censuses[-1].total(), MB)
        self.assertIn("relay.core.hub.Hub.sessions", measurements[0].censuses[-1])


class VerdictTests(SynchronousTestCase):
    def problems_of(self, periods):
        measurement = Measurement("node", process=None, period_s=300)
        measurement.periods = [[size * MB for size in sizes] for sizes in periods]
        return list(find_problems([measurement], {}))

    def test_slow_growth_fails(self):
        self.assertEqual(self.problems_of([100 + 0.2 * index] for index in range(12)), ["node grows"])

    def test_growth_while_warming_up_passes(self):
        self.assertEqual(self.problems_of([100 + min(index, 4)] for index in range(12)), [])

    def test_garbage_that_is_collected_passes(self):
        self.assertEqual(self.problems_of([100, 100 + index] for index in range(12)), [])

    def test_activity_that_does_not_work_fails(self):
        tally = Tally()
        tally.successes.update(rooms=90, jobs=99)
        tally.failures.update(rooms=10, jobs=1)
        self.assertEqual(list(find_problems([], {"one": tally})), ["one: rooms fails too often"])


class Hoard:
    __slots__ = ("__dict__", "in_slot")


class UntrackedRecord(msgspec.Struct, gc=False):
    value: bytes


class CensusTests(SynchronousTestCase):
    def test_growth_is_charged_to_the_attribute_that_holds_it(self):
        hoard = Hoard()
        hoard.in_slot = [[bytes(2 * MB)]]
        hoard.by_name = {"x" * MB: None}
        largest = [(owner, size // MB) for owner, size in sizes_by_owner([hoard, Hoard]).most_common(2)]
        self.assertEqual(largest, [(f"{__name__}.Hoard.in_slot", 2), (f"{__name__}.Hoard.by_name", 1)])

    def test_fields_that_the_collector_does_not_see_are_counted(self):
        hoard = Hoard()
        hoard.in_slot = [UntrackedRecord(bytes(MB))]
        self.assertGreater(sizes_by_owner([hoard, Hoard])[f"{__name__}.Hoard.in_slot"], MB)
