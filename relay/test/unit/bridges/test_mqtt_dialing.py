"""Tests of how long an MQTT bridge waits for each IP address of a broker."""

import socket

from twisted.internet.defer import maybeDeferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers import mqtt
from relay.bridges.brokers.endpoints import WorkerThread
from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams
from relay.config.bridges import Broker, Route


class AddressTimeoutTests(SynchronousTestCase):
    def timeouts_of(self, *attempts):
        timeouts = []

        def time_out(address, timeout, source_address):
            timeouts.append(timeout)
            raise TimeoutError("timed out")

        self.patch(socket, "create_connection", time_out)
        self.patch(WorkerThread, "call", lambda thread, function: maybeDeferred(function))
        clock = Clock()
        clock.callFromThread = self.fail
        broker = Broker(kind="mqtt", servers=("a.invalid:1883", "b.invalid:1883"), timeout_s=10)
        for attempt in attempts:
            params = ConnectionParams(clock, broker, "out", "node", attempt=attempt)
            self.failureResultOf(mqtt.Writer(params, Route(name="out")).open(), BrokerError)
        return timeouts

    def test_silent_address_leaves_time_for_the_next(self):
        self.assertEqual(self.timeouts_of(2, 3), [5, 5])

    def test_slow_server_gets_the_whole_time_on_its_first_attempt(self):
        self.assertEqual(self.timeouts_of(0, 1, 4), [10, 10, 10])
