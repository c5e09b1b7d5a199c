"""Computes the times that a cron expression matches in a time zone, also when the zone's clocks change.

cronsim is given only local times without a zone. Its own handling of clock changes ignores expressions with seconds,
and can return a time on the wrong side of its start during a repeated hour.

As in Debian's cron, an expression has *fixed times* if neither its minute nor its hour starts with ``*``::

                   in a skipped hour                      in a repeated hour
    fixed times    run when it ends, a second apart       run in its first pass
    other times    do not exist                           run in both passes
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import takewhile
from typing import Final
from zoneinfo import ZoneInfo, available_timezones

from relay.errors import ConfigError

MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
SPREAD_S_MAX: Final = 3600
"""For how long after a skipped hour its runs can delay the later ones."""
FORWARDS: Final = 1
BACKWARDS: Final = -1


class CronTimes:
    """The Unix times that a cron expression matches in a time zone. Raises ``ConfigError`` if either is invalid."""

    def __init__(self, cron: str, zone: str) -> None:
        from cronsim import CronSim, CronSimError  # imported lazily: most nodes have no schedules

        self._cron = MACROS.get(cron.strip().lower(), cron)
        self._iterate = CronSim
        self._zone = _find_zone(zone)
        try:
            CronSim(self._cron, datetime.fromtimestamp(0, UTC))
        except CronSimError as error:
            reason = "remove the time zone, and write it as `timezone`" if _names_a_zone(cron) else error
            raise ConfigError(f"cron: {cron!r}: {reason}") from None
        minute, hour = self._cron.split()[-5:-3]
        self._has_fixed_times = not minute.startswith("*") and not hour.startswith("*")

    def last(self, now_s: float) -> float:
        """Return the latest time at or before ``now_s``, or 0 if none is found."""
        last_s = self._search(int(now_s) + 1, BACKWARDS)
        if last_s is None:
            return 0.0
        if self._may_be_spread(last_s):
            return max(takewhile(lambda at_s: at_s <= now_s, self._spread_times(last_s)))
        return last_s

    def next(self, now_s: float) -> float | None:
        """Return the first time after ``now_s``, or None if none is found."""
        from_s = int(now_s)
        if self._may_be_spread(from_s):
            return next((at_s for at_s in self._spread_times(from_s) if at_s > from_s), None)
        return self._search(from_s, FORWARDS)

    def format(self, at_s: float) -> str:
        """Return a Unix time as the local time of the schedule's zone."""
        return datetime.fromtimestamp(at_s, self._zone).isoformat(" ")

    def _search(self, from_s: int, direction: int) -> int | None:
        """Return the nearest time beyond ``from_s``. All fixed times of a skipped hour count as its end."""
        start = self._local(from_s)
        nearest_s = self._search_from(start, from_s, direction)
        first_pass_s, second_pass_s = self._passes(start)
        repeated_s = second_pass_s - first_pass_s
        if not repeated_s or (nearest_s is not None and abs(nearest_s - from_s) < repeated_s):
            return nearest_s

        # The local times behind ``start`` come again in the other pass of this repeated hour.
        other_s = self._search_from(start - direction * timedelta(seconds=repeated_s), from_s, direction)
        found = [at_s for at_s in (nearest_s, other_s) if at_s is not None]
        return min(found, key=lambda at_s: abs(at_s - from_s), default=None)

    def _search_from(self, start: datetime, from_s: int, direction: int) -> int | None:
        for match in self._iterate(self._cron, start, reverse=direction == BACKWARDS):
            for at_s in self._times_of(match)[::direction]:
                if (at_s - from_s) * direction > 0:
                    return at_s
        return None

    def _may_be_spread(self, at_s: int) -> bool:
        return self._has_fixed_times and self._offset(at_s - SPREAD_S_MAX) < self._offset(at_s)

    def _spread_times(self, around_s: int) -> Iterator[int]:
        """Yield the times from before the skipped hour that precedes ``around_s``, each in a second of its own."""
        previous_s = around_s - SPREAD_S_MAX
        for match in self._iterate(self._cron, self._local(previous_s)):
            previous_s = max(self._times_of(match)[0], previous_s + 1)
            yield previous_s

    def _times_of(self, match: datetime) -> tuple[int, ...]:
        """Return the Unix times at which a matching local time runs, in ascending order."""
        first_pass_s, second_pass_s = self._passes(match)
        if first_pass_s <= second_pass_s:
            return (first_pass_s,) if self._has_fixed_times else (first_pass_s, second_pass_s)
        if not self._has_fixed_times:
            return ()
        around_change = range(second_pass_s, first_pass_s + 1)
        return (around_change[bisect_left(around_change, self._offset(first_pass_s), key=self._offset)],)

    def _passes(self, local: datetime) -> tuple[int, int]:
        """Return the Unix times of a local time's two passes.

        They are equal unless the time is repeated. For a skipped time, the first is after the change of the clocks, and
        the second is before it.
        """
        first_pass = local.replace(tzinfo=self._zone, fold=0)
        return int(first_pass.timestamp()), int(first_pass.replace(fold=1).timestamp())

    def _local(self, at_s: int) -> datetime:
        return datetime.fromtimestamp(at_s, self._zone).replace(tzinfo=None)

    def _offset(self, at_s: int) -> timedelta:
        return datetime.fromtimestamp(at_s, self._zone).utcoffset() or timedelta()


def _find_zone(name: str) -> tzinfo:
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except ValueError, KeyError, OSError:  # OSError: the name is that of a directory
        known = available_timezones()
    spelling = next((zone for zone in ("UTC", *known) if zone.lower() == name.lower()), None)
    if spelling is not None:
        remedy = f"write {spelling!r}"
    elif known:
        remedy = "write a name from the IANA database, such as 'Europe/Berlin'"
    else:
        remedy = "this system has no time zones, so install the package tzdata"
    raise ConfigError(f"timezone: {name!r} is not known; {remedy}")


def _names_a_zone(cron: str) -> bool:
    """Return whether an expression includes a time zone, as in Sidekiq's files or after ``CRON_TZ=``."""
    words = {word.rpartition("=")[2] for word in cron.lower().split()}
    return any(zone.lower() in words for zone in ("UTC", *available_timezones()))
