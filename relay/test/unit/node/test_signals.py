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
from relay.node.process.main import Node
from relay.node.process.signals import Signals


class FakeReactor:
    """Calls at once; stops once, as the real one."""

    def __init__(self) -> None:
        self.stops = 0

    def callFromThread(self, function: Callable[..., object], *args: Any) -> None:
        """Now."""
        function(*args)

    def stop(self) -> None:
        """The second time raises."""
        if self.stops:
            raise ReactorNotRunning
        self.stops += 1


class SignalTests(SynchronousTestCase):
    """The node's handlers, called as Python would."""

    def setUp(self) -> None:
        """What was called is in ``done``."""
        self.done: list[str] = []
        self.reactor = FakeReactor()
        drain, reload, reopen = (partial(self.done.append, each) for each in ("drain", "reload", "reopen"))
        self.signals = Signals(self.reactor, drain, reload, reopen)

    def send(self, *numbers: int) -> None:
        """As if these signals came."""
        for number in numbers:
            self.signals._caught(number, None)

    def test_hangup_reloads(self) -> None:
        """SIGHUP reads the configuration again, as often as it comes."""
        self.send(signal.SIGHUP, signal.SIGHUP)
        self.assertEqual(self.done, ["reload", "reload"])

    def test_sigusr1_reopens_log_file(self) -> None:
        """SIGUSR1 opens the log file anew, while draining, too."""
        self.send(signal.SIGUSR1, signal.SIGTERM, signal.SIGUSR1)
        self.assertEqual(self.done, ["reopen", "drain", "reopen"])

    def test_second_signal_stops_immediately(self) -> None:
        """The first SIGTERM or SIGINT drains, the second stops, more do nothing; nor does the drain that ends then."""
        self.send(signal.SIGTERM)
        self.assertEqual((self.done, self.reactor.stops), (["drain"], 0))
        self.send(signal.SIGINT, signal.SIGTERM)
        self.signals.stop()
        self.assertEqual((self.done, self.reactor.stops), (["drain"], 1))

    def test_signals_do_not_kill_starting_node(self) -> None:
        """Neither SIGHUP nor SIGUSR1 ends a node that is still starting."""
        for number in (signal.SIGHUP, signal.SIGUSR1):
            self.addCleanup(signal.signal, number, signal.getsignal(number))
        node = Node(Config(), None)
        node.setServiceParent(Application("relay"))
        for number in (signal.SIGHUP, signal.SIGUSR1):
            signal.raise_signal(number)
        self.assertTrue(node._reload_pending)

    def test_no_reload_while_draining(self) -> None:
        """A draining node does not open its listeners again."""
        self.send(signal.SIGTERM, signal.SIGHUP)
        self.assertEqual(self.done, ["drain"])
