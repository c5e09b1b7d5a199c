"""Tests when a consumer gets back the credit of a job whose lease has expired."""

from relay.client.options import ClientOptions
from relay.test.support.fixtures.in_process import InProcessCase


class ExpiredCreditTests(InProcessCase):
    def setUp(self):
        super().setUp()
        self.start(queues=[{"pattern": "*", "lease_s": 1}])
        self.client = self.connect(options=ClientOptions(held_s_max=0.1))
        self.wait(self.client.enqueue("jobs", "first"))

    def test_prefetched_job_that_another_consumer_has_finished_frees_its_credit(self):
        jobs = aiter(self.wait(self.client.consume("jobs", credits=1)))
        self.pass_time(0.1)
        other = self.wait(self.connect().consume("jobs", lambda job: None))
        self.pass_time(5)
        self.wait(other.stop())
        self.wait(self.client.enqueue("jobs", "second"))
        self.assertEqual(self.wait(anext(jobs)).value, "second")

    def test_job_of_a_failed_explicit_handler_can_be_acknowledged_late(self):
        jobs = []

        def fail(job):
            jobs.append(job)
            raise OSError("the database is down")

        self.wait(self.client.consume("jobs", fail, credits=1, ack="explicit"))
        self.pass_time(5)
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)
        self.wait(jobs[0].ack())
        self.assertEqual(self.hub.metrics.queue_acked, 1)
