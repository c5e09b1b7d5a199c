"""Tests that the client's log messages are rate-limited."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.callbacks import Callbacks
from relay.client.log_throttle import REPORTS_MAX


class FakeRuntime:
    """The part of ``relay.client.runtime.Runtime`` that error reports use."""

    def __init__(self) -> None:
        self.time = 0.0
        self.lines: list[str] = []

    def now(self) -> float:
        return self.time

    def report(self, what: str, error: BaseException) -> None:
        self.lines.append(what)


class LogThrottleTests(SynchronousTestCase):
    def test_one_kind_is_logged_once_per_second(self) -> None:
        runtime: Any = FakeRuntime()
        callbacks = Callbacks(runtime)
        for _ in range(2):
            for _ in range(1000):
                callbacks.report("the callback", ValueError())
            runtime.time += 1.0
        self.assertEqual(runtime.lines, ["the callback", "the callback (999 others unreported)"])

    def test_many_kinds_are_limited_per_second(self) -> None:
        runtime: Any = FakeRuntime()
        callbacks = Callbacks(runtime)
        for number in range(1000):
            callbacks.report(f"the channel {number}", ValueError())
        self.assertEqual(len(runtime.lines), REPORTS_MAX)
