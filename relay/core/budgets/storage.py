"""Limits how many bytes one user stores per hour, and under how many names."""

from __future__ import annotations

import math
from itertools import islice, takewhile
from typing import Final

from relay import errors
from relay.config.user_budget import UserBudget
from relay.util.token_bucket import TokenBucket

HOUR_S: Final = 3600.0
RECOVERY_S: Final = 2 * HOUR_S
"""After this long without a charge, even a budget that wills have overdrawn is as good as new."""


class StorageUsage:
    """What one user has stored recently."""

    __slots__ = ("_bytes", "_name_expiries", "charged_at_s")

    def __init__(self, settings: UserBudget, now_s: float) -> None:
        self.charged_at_s = now_s
        self._bytes = _full_bucket(settings, now_s)
        # When each name stops counting, earliest first. Hashes keep the table small, however long the names are.
        self._name_expiries: dict[int, float] = {}

    def charge(self, settings: UserBudget, target: tuple[str, str], size: int, now_s: float, is_will: bool) -> None:
        """Charge ``size`` bytes for a message to ``target``, which is a kind and a name.

        A will has no client that could try again, so it may overdraw the budget by another hour's worth.

        Raises:
            LimitExceeded: If the message does not fit. Nothing is charged then.
        """
        self.charged_at_s = now_s
        name_hash = hash(target)
        is_new_name = self._name_expiries.get(name_hash, now_s) <= now_s
        if is_new_name:
            self._check_name_count(settings, now_s, is_will)
        self._charge_bytes(settings, size, now_s, is_will)
        if is_new_name:
            self._name_expiries[name_hash] = now_s + HOUR_S

    def _check_name_count(self, settings: UserBudget, now_s: float, is_will: bool) -> None:
        expiries = self._name_expiries
        for name_hash in list(takewhile(lambda name_hash: expiries[name_hash] <= now_s, expiries)):
            del expiries[name_hash]

        limit = settings.names_per_hour_max
        excess = len(expiries) - (2 * limit if is_will else limit)
        if excess >= 0:
            free_at_s = next(islice(expiries.values(), excess, None))
            raise _refusal(
                f"a user may store messages in {limit} different channels, inboxes and queues per hour "
                "(user_budget.names_per_hour_max)",
                free_at_s - now_s,
            )

    def _charge_bytes(self, settings: UserBudget, size: int, now_s: float, is_will: bool) -> None:
        limit = settings.bytes_per_hour_max
        if size > limit:
            raise errors.LimitExceeded(
                f"the message takes {size} bytes, but a user may store only {limit} per hour "
                "(user_budget.bytes_per_hour_max); send a smaller one"
            )
        if self._bytes.depth != limit:  # A reload has changed the limit.
            self._bytes = _full_bucket(settings, now_s)

        wait_s = self._bytes.take(size, now_s)
        if wait_s > (HOUR_S if is_will else 0.0):
            self._bytes.take(-size, now_s)
            raise _refusal(f"a user may store {limit} bytes per hour (user_budget.bytes_per_hour_max)", wait_s)


def _full_bucket(settings: UserBudget, now_s: float) -> TokenBucket:
    return TokenBucket(settings.bytes_per_hour_max / HOUR_S, settings.bytes_per_hour_max, now_s)


def _refusal(rule: str, wait_s: float) -> errors.LimitExceeded:
    return errors.LimitExceeded(f"{rule}; try again in {math.ceil(wait_s)} s", temporary=True)
