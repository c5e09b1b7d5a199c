"""Tests the places where the asyncio client and the ``Worker`` meet other threads."""

import asyncio
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.backend.worker import Job, _complete_from_thread, _run_job, _Runner
from relay.client.aio import _StreamProtocol


def run_job(handler, job, outcome):
    runner = _Runner(handler, results=None, threads=None, turns=None, shares_loop=False, needs_thread=True)
    _run_job(runner, job, SimpleNamespace(tracked=False), partial(_complete_from_thread, weakref.ref(outcome)))


class ReadBufferTests(SynchronousTestCase):
    def setUp(self):
        self.received = []
        self.protocol = _StreamProtocol(SimpleNamespace())
        self.protocol.data_received = self.received.append

    def read_into_buffer(self, data):
        self.protocol.get_buffer(-1)[: len(data)] = data

    def test_later_read_does_not_change_an_earlier_one(self):
        for data in (b"first", b"next"):
            self.read_into_buffer(data)
            self.protocol.buffer_updated(len(data))
        self.assertEqual(self.received, [b"first", b"next"])

    def test_read_in_another_thread_does_not_interfere(self):
        self.read_into_buffer(b"ours")
        with ThreadPoolExecutor() as threads:
            threads.submit(self.read_into_buffer, b"theirs").result()
        self.protocol.buffer_updated(len(b"ours"))
        self.assertEqual(self.received, [b"ours"])


class ReturnValueTests(SynchronousTestCase):
    def test_plain_handlers_value_is_released_before_the_loop_runs(self):
        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        released = []

        class Cursor:
            def __del__(self):
                released.append("cursor")

        run_job(lambda job: Cursor(), Job(value=1), loop.create_future())
        self.assertEqual(released, ["cursor"])


class AbandonedJobTests(SynchronousTestCase):
    def setUp(self):
        self.loop = asyncio.new_event_loop()
        self.addCleanup(self.loop.close)
        self.outcome = self.loop.create_future()
        self.outcome.cancel()

    def test_job_ends_quietly_while_the_worker_closes(self):
        reports = []
        self.loop.set_exception_handler(lambda loop, report: reports.append(report))
        run_job(repr, Job(value=1), self.outcome)
        self.loop.run_until_complete(asyncio.sleep(0))
        self.assertEqual(reports, [])

    def test_job_ends_quietly_after_the_worker_has_closed(self):
        self.loop.close()
        jobs = []
        run_job(jobs.append, Job(value=1), self.outcome)
        self.assertEqual(jobs, [Job(value=1)])
