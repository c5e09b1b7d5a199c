"""Checks the ``queues``, ``pushes`` and ``schedules`` sections."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config
from relay.core.queues.cron_times import CronTimes
from relay.errors import BadName, ConfigError, Denied
from relay.wire.names import check_name, check_pattern, refuse_own


def check_queues(config: Config) -> Iterator[str]:
    """Check the names, patterns and time ranges in queue and push rules."""
    checks = [(f"pushes[{index}].pattern", rule.pattern, check_pattern) for index, rule in enumerate(config.pushes)]
    for index, queue in enumerate(config.queues):
        path = f"queues[{index}]"
        checks.append((f"{path}.pattern", queue.pattern, check_pattern))
        if queue.dead_letter:
            checks.append((f"{path}.dead_letter", queue.dead_letter, check_name))
        for lower, upper in (("lease_s", "lease_s_max"), ("backoff_s_min", "backoff_s_max")):
            if getattr(queue, lower) > getattr(queue, upper):
                yield f"{path}.{lower}: {getattr(queue, lower)} is more than {upper}, which is {getattr(queue, upper)}"

    for setting, name, validate in checks:
        try:
            validate(name)
        except BadName as error:
            yield f"{setting}: {error}"


def check_schedules(config: Config) -> Iterator[str]:
    """Check each schedule's name, queue and cron expression."""
    index_by_name: dict[str, int] = {}
    for index, schedule in enumerate(config.schedules):
        path = f"schedules[{index}]"
        if index_by_name.setdefault(schedule.name, index) != index:
            yield f"{path}.name: {schedule.name!r} is the name of schedules[{index_by_name[schedule.name]}] too"
        try:
            check_name(schedule.queue)
            refuse_own(schedule.queue)
        except (BadName, Denied) as error:
            yield f"{path}.queue: {error}"
        try:
            CronTimes(schedule.cron, schedule.timezone)
        except ConfigError as error:
            yield f"{path}.{error}"
