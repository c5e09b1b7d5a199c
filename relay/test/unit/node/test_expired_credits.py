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
        self.assertEqual(len(self.flushLoggedErrors(OSError)), len(jobs))
        self.assertGreater(len(jobs), 1)
        self.wait(jobs[0].ack())
        self.assertEqual(self.hub.metrics.queue_acked, 1)


class FailedHandlerTests(InProcessCase):
    """A consumer with explicit acks and one credit, whose handler raises for the job "bad"."""

    def setUp(self):
        super().setUp()
        self.start(queues=[{"pattern": "*", "lease_s": 3, "backoff_s_min": 60, "backoff_s_max": 60}])
        self.addCleanup(self.flushLoggedErrors, OSError)
        self.client = self.connect()
        self.jobs = []
        for value in ("bad", "next"):
            self.wait(self.client.enqueue("jobs", value))

    def handle(self, job):
        self.jobs.append(job)
        if job.value == "bad":
            raise OSError("the database is down")

    async def handle_later(self, job):
        self.handle(job)

    def consume(self, handler=None, **options):
        self.wait(self.client.consume("jobs", handler or self.handle, credits=1, ack="explicit", **options))

    def assert_freed_after(self, seconds):
        self.pass_time(seconds - 0.2)
        self.assertEqual([job.value for job in self.jobs], ["bad"])
        self.pass_time(1.4)
        self.assertEqual([job.value for job in self.jobs], ["bad", "next"])

    def test_credit_is_freed_when_the_lease_expires(self):
        self.consume()
        self.assert_freed_after(3)

    def test_credit_of_a_coroutine_is_freed(self):
        self.consume(self.handle_later)
        self.assert_freed_after(3)

    def test_credit_of_a_handler_with_a_time_limit_is_freed(self):
        self.consume(self.handle_later, time_limit_s=60)
        self.assert_freed_after(3)

    def test_renewal_postpones_it(self):
        self.consume()
        self.pass_time(2)
        self.wait(self.jobs[0].renew())
        self.assert_freed_after(3)

    def test_handler_that_returns_keeps_its_credit(self):
        self.consume(self.jobs.append)
        self.pass_time(10)
        self.assertEqual(len(self.jobs), 1)

    def test_request_of_a_client_whose_clock_is_ahead_waits_for_the_lease(self):
        self.consume()
        self.settle()
        self.jobs[0].until = 0
        self.assert_freed_after(3)

    def test_job_can_be_acknowledged_after_its_credit_is_freed(self):
        self.consume()
        self.assert_freed_after(3)
        self.wait(self.jobs[0].ack())
        self.assertEqual(self.hub.metrics.queue_acked, 1)

    def test_job_that_is_renewed_late_frees_its_credit_again(self):
        self.consume()
        self.assert_freed_after(3)
        self.wait(self.jobs[0].renew())
        self.wait(self.jobs.pop().ack())
        self.wait(self.client.enqueue("jobs", "next"))
        self.assert_freed_after(3)
