"""Checks that nodes, long-lived clients, a Worker and relay expose stay level under a light, churning load.

The first third of the run fills the caches. In the rest, each process must grow by less than 2 MB an hour. A run of
much less than an hour cannot show that, but it does list the objects that have grown.
"""

import argparse
import asyncio
import contextlib
import logging
import signal
import statistics
import time

import psutil

from relay.test.campaigns.ageing.activities import CACHED_NAMES, fill_name_caches
from relay.test.campaigns.ageing.census import request_census
from relay.test.campaigns.ageing.site import SETTINGS_BY_TOPOLOGY, Site

MB = 1_000_000
GROWTH_MB_PER_HOUR_MAX = 2.0
FAILED_SHARE_MAX = 0.05
"""How often an activity may fail. On a busy host, a few jobs exceed their time limit although they are not meant to."""
WARM_UP_PERIODS = 4
MEASURED_PERIODS = 8
"""In an hour's run, a period is as long as the interval at which a node collects garbage and trims its heap."""
SAMPLE_S = 2.0
ROUNDS_AT_ONCE_MAX = 5
OWNERS_SHOWN = 10
OWNER_BYTES_MIN = 10_000


def growth_mb_per_hour(periods, period_s):
    """Return the trend of each period's smallest size, which leaves out garbage that is about to be collected."""
    hours = [index * period_s / 3600 for index in range(len(periods))]
    return statistics.linear_regression(hours, [min(sizes) / MB for sizes in periods]).slope


class Measurement:
    """The sizes of one process, and its censuses from before and after the measured periods."""

    def __init__(self, name, process, period_s):
        self.name = name
        self.process = process
        self.periods = []
        self.censuses = []
        self._descriptor_counts = []
        self._period_s = period_s

    def size(self):
        """Return the resident bytes without mapped files, which the kernel may drop, and which could so hide growth."""
        memory = psutil.Process(self.process.pid).memory_info()
        return memory.rss - memory.shared

    async def take_census(self):
        self._descriptor_counts.append(psutil.Process(self.process.pid).num_fds())
        self.censuses.append(await request_census(self.process.folder))

    @property
    def growth(self):
        return growth_mb_per_hour(self.periods[WARM_UP_PERIODS:], self._period_s)

    def describe(self):
        before, after = self.censuses
        descriptors_before, descriptors_after = self._descriptor_counts
        lines = [
            f"{self.name}: {self.growth:+.2f} MB an hour, to {min(self.periods[-1]) / MB:.1f} MB; "
            f"objects {(after.total() - before.total()) / MB:+.2f} MB; "
            f"descriptors {descriptors_before} to {descriptors_after}"
        ]
        for owner, size in (after - before).most_common(OWNERS_SHOWN):
            if size >= OWNER_BYTES_MIN:
                lines.append(f"    {size / 1000:+7.0f} kB  {owner}")
        return "\n".join(lines)


async def soak(topologies, seconds, round_s, report, cached_names=CACHED_NAMES):
    """Run the topologies together. Return the measurement of each process, and the tally of each topology."""
    period_s = seconds / (WARM_UP_PERIODS + MEASURED_PERIODS)
    async with contextlib.AsyncExitStack() as cleanup:
        sites = [Site(topology, cleanup) for topology in topologies]
        measurements = []
        for site in sites:
            await site.start()
            for node in site.nodes:
                await asyncio.to_thread(fill_name_caches, node, cached_names)
            measurements += [Measurement(name, process, period_s) for name, process in site.processes.items()]
            report(f"{site.topology}: started")

        has_ended = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            for site in sites:
                tasks.create_task(_run_rounds(site, round_s, has_ended))
            for phase, count in (("warming up", WARM_UP_PERIODS), ("measuring", MEASURED_PERIODS)):
                for period in range(1, count + 1):
                    core_share = await _sample_period(measurements, period_s)
                    report(f"{phase}, {period} of {count}, at {core_share:.0%} of a core; least MB:")
                    for site in sites:
                        report(_describe_progress(site, measurements))
                report("counting the objects")
                for measurement in measurements:  # All at once, they would starve the nodes of a small machine.
                    await measurement.take_census()
            has_ended.set()
    return measurements, {site.topology: site.tally for site in sites}


async def _run_rounds(site, round_s, has_ended):
    slots = asyncio.Semaphore(ROUNDS_AT_ONCE_MAX)
    async with asyncio.TaskGroup() as rounds:
        while not has_ended.is_set():
            await slots.acquire()
            rounds.create_task(site.run_round()).add_done_callback(lambda task: slots.release())
            await asyncio.sleep(round_s)


async def _sample_period(measurements, period_s):
    """Add a period to each measurement. Return the share of a core that their processes and this one have used."""

    def cpu_s():
        return time.process_time() + sum(each.process.cpu_s() for each in measurements)

    started_at = time.monotonic()
    cpu_before_s = cpu_s()
    for measurement in measurements:
        measurement.periods.append([measurement.size()])
    while time.monotonic() < started_at + period_s:
        await asyncio.sleep(min(period_s, SAMPLE_S))
        for measurement in measurements:
            measurement.periods[-1].append(measurement.size())
    return (cpu_s() - cpu_before_s) / (time.monotonic() - started_at)


def _describe_progress(site, measurements):
    sizes = ", ".join(
        f"{each.name.partition('/')[2]} {min(each.periods[-1]) / MB:.1f}"
        for each in measurements
        if each.name in site.processes
    )
    return f"    {site.topology}: {sizes}; {site.tally.successes.total()} done, {site.tally.failures.total()} failed"


def find_problems(measurements, tallies):
    """Yield each reason why the run has failed."""
    for measurement in measurements:
        if measurement.growth >= GROWTH_MB_PER_HOUR_MAX:
            yield f"{measurement.name} grows"
    for topology, tally in tallies.items():
        for activity, failures in tally.failures.items():
            if failures > FAILED_SHARE_MAX * (failures + tally.successes[activity]):
                yield f"{topology}: {activity} fails too often"


def _print_progress(line):
    print(time.strftime("%H:%M:%S"), line, flush=True)


def main():
    choices = list(SETTINGS_BY_TOPOLOGY)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--on", nargs="+", choices=choices, default=choices, help="the topologies; by default all")
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--round-seconds", type=float, default=8.0, help="the interval of each topology's rounds")
    arguments = parser.parse_args()

    logging.disable(logging.ERROR)  # Clients log the failures that the activities provoke.
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The processes must be stopped in that case too.
    run = soak(arguments.on, arguments.minutes * 60, arguments.round_seconds, _print_progress)
    measurements, tallies = asyncio.run(run)

    for measurement in measurements:
        print(measurement.describe())
    for topology, tally in tallies.items():
        for activity, error in tally.last_errors.items():
            print(f"{topology}: {activity} failed {tally.failures[activity]} times, last with {error}")
    problems = list(find_problems(measurements, tallies))
    print(f"failed: {'; '.join(problems)}" if problems else "ok: every process is level")
    return 1 if problems else 0
