"""Formats the message and the traceback of a log event for operators."""

from __future__ import annotations

from typing import Final

from twisted.logger import LogEvent, formatEvent
from twisted.python.failure import Failure

from relay.util.redaction import redact

SYSLOG_SEVERITIES: Final = {"critical": 2, "error": 3, "warn": 4, "info": 6, "debug": 7}
"""The number of each log level in syslog and in systemd's journal."""


def format_log_message(event: LogEvent) -> str:
    """Return the event's message as ``formatEvent`` formats it, with credentials masked."""
    template = event.get("log_format")
    if isinstance(template, str) and "log_flattened" not in event:
        # Fast path: Twisted's formatter is written in Python, and would take a tenth of a session's set-up time.
        try:
            return redact(template.format_map(event))
        except Exception:  # noqa: BLE001 - Twisted evaluates "{call()}", or describes what is wrong
            return redact(formatEvent(event))
    return redact(formatEvent(event))


def format_log_traceback(event: LogEvent) -> str:
    """Return the event's traceback with credentials masked, or "" if it has none.

    An event from Python's ``logging`` brings it as text, which includes chained exceptions and groups.
    """
    text = event.get("log_traceback")
    if text:
        return redact(text)
    failure = event.get("log_failure")
    return redact(failure.getTraceback()) if isinstance(failure, Failure) else ""
