"""The pool in which ``Worker.serve`` runs blocking handlers."""

import threading
import time
from queue import SimpleQueue

from twisted.trial.unittest import SynchronousTestCase

from relay.backend._threads import PooledThreads

WAIT_S = 60


class PooledThreadsTests(SynchronousTestCase):
    def setUp(self):
        self.pool = PooledThreads("jobs", 2)
        self.started = SimpleQueue()
        self.may_finish = threading.Event()
        self.addCleanup(self.pool.close)
        self.addCleanup(self.may_finish.set)

    def work(self):
        self.started.put(threading.current_thread())
        self.may_finish.wait()

    def start_work(self):
        self.pool.submit(self.work)
        return self.started.get(timeout=WAIT_S)

    def finish_work(self, idle_count):
        self.may_finish.set()
        deadline = time.monotonic() + WAIT_S
        while len(self.pool._idle) < idle_count:
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.001)

    def test_successive_jobs_share_a_thread(self):
        self.start_work()
        self.start_work()
        self.finish_work(idle_count=2)
        thread = self.start_work()
        self.finish_work(idle_count=2)
        self.assertIs(self.start_work(), thread)

    def test_work_waits_for_a_thread_that_is_cleaning_up(self):
        threads = {self.start_work(), self.start_work()}
        self.pool.submit(self.work)
        self.may_finish.set()
        self.assertIn(self.started.get(timeout=WAIT_S), threads)

    def test_close_ends_an_idle_thread(self):
        thread = self.start_work()
        self.finish_work(idle_count=1)
        self.pool.close()
        thread.join(WAIT_S)
        self.assertFalse(thread.is_alive())

    def test_close_ends_a_busy_thread_after_its_work(self):
        thread = self.start_work()
        self.pool.close()
        self.may_finish.set()
        thread.join(WAIT_S)
        self.assertFalse(thread.is_alive())
