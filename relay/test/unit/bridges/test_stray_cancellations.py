"""A long-lived loop ends when it is stopped, and not when something that it awaits is cancelled."""

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers.reconnect import ReconnectingService
from relay.bridges.registries.base import Poller


@attrs.frozen
class Params:
    reactor: Clock
    attempt: int = 0


class LoopTests:
    def setUp(self):
        self.clock = Clock()
        self.steps = []
        self.stop = self.start()

    def step(self):
        self.steps.append(Deferred())
        return self.steps[-1]

    def test_loop_goes_on_after_a_stray_cancellation(self):
        self.steps[0].cancel()
        self.clock.advance(1)
        self.assertEqual((len(self.steps), len(self.flushLoggedErrors(CancelledError))), (2, 1))
        self.stop()

    def test_stop_ends_the_loop_silently(self):
        self.stop()
        self.assertEqual((self.steps[0].called, self.clock.getDelayedCalls()), (True, []))


class RegistryPollerTests(LoopTests, SynchronousTestCase):
    def start(self):
        poller = Poller("polling", self.step, 1, self.clock)
        poller.start()
        return poller.stop


class BrokerConnectionTests(LoopTests, SynchronousTestCase):
    def start(self):
        service = ReconnectingService(Params(self.clock), "bridge", 1, 1)
        service.serve = self.step
        service.startService()
        return service.stopService
