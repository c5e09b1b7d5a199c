"""Tests that the client's log messages are rate-limited."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.callbacks import Callbacks
from relay.client.log_throttle import REPORTS_MAX


class Log:
    """As much of ``relay.client.runtime.Runtime`` as reports need."""

    def __init__(self) -> None:
        self.time = 0.0
        self.lines: list[str] = []

    def now(self) -> float:
        """As the test says."""
        return self.time

    def report(self, what: str, error: BaseException) -> None:
        """Note it."""
        self.lines.append(what)


class Reports(SynchronousTestCase):
    """A callback that fails for each of a thousand messages a second."""

    def test_one_kind_is_logged_once_per_second(self) -> None:
        """One line a second, with how many others there were."""
        log: Any = Log()
        callbacks = Callbacks(log)
        for _ in range(2):
            for _ in range(1000):
                callbacks.report("the callback", ValueError())
            log.time += 1.0
        self.assertEqual(log.lines, ["the callback", "the callback (999 others unreported)"])

    def test_many_kinds_are_limited_per_second(self) -> None:
        """A few lines a second."""
        log: Any = Log()
        callbacks = Callbacks(log)
        for number in range(1000):
            callbacks.report(f"the channel {number}", ValueError())
        self.assertEqual(len(log.lines), REPORTS_MAX)
