"""Converts the application's times and durations to the protocol's milliseconds."""

from __future__ import annotations

import time
from datetime import datetime
from typing import Any

from relay.errors import BadBody


def ms_of(name: str, at: int | datetime) -> int:
    """Convert ``at`` to Unix time in ms.

    Raises ``BadBody`` for a naive ``datetime``. ``name`` is the argument name to use in the error message.
    """
    if not isinstance(at, datetime):
        return at
    if at.tzinfo is None:
        raise BadBody(f"{name} needs a time zone: datetime.now(timezone.utc), or .astimezone()")
    return int(at.timestamp() * 1000)


def set_due(fields: dict[str, Any]) -> None:
    """Set ``fields["deliver_at"]`` to a Unix time in ms, if ``fields`` has ``deliver_at`` or ``delay_s``.

    A delay is measured on this host's clock. Raises ``BadBody`` for invalid values.
    """
    delay_s = fields.pop("delay_s", None)
    at = fields.get("deliver_at")
    if at is not None:
        fields["deliver_at"] = ms_of("deliver_at", at)
    if delay_s is None:
        return
    if at is not None:
        raise BadBody("give either deliver_at or delay_s, not both")
    delay_ms = duration_ms("delay_s", delay_s)
    fields["deliver_at"] = int(time.time() * 1000) + delay_ms if delay_s else None


def duration_ms(name: str, seconds: float) -> int:
    """Convert seconds to milliseconds. Raises ``BadBody`` unless the value is finite and not negative."""
    if not 0 <= seconds < float("inf"):
        raise BadBody(f"{name} must be 0 or more seconds, not {seconds}")
    return int(seconds * 1000)
