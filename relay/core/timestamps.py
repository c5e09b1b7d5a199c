"""Validates timestamps from clients.

They must be in Unix milliseconds, and sending seconds instead is a common mistake.
"""

from __future__ import annotations

from typing import Final

from relay.errors import BadBody

SECONDS_MIN: Final = 1_000_000_000
SECONDS_MAX: Final = 100_000_000_000
"""The upper end of the range in which a timestamp is assumed to be in seconds by mistake.

As seconds, the range covers September 2001 to the year 5138. As milliseconds, it would fall in the early 1970s.
"""


def check_ms(name: str, value: int) -> int:
    """Return ``value``, or raise ``BadBody`` if it appears to be in seconds rather than milliseconds."""
    if SECONDS_MIN <= value < SECONDS_MAX:
        raise BadBody(f"{name} must be Unix time in ms; {value} is in seconds")
    return value
