"""Times of day that clients say: Unix time in ms, which is easily mistaken for seconds."""

from __future__ import annotations

from typing import Final

from relay.errors import BadBody

SECONDS_MIN: Final = 1_000_000_000
SECONDS_MAX: Final = 100_000_000_000
"""In seconds this is September 2001 to the year 5138, in ms some days of the seventies: seconds are meant."""


def check_ms(name: str, value: int) -> int:
    """``value``, a time in ms. Raises ``BadBody`` for one in seconds."""
    if SECONDS_MIN <= value < SECONDS_MAX:
        raise BadBody(f"{name} must be Unix time in ms; {value} is in seconds")
    return value
