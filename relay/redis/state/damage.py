"""Keeps one damaged record in Redis from failing the whole page that it is read with."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import DecodeError
from twisted.logger import Logger

log = Logger()


def decode_or_skip[T](description: str, decode: Callable[..., T], *fields: Any) -> T | None:
    """Return ``decode(*fields)``. If the record is malformed, log its ``description`` and return None."""
    try:
        return decode(*fields)
    except (DecodeError, TypeError, ValueError) as error:
        report_damage(description, error)
        return None


def report_damage(description: str, error: Exception) -> None:
    """Log that a record is skipped."""
    log.error(
        "{record} is damaged in Redis ({error}) and was skipped; check Redis's disk and memory",
        record=description,
        error=str(error),
    )
