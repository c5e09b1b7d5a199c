"""Tests for the node's handling of signals, in any order."""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.application.service import Application
from twisted.internet.error import ReactorNotRunning
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.process.early_signals import DEFERRED, take_deferred_signals
from relay.node.process.main import Node
from relay.node.process.signals import Signals


class FakeReactor:
    """Runs calls immediately. Like the real reactor, it can be stopped only once."""

    def __init__(self) -> None:
        self.stops = 0

    def callFromThread(self, function: Callable[..., object], *args: Any) -> None:
        function(*args)

    def stop(self) -> None:
        if self.stops:
            raise ReactorNotRunning
        self.stops += 1


class SignalTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.calls: list[str] = []
        self.reactor = FakeReactor()
        drain, reload, reopen = (partial(self.calls.append, action) for action in ("drain", "reload", "reopen"))
        restart = partial(self.calls.append, "restart")
        self.counted: list[str] = []
        self.signals = Signals(self.reactor, drain, reload, reopen, restart, partial(self.counted.append, "stop"))

    def send(self, *numbers: int) -> None:
        for number in numbers:
            self.signals._caught(number, None)

    def test_hangup_reloads(self) -> None:
        self.send(signal.SIGHUP, signal.SIGHUP)
        self.assertEqual(self.calls, ["reload", "reload"])

    def test_sigusr1_reopens_log_file(self) -> None:
        self.send(signal.SIGUSR1, signal.SIGTERM, signal.SIGUSR1)
        self.assertEqual(self.calls, ["reopen", "drain", "reopen"])

    def test_second_signal_stops_immediately(self) -> None:
        self.send(signal.SIGTERM)
        self.assertEqual((self.calls, self.reactor.stops), (["drain"], 0))
        self.send(signal.SIGINT, signal.SIGTERM)
        self.signals.stop()
        self.assertEqual((self.calls, self.reactor.stops), (["drain"], 1))

    def test_signals_do_not_kill_starting_node(self) -> None:
        for number in DEFERRED:
            self.addCleanup(signal.signal, number, signal.getsignal(number))
        node = Node(Config(), None)
        node.setServiceParent(Application("relay"))
        for number in (signal.SIGHUP, signal.SIGUSR1):
            signal.raise_signal(number)
        self.assertIn(signal.SIGHUP, take_deferred_signals())

    def test_sigusr2_restarts(self) -> None:
        self.send(signal.SIGUSR2)
        self.assertEqual((self.calls, self.counted), (["restart"], []))

    def test_no_reload_while_draining(self) -> None:
        """A reload would reopen the listeners."""
        self.send(signal.SIGTERM, signal.SIGHUP)
        self.assertEqual(self.calls, ["drain"])
