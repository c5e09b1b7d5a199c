"""The records and interface of a store whose last values are read on demand, instead of being cached by every node."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from relay.errors import Full
from relay.interfaces.records import LastValue
from relay.wire.audience import Audience


class RestrictedLastValue(LastValue, frozen=True, kw_only=True):
    """A last value that only the sessions in ``audience`` may receive."""

    audience: Audience


class ValuesRefused(Full):
    """Some values of a batch did not fit, and their channels have kept the previous ones. The others were stored.

    Args:
        reasons: The reason for each refusal, by realm and channel.
    """

    def __init__(self, reasons: dict[tuple[str, str], str]) -> None:
        super().__init__(next(iter(reasons.values())))
        self._reasons = reasons

    def error_for(self, realm: str, channel: str) -> Full | None:
        """Return the error for the publisher of one value, or None if that was stored."""
        reason = self._reasons.get((realm, channel))
        return None if reason is None else Full(reason)


class LastValuePage(NamedTuple):
    """Values in the order of their channels. ``continue_after`` is "" on the last page. Any page may be empty."""

    values: list[LastValue]
    continue_after: str


class LastValueSource(Protocol):
    """Reads last values from a store that all nodes share."""

    async def read_page(self, realm: str, pattern: str, after: str) -> LastValuePage:
        """Read values that match a name or pattern, from the channels after ``after``. Raises ``RelayError``."""

    async def read_names(self, realm: str, prefix: str, after: str) -> tuple[list[str], str]:
        """Read some sorted channels that start with ``prefix`` and follow ``after``. Raises ``RelayError``.

        Also return ``after`` for the next page, or "" if this is the last one.
        """
