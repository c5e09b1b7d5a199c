"""Tests which signals ``Worker.serve`` takes."""

import asyncio
import signal

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend, Worker
from relay.util.ports import free_port


class SignalTests(SynchronousTestCase):
    def setUp(self):
        self.addCleanup(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.SIG_DFL))
        self.workers = [Worker(Backend(), f"tcp://127.0.0.1:{free_port()}", token="") for _ in range(2)]
        for worker in self.workers:
            worker.job("jobs")(repr)

    async def serve_until_sigterm(self):
        serving = asyncio.gather(*(worker.serve() for worker in self.workers))
        await asyncio.sleep(0)
        handler = signal.getsignal(signal.SIGTERM)
        handler(signal.SIGTERM, None)
        await asyncio.wait_for(serving, 60)
        return handler

    def test_signal_stops_every_worker_and_is_then_restored(self):
        asyncio.run(self.serve_until_sigterm())
        self.assertEqual(signal.getsignal(signal.SIGTERM), signal.SIG_DFL)

    def test_programs_own_handler_is_left_alone(self):
        def stop(number, frame):
            for worker in self.workers:
                worker.stop()

        signal.signal(signal.SIGTERM, stop)
        self.assertIs(asyncio.run(self.serve_until_sigterm()), stop)
