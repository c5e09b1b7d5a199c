"""Tests what handlers and followers learn about a job, where the table of endings cannot arrange the case."""

import contextlib
from typing import Any

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import LogLevel, capturedLogs, formatEvent
from zope.interface import implementer

from relay.client import ClientOptions, FailJob, JobInterrupted, RetryJob
from relay.core.queues import lost_jobs
from relay.core.queues.tracking.messages import message_of, public_reason
from relay.errors import Denied
from relay.interfaces import IRelayPlugin
from relay.node.admission import AdmissionService
from relay.test.support.fixtures.in_process import Gate, InProcessCase
from relay.wire import kinds


@implementer(IRelayPlugin)
class Guard:
    name = "guard"
    refusal = ""

    def before_message(self, session, message):
        if self.refusal and message.kind == kinds.QUEUE_KIND:
            raise Denied(self.refusal)


class ReportCase(InProcessCase):
    def setUp(self):
        self.guard = Guard()
        self.start(self.guard, queues=[{"pattern": "*", "lease_s": 20}])
        self.client = self.connect()
        self.handle = self.wait(self.client.enqueue("jobs", track=True)).handle

    def status(self):
        self.pass_time(0.2)
        return self.wait(self.client.job_status(self.handle))


class VerdictTests(ReportCase):
    def raise_in_handler(self, error, **options):
        async def handle(job):
            raise error

        return self.wait(self.client.consume("jobs", handle, **options))

    def test_long_message_is_shortened(self):
        self.raise_in_handler(FailJob("é" * 1000))
        self.assertEqual(self.status().message, "é" * 400)

    def test_message_must_not_be_another_error(self):
        self.assertRaises(TypeError, FailJob, ValueError("private"))

    def test_plugins_message_is_masked(self):
        self.raise_in_handler(FailJob(f"cannot use {self.handle}"))
        self.assertNotIn(self.handle, self.status().message)

    def test_delay_must_be_a_duration(self):
        for delay_s in (-1, float("nan"), float("inf")):
            self.assertRaises(ValueError, RetryJob, delay_s)

    def test_delay_as_a_text_is_explained(self):
        error = self.assertRaises(TypeError, RetryJob, "3")
        self.assertIn("delay_s: expected a number of seconds, not str", str(error))

    def test_job_is_retried_after_its_delay(self):
        self.raise_in_handler(RetryJob(10))
        self.pass_time(9)
        self.assertEqual(self.status().deliveries, 1)
        self.pass_time(2)
        self.assertEqual(self.status().deliveries, 2)

    def test_verdict_applies_with_explicit_acks(self):
        self.raise_in_handler(FailJob("unreadable"), ack="explicit")
        self.assertEqual(self.status().message, "unreadable")

    def test_verdict_applies_in_a_block(self):
        async def read():
            async with await anext(self.client.consume("jobs")):
                raise FailJob("unreadable")

        self.assertRaises(FailJob, self.wait, read())
        self.assertEqual(self.status().message, "unreadable")

    def test_verdict_applies_after_a_time_limit(self):
        async def handle(job):
            try:
                await Deferred()
            finally:
                raise FailJob(job.interruption)

        self.wait(self.client.consume("jobs", handle, time_limit_s=0.1))
        self.assertEqual(self.status().message, "time limit")

    def test_requeued_job_shows_neither_its_old_message_nor_a_forged_one(self):
        consumer = self.raise_in_handler(FailJob("unreadable"))
        self.pass_time(0.1)
        self.wait(consumer.stop())
        self.wait(self.client.consume("jobs", lambda job: job.nack(dead=True, reason=public_reason("private"))))
        self.wait(self.client.queue("jobs", "requeue", offsets=[1]))
        status = self.status()
        self.assertEqual((status.state, status.message), ("dead", ""))

    def test_stored_error_that_quotes_a_public_reason_stays_private(self):
        self.assertEqual(message_of(f"db.internal has refused {public_reason('x')}"), "")


class InterruptionTests(ReportCase):
    def start_handler(self, **options):
        self.jobs = []
        self.worker = self.connect_outside(ClientOptions(resume=False, **options))

        async def handle(job):
            self.jobs.append(job)
            await Deferred()

        self.wait(self.worker.consume("jobs", handle, credits=1, cancellable=True))
        self.wait_until(lambda: self.jobs)

    def end_session(self):
        self.service.parts[AdmissionService].admission.draining.disconnect_clients(0, "reconnect")

    def interruption_after(self, seconds):
        self.pass_time(seconds)
        return self.jobs[0].interruption

    def test_reports_do_not_renew_a_lease_after_held_s_max(self):
        self.start_handler(held_s_max=1)
        self.assertEqual(self.interruption_after(25), "")
        self.wait(self.client.consume("jobs", Gate()))
        self.assertEqual(self.interruption_after(3), "lease lost")

    def test_late_ack_is_a_warning_that_names_the_cause(self):
        finished = Deferred()
        self.wait(self.client.consume("jobs", lambda job: finished))
        self.pass_time(0.2)
        self.wait(self.client.queue("jobs", "purge"))
        with capturedLogs() as events:
            finished.callback(None)
            self.pass_time(0.2)
        levels = [event["log_level"] for event in events if "its lease was lost" in formatEvent(event)]
        self.assertEqual(levels, [LogLevel.warn])

    def test_cancellation_arrives_after_the_lease_has_expired(self):
        self.start_handler(held_s_max=1)
        self.pass_time(25)
        self.wait(self.client.cancel_job(self.handle))
        self.assertEqual(self.interruption_after(2), "cancelled")

    def test_new_session_learns_that_another_consumer_has_its_job(self):
        self.start_handler()
        self.wait(self.client.consume("jobs", Gate()))
        self.end_session()
        self.assertEqual(self.interruption_after(5), "lease lost")

    def test_new_session_waits_for_a_job_that_can_come_back(self):
        self.start_handler()
        self.wait(self.client.queue("jobs", "pause"))
        self.end_session()
        self.assertEqual(self.interruption_after(5), "")

    def test_reads_for_lost_jobs_are_limited(self):
        limit = self.patch(lost_jobs, "READS_MAX", 0)
        self.start_handler()
        self.wait(self.client.queue("jobs", "pause"))
        self.end_session()
        self.wait(self.client.queue("jobs", "purge"))
        self.assertEqual(self.interruption_after(5), "")
        limit.restore()
        self.assertEqual(self.interruption_after(2), "lease lost")


class Export(msgspec.Struct):
    url: str


class ResultTests(ReportCase):
    """Handlers without ``track``."""

    def result_of(self, handler):
        self.wait(self.client.enqueue("jobs", track=True))
        with capturedLogs() as events:
            self.wait(self.client.consume("jobs", handler))
            status = self.status()
        self.warnings = [formatEvent(event) for event in events if "followers" in formatEvent(event)]
        self.assertEqual(status.state, "done")
        return status.result

    def test_annotated_result_is_shared_as_declared(self):
        def export(job) -> Export:
            return {"url": "/7.pdf", "owner": "private"}

        self.assertEqual((self.result_of(export), self.warnings), ({"url": "/7.pdf"}, []))

    def test_result_is_shared_after_progress(self):
        self.assertEqual((self.result_of(lambda job: job.progress(1) or "done"), self.warnings), ("done", []))

    def test_other_result_is_withheld_with_one_warning(self):
        self.assertIsNone(self.result_of(lambda job: "private"))
        (warning,) = self.warnings
        self.assertIn("annotate the handler's return type, or give it track=True", warning)

    def test_annotation_that_declares_nothing_shares_nothing(self):
        def wrapper(job) -> Any:
            return "private"

        self.assertIsNone(self.result_of(wrapper))

    def test_annotation_that_cannot_be_applied_shares_nothing(self):
        def export(job) -> "Missing":  # noqa: F821
            job.progress(1)
            return "private"

        self.assertIsNone(self.result_of(export))
        self.assertIn("cannot be resolved", self.warnings[0])

    def test_handler_without_a_result_gets_no_warning(self):
        self.assertEqual((self.result_of(lambda job: None), self.warnings), (None, []))

    def test_untracked_job_gets_no_warning(self):
        self.wait(self.client.enqueue("untracked"))
        with capturedLogs() as events:
            self.wait(self.client.consume("untracked", lambda job: "private"))
            self.pass_time(0.2)
        self.assertEqual([event for event in events if "followers" in formatEvent(event)], [])


class CheckTests(ReportCase):
    """Handlers without ``cancellable``, which do one step before a cancellation and one after it."""

    def state_after_cancelling(self, step, **options):
        may_continue = Deferred()

        async def handle(job):
            step(job)
            await may_continue
            step(job)

        self.wait(self.client.consume("jobs", handle, **options))
        self.pass_time(0.2)
        self.wait(self.client.cancel_job(self.handle))
        self.pass_time(2)
        self.assertEqual(self.status().state, "stopping")
        may_continue.callback(None)
        return self.status().state

    def swallow_interruption(self, job):
        with contextlib.suppress(JobInterrupted):
            job.check()

    def test_check_ends_a_cancelled_job(self):
        self.assertEqual(self.state_after_cancelling(lambda job: job.check()), "cancelled")

    def test_check_ends_it_with_explicit_acks(self):
        self.assertEqual(self.state_after_cancelling(lambda job: job.check(), ack="explicit"), "cancelled")

    def test_swallowed_interruption_does_not_complete_the_job(self):
        self.assertEqual(self.state_after_cancelling(self.swallow_interruption), "cancelled")

    def test_swallowed_interruption_does_not_complete_a_job_with_a_time_limit(self):
        self.assertEqual(self.state_after_cancelling(self.swallow_interruption, time_limit_s=60), "cancelled")

    def test_handler_that_never_checks_finishes(self):
        self.assertEqual(self.state_after_cancelling(lambda job: job.progress(1)), "done")

    def test_job_from_an_iterator_reports_and_learns_of_a_cancellation(self):
        jobs = self.client.consume("jobs")
        job = self.wait(anext(jobs))
        job.progress(40)
        self.pass_time(0.5)
        self.assertEqual(self.status().progress, 40)
        self.wait(self.client.cancel_job(self.handle))
        self.pass_time(2)
        self.assertRaises(JobInterrupted, job.check)

    def test_reports_do_not_keep_a_job_that_its_handler_has_left(self):
        self.wait(self.client.consume("jobs", lambda job: job.progress(1), ack="explicit", credits=1))
        self.pass_time(25)
        self.wait(self.connect().consume("jobs", lambda job: None))
        self.pass_time(5)
        self.assertEqual(self.status().state, "done")


class RefusalTests(ReportCase):
    def test_refusal_ends_the_following(self):
        self.guard.refusal = "your account is suspended"
        self.assertRaises(Denied, self.wait, anext(self.connect_outside().follow_job(self.handle)))
