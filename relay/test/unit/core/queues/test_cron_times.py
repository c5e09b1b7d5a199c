"""Tests for the times of a cron expression, above all around the clock changes of real time zones."""

from bisect import bisect_left, bisect_right
from datetime import datetime, timedelta
from functools import cache
from itertools import pairwise
from zoneinfo import ZoneInfo, available_timezones

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.core.queues import cron_times
from relay.core.queues.cron_times import CronTimes
from relay.errors import ConfigError

DAY_S = 86_400
WEEK_S = 7 * DAY_S
YEARS = range(1_293_840_000, 1_830_297_600, WEEK_S)
"""2011 to 2027, week by week."""
UNUSUAL_ZONES = (
    "America/Havana",  # changes at midnight
    "America/Santiago",  # repeats the last hour of a day
    "Antarctica/Troll",  # changes by two hours
    "Australia/Lord_Howe",  # changes by half an hour
    "Europe/Dublin",  # has a negative daylight saving time
    "Pacific/Apia",  # skipped a whole day
    "Pacific/Chatham",  # changes at a quarter to three
)


def local_time(zone, at_s):
    return datetime.fromtimestamp(at_s, ZoneInfo(zone)).replace(tzinfo=None)


@cache
def clock_changes(zone):
    """Return the Unix times at which a zone's offset changes."""

    def offset(at_s):
        return datetime.fromtimestamp(at_s, ZoneInfo(zone)).utcoffset()

    def find_change(week_s):
        return week_s + bisect_left(range(week_s, week_s + WEEK_S), True, key=lambda s: offset(s) != offset(week_s))

    return [find_change(week_s) for week_s in YEARS if offset(week_s) != offset(week_s + WEEK_S)]


@cache
def zones_with_changes():
    def has_summer_time(zone):
        return len({ZoneInfo(zone).utcoffset(datetime(2011, month, 1)) for month in (1, 7)}) > 1

    return sorted(zone for zone in available_timezones() if has_summer_time(zone) and "/" in zone)


@st.composite
def changes(draw):
    """Draw a zone, one of its clock changes, and the hours on the clock just before and after that."""
    zone = draw(st.sampled_from(UNUSUAL_ZONES) | st.sampled_from(zones_with_changes()))
    change_s = draw(st.sampled_from(clock_changes(zone)))
    hour = local_time(zone, change_s - 1).hour
    hours = draw(st.sets(st.sampled_from([(hour + distance) % 24 for distance in range(-1, 4)]), min_size=1))
    return zone, change_s, hours


def runs_between(times, after_s, until_s):
    runs = []
    while (after_s := times.next(after_s)) <= until_s:
        runs.append(after_s)
    return runs


def field(values):
    return ",".join(map(str, sorted(values)))


class ClockChangeTests(SynchronousTestCase):
    def assert_same_from_any_start(self, times, runs, change_s):
        """Check that a node which starts near a run or near the change finds the same runs."""
        starts = {at_s + distance for at_s in (*runs, change_s) for distance in (-1, 0, 0.5)}
        starts.update(range(change_s - 7200, change_s + 7200, 600))
        for now_s in (start for start in starts if runs[0] <= start < runs[-1]):
            index = bisect_right(runs, now_s)
            self.assertEqual((times.last(now_s), times.next(now_s)), (runs[index - 1], runs[index]), now_s)

    @settings(max_examples=60)
    @given(changes(), st.sets(st.sampled_from([0, 15, 30, 45, 59]), min_size=1, max_size=2), st.data())
    def test_every_fixed_time_runs_once(self, change, minutes, data):
        zone, change_s, hours = change
        seconds = data.draw(st.sets(st.sampled_from([0, 1, 59]), max_size=2), label="seconds, or none")
        times = CronTimes(f"{field(seconds)} {field(minutes)} {field(hours)} * * *", zone)
        after_s, until_s = change_s - DAY_S - 7200, change_s + DAY_S + 7200
        first, last = local_time(zone, after_s), local_time(zone, until_s)
        every_day = [
            (first + timedelta(days=day)).replace(hour=hour, minute=minute, second=second)
            for day in range(5)
            for hour in hours
            for minute in minutes
            for second in seconds or {0}
        ]
        expected = sorted(local for local in every_day if first < local <= last)

        runs = runs_between(times, after_s, until_s)

        self.assertEqual(len(runs), len(expected))
        for at_s, local in zip(runs, expected, strict=True):
            is_on_time = at_s == local.replace(tzinfo=ZoneInfo(zone)).timestamp()
            follows_skipped_hour = change_s <= at_s < change_s + len(runs) and local < local_time(zone, at_s)
            self.assertTrue(is_on_time or follows_skipped_hour, (local, times.format(at_s)))
        self.assert_same_from_any_start(times, runs, change_s)

    @settings(max_examples=40)
    @given(changes(), st.sampled_from(["", "0 "]))
    def test_other_times_run_whenever_the_clock_shows_them(self, change, seconds):
        zone, change_s, hours = change
        times = CronTimes(f"{seconds}*/15 {field(hours)} * * *", zone)
        quarters = range(change_s // 900 * 900 - DAY_S, change_s + DAY_S + 900, 900)
        expected = [at_s for at_s in quarters if local_time(zone, at_s).hour in hours]

        self.assertEqual(runs_between(times, quarters[0] - 1, quarters[-1]), expected)
        self.assert_same_from_any_start(times, expected, change_s)

    def test_daily_job_in_berlin(self):
        for cron in ("30 2 * * *", "0 30 2 * * *"):
            times = CronTimes(cron, "Europe/Berlin")
            for month, day, expected in ((3, 28, "03:00:00+02:00"), (10, 31, "02:30:00+02:00")):
                midnight_s = datetime(2027, month, day, tzinfo=ZoneInfo("Europe/Berlin")).timestamp()
                (run_s,) = runs_between(times, midnight_s, midnight_s + DAY_S)
                self.assertEqual(times.format(run_s), f"2027-{month:02}-{day} {expected}")

    def test_hourly_job_keeps_its_interval(self):
        times = CronTimes("@hourly", "Europe/Berlin")
        for change_s in clock_changes("Europe/Berlin")[-2:]:
            runs = runs_between(times, change_s - 9000, change_s + 9000)
            self.assertEqual([later - earlier for earlier, later in pairwise(runs)], [3600] * 4)


class ErrorTests(SynchronousTestCase):
    def error_of(self, cron="@daily", zone="UTC"):
        return str(self.assertRaises(ConfigError, CronTimes, cron, zone))

    def test_bad_expression_names_its_field(self):
        self.assertEqual(self.error_of("0 3 * *"), "cron: '0 3 * *': Wrong number of fields")
        self.assertEqual(self.error_of("0 25 * * *"), "cron: '0 25 * * *': Bad hour")
        self.assertIn("cron: '@often'", self.error_of("@often"))

    def test_zone_in_the_expression_points_to_its_setting(self):
        for cron in (
            "0 5 * * * Europe/Amsterdam",
            "0 0 5 * * * UTC",
            "@daily Asia/Tokyo",
            "CRON_TZ=Asia/Tokyo 0 5 * * *",
        ):
            self.assertIn("write it as `timezone`", self.error_of(cron))

    def test_zone_in_the_wrong_case_gets_its_spelling(self):
        self.assertEqual(self.error_of(zone="utc"), "timezone: 'utc' is not known; write 'UTC'")
        self.assertIn("write 'Europe/Berlin'", self.error_of(zone="europe/berlin"))

    def test_unknown_zone_gets_an_example(self):
        for zone in ("UTC+2", "Berlin", "Europe", "../etc/passwd"):
            self.assertIn("write a name from the IANA database", self.error_of(zone=zone))

    def test_system_without_zones_is_told_to_install_them(self):
        self.patch(cron_times, "available_timezones", set)
        self.assertIn("install the package tzdata", self.error_of(zone="Europe/Nowhere"))
