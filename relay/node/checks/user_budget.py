"""Warns where ``user_budget`` does not keep one user from filling the store.

The budget limits only a rate. What a user can hold is that rate multiplied by the time for which their messages stay.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.config import Config
from relay.config.auth import Permit
from relay.config.loader.schema import dotted
from relay.config.user_budget import UserBudget
from relay.core.budgets.storage import HOUR_S
from relay.node.checks.guards.sections import walk_sections
from relay.wire.names import is_pattern

SHARE_MAX: Final = 0.5
"""The part of a shared limit that one user may be able to take without a warning."""


def budget_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each way in which a user with a budget can still take most of a shared limit."""
    if config.user_budget is not None:
        yield from _unlimited_lifetime_warnings(config)
        yield from _share_warnings(config, config.user_budget)


def _unlimited_lifetime_warnings(config: Config) -> Iterator[str]:
    for index, rule in enumerate(config.channels):
        if rule.history is not None and not rule.history.age_s_max and is_pattern(rule.pattern):
            yield (
                f"channels[{index}].history: publications to {rule.pattern} never expire, so user_budget only slows "
                "down a user who may fill the store with them; set age_s_max"
            )

    for path, section in walk_sections(config):
        if "auth" not in path and "anonymous" not in path:
            continue  # The other permissions are those of linked servers.
        if not isinstance(section, Permit) or "**" in (section.unmetered or ()):
            continue
        if any(map(is_pattern, section.enqueue or ())):
            yield (
                f"{dotted(path)}: jobs never expire, so user_budget only slows down a user who fills queues of their "
                "own choice; list the queues in `enqueue`, without wildcards"
            )
            return  # A file may have thousands of users with the same permissions.


def _share_warnings(config: Config, budget: UserBudget) -> Iterator[str]:
    store = config.store
    # A history under a fixed name is bounded by its own size, and one in memory makes room when that runs short.
    ages_s = [
        rule.history.age_s_max or 0
        for rule in config.channels
        if rule.history is not None and rule.history.kind != "memory" and is_pattern(rule.pattern)
    ]
    size = _total(budget.bytes_per_hour_max, max([budget.inbox_ttl_s, *ages_s]))
    yield from _share_warning(size, "bytes", "store.realm_bytes_max", store.realm_bytes_max)
    if store.kind == "memory":
        yield from _share_warning(size, "bytes", "store.memory_bytes_max", store.memory_bytes_max)
    elif store.kind == "sqlite":
        yield from _share_warning(size, "bytes", "store.file_bytes_max", store.file_bytes_max)

    inboxes = _total(budget.names_per_hour_max, budget.inbox_ttl_s)
    yield from _share_warning(inboxes, "names", "queue_limits.queues_max", config.queue_limits.queues_max)
    if ages_s:
        channels = _total(budget.names_per_hour_max, max(ages_s) + store.channel_idle_s)
        yield from _share_warning(channels, "names", "store.channels_max", store.channels_max)


def _total(per_hour: int, lifetime_s: float) -> int:
    """Return the most that a user can hold. The first hour's worth is available at once."""
    return int(per_hour * (1 + lifetime_s / HOUR_S))


def _share_warning(total: int, unit: str, setting: str, limit: int) -> Iterator[str]:
    if limit and total > SHARE_MAX * limit:
        yield (
            f"user_budget: one user can accumulate {total} {unit} before any expire, which is {total / limit:.0%} of "
            f"{setting}; raise that, or lower user_budget.{unit}_per_hour_max"
        )
