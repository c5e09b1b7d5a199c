"""Warns of subscriptions and views that succeed, but receive less than the application probably expects."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

FOREIGN_WILDCARDS: Final = (".>", "/#", ":*")
"""The endings with which NATS, MQTT and Redis subscribe to many channels. In relay, they are ordinary characters."""


class MistakeWarnings:
    """Passes a client's first warning of each kind to ``warn``."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._warned_kinds: set[str] = set()

    def check_pattern(self, pattern: str) -> None:
        """Warn if ``pattern`` ends with another system's wildcard."""
        for ending in FOREIGN_WILDCARDS:
            if pattern.endswith(ending):
                self._warn_once(
                    ending,
                    f'"{ending}" is not a wildcard, so the subscription to {pattern} takes it literally; separate a '
                    "name's segments with dots, and match one with * or all the rest with **, as in orders.**",
                )

    def warn_of_missing_replay(self, channel: str) -> None:
        """Warn that a subscription with ``since=0`` starts with live events."""
        self._warn_once(
            "since",
            f"since=0 replays nothing of {channel}, because its history is not available from the first event; use "
            "the argument last for the events that are still stored, or keep more with history in the channel's rule",
        )

    def warn_of_empty_view(self, advice: str) -> None:
        """Pass on the node's advice about a view whose channels no rule retains."""
        self._warn_once("view", advice)

    def _warn_once(self, kind: str, text: str) -> None:
        if kind not in self._warned_kinds:
            self._warned_kinds.add(kind)
            self._warn(text)
