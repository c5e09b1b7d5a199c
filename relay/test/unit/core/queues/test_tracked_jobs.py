"""Tests for the handles of tracked jobs, and for cancelling running jobs, on one node."""

import os

import msgspec
from msgspec.structs import replace
from twisted.logger import capturedLogs, formatEvent

from relay import errors
from relay.admin.handlers.queues import QueueOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.cluster.slots.manager import slot_number
from relay.config import Config
from relay.config.queues import QueueLimits
from relay.core.authorization import access_requests_of
from relay.core.queues.refunds import add_refunds
from relay.core.queues.tracking import ends, recent_ends, refusals, results
from relay.core.queues.tracking.labels import handle_digest_of
from relay.core.queues.window import CANCELLED_MARK
from relay.node.deployment import choose_deployment
from relay.redis.state.keyspace import partition_of
from relay.redis.state.queues import PARTITIONS
from relay.test.support.fixtures.budgets import with_budget
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.job_case import DAY_S, EPOCH_S, RULE, JobCase
from relay.test.support.fixtures.queue import QueueCore
from relay.util.redaction import redact
from relay.wire import kinds
from relay.wire.handshake import read
from relay.wire.job_tracking import (
    PROGRESS_BYTES_MAX,
    PROGRESS_DEPTH_MAX,
    RESULT_BYTES_MAX,
    TRACKING_LABEL,
    WAIT_S_MAX,
    JobHandle,
    create_key,
)
from relay.wire.message import Message

SECRET = "a secret for the handles"


class TrackedCase(JobCase):
    def setUp(self):
        super().setUp()
        self.follower = self.core.connect("ann")

    def track(self, **fields):
        return JobHandle.parse(self.execute("enqueue", text="x", track=True, **fields).handle)

    def start_job(self, **fields):
        self.worker = self.core.worker()
        job = self.track(**fields)
        self.assertEqual(self.received(self.worker), [job.offset])
        return job

    def ask(self, job, op="status", **keys):
        self.follower.send(kinds.QUEUE_KIND, "$job", {"op": op, "handle": str(job), **keys})

    def answers(self):
        """Return the body of each new reply, or the name of the error."""
        replies = self.follower.receive(kinds.REPLY, kinds.ERROR)
        return [reply.get(kinds.ERROR_NAME) or read(reply, dict) for reply in replies]

    def request(self, job, op="status", **keys):
        self.ask(job, op, **keys)
        self.finish_work()
        (answer,) = self.answers()
        return answer

    def state(self, job):
        return self.request(job)["state"]

    def report(self, kind, job, **body):
        seq = self.worker.send(kind, "jobs", body, offset=job.offset)
        self.finish_work()
        return self.worker.reply_to(seq)

    def forget_recent_ends(self):
        self.core.pass_time(recent_ends.KEEP_S + 0.1)

    def restart(self):
        self.core = QueueCore(self.rule, store=self.core.queue_store)
        self.core.clock.advance(EPOCH_S)
        self.later = False
        self.follower = self.core.connect("ann")


class StatusTests(TrackedCase):
    def test_result_survives_a_restart(self):
        job = self.start_job()
        self.report(kinds.ACK, job, result={"url": "/a.csv"})
        self.restart()
        self.assertEqual(self.request(job)["result"], {"url": "/a.csv"})

    def test_end_log_is_not_listed_as_a_queue(self):
        self.report(kinds.ACK, self.start_job(), result=1)
        self.restart()
        self.assertEqual(self.core.queues.registry.queues, {})

    def test_plain_acknowledgement_ends_the_job_without_a_result(self):
        job = self.start_job()
        self.report(kinds.ACK, job)
        status = self.request(job)
        self.assertEqual((status["state"], status.get("result")), ("done", None))

    def test_failure_shows_no_reason(self):
        job = self.start_job()
        self.report(kinds.NACK, job, dead=True, reason="Traceback")
        status = self.request(job)
        self.assertEqual((status["state"], set(status)), ("dead", {"state", "deliveries", "version"}))

    def test_job_that_expires_while_it_runs_is_not_gone(self):
        job = self.start_job(ttl_ms=1000)
        self.core.pass_time(2)
        self.assertEqual(self.state(job), "running")

    def test_oversized_result_makes_a_dead_letter_at_once(self):
        job = self.start_job()
        self.report(kinds.ACK, job, result="x" * RESULT_BYTES_MAX)
        self.assertEqual(self.state(job), "dead")

    def test_results_are_found_in_any_order(self):
        self.patch(ends, "PAGE_RECORDS", 2)
        jobs = [self.start_job(), *(self.track() for _ in range(6))]
        for job in jobs[::2] + jobs[1::2]:
            self.report(kinds.ACK, job, result=job.offset)
        self.forget_recent_ends()
        self.assertEqual([self.request(job)["result"] for job in jobs], [job.offset for job in jobs])

    def test_expired_result_frees_its_space_and_its_index(self):
        job = self.start_job()
        self.report(kinds.ACK, job, result=1)
        self.forget_recent_ends()
        self.request(job)
        self.core.set_clock(DAY_S)
        self.core.pass_time(ends.SWEEP_S + 1)
        for _ in range(2):
            self.core.queue_store.sweep()
        self.assertEqual((self.core.queue_store.bytes, self.core.queues.registry.job_ends._indexes), (0, {}))

    def test_end_log_is_stored_with_its_queue(self):
        for queue in map(str, range(300)):
            log = ends.end_log_of("shop", queue)
            self.assertEqual(slot_number("shop", log), slot_number("shop", queue))
            self.assertEqual(partition_of(f"shop\0{log}", PARTITIONS), partition_of(f"shop\0{queue}", PARTITIONS))

    def test_repetition_with_another_handle_is_a_conflict(self):
        self.track(idempotency_key="7", handle_secret=SECRET)
        self.failure_of(errors.Conflict, "enqueue", text="x", track=True, idempotency_key="7", handle_secret=2 * SECRET)

    def test_idempotency_key_alone_makes_no_handle(self):
        self.assertIn("handle_secret", str(self.failure_of(errors.BadBody, "enqueue", track=True, idempotency_key="7")))

    def test_tracking_is_refused_where_each_node_has_its_own_queues(self):
        job = self.track()
        self.core.hub.stores.has_separate_queues = True
        self.failure_of(errors.Unsupported, "enqueue", track=True)
        self.assertEqual(self.request(job), "unsupported")

    def test_nodes_on_redis_share_their_queues_only_in_its_store(self):
        configs = [msgspec.convert({"redis": {}, "store": {"kind": kind}}, Config) for kind in ("sqlite", "redis")]
        self.assertEqual([choose_deployment(config).has_separate_queues for config in configs], [True, False])

    def test_indexed_result_is_gone_when_it_expires(self):
        job = self.start_job()
        self.report(kinds.ACK, job, result=1)
        self.forget_recent_ends()
        self.core.set_clock(DAY_S - recent_ends.KEEP_S - 1)
        self.assertEqual(self.state(job), "done")
        self.core.pass_time(2)
        self.assertEqual(self.state(job), "gone")

    def test_index_that_outlives_one_sweep_is_freed_by_a_later_one(self):
        job = self.start_job()
        self.report(kinds.ACK, job)
        self.forget_recent_ends()
        self.request(job)
        self.core.pass_time(ends.SWEEP_S + 1)
        self.core.set_clock(DAY_S)
        self.core.pass_time(ends.SWEEP_S + 1)
        self.assertEqual(self.core.queues.registry.job_ends._indexes, {})

    def test_index_is_split_into_pages_that_can_expire(self):
        self.patch(ends, "PAGE_RECORDS", 2)
        jobs = [self.start_job(), self.track(), self.track()]
        for job in jobs:
            self.report(kinds.ACK, job)
        self.forget_recent_ends()
        self.request(jobs[0])
        (index,) = self.core.queues.registry.job_ends._indexes.values()
        self.assertEqual([len(page.jobs) for page in index.pages], [2, 1])

    def test_label_in_the_body_does_not_track_a_job(self):
        worker = self.core.worker()
        worker.send(kinds.ACK, "jobs", {"result": 1}, offset=self.enqueue(TRACKING_LABEL))
        self.finish_work()
        self.assertEqual(self.core.queue_store.bytes, 0)

    def test_failed_attempt_shows_retrying(self):
        job = self.start_job()
        self.report(kinds.NACK, job)
        self.assertEqual(self.state(job), "retrying")

    def test_waiting_job_is_cancelled_without_consumers(self):
        job = self.track()
        self.assertEqual((self.request(job, "cancel")["outcome"], self.state(job)), ("cancelled", "cancelled"))

    def test_cancellation_in_a_missing_queue_answers_gone(self):
        self.assertEqual(self.request(self.track()._replace(queue="absent"), "cancel"), {"outcome": "gone"})

    def test_answered_request_does_not_keep_its_session_in_memory(self):
        self.request(self.track())
        counts = self.core.queues._handle_requests._forwarder.counts
        self.assertEqual([*counts.by_client, *counts.by_user], [])


class RefundTests(TrackedCase):
    def setUp(self):
        super().setUp()
        self.job = self.start_job()
        self.worker.send(kinds.UNCONSUME, "jobs")
        self.report(kinds.NACK, self.job, released=True, shutdown=True)

    def shown(self):
        status = self.request(self.job)
        return status["state"], status["deliveries"]

    def test_waiting_job_counts_the_delivery_that_a_stop_cut_short(self):
        self.assertEqual(self.shown(), ("waiting", 1))

    def test_count_survives_a_restart(self):
        self.restart()
        (delivery,) = self.core.worker().receive(kinds.PUSH)
        self.assertEqual((delivery.get(kinds.DELIVERIES), self.shown()), (2, ("running", 2)))

    def test_finished_job_counts_it(self):
        self.worker = self.core.worker()
        self.report(kinds.ACK, self.job, result=1)
        self.assertEqual(self.shown(), ("done", 2))

    def test_dead_letter_counts_it(self):
        self.worker = self.core.worker()
        self.report(kinds.NACK, self.job, dead=True)
        self.assertEqual(self.shown(), ("dead", 2))

    def test_cancelled_job_counts_it(self):
        self.request(self.job, "cancel")
        self.assertEqual(self.shown(), ("cancelled", 1))

    def test_operator_sees_no_error(self):
        self.assertEqual(self.execute("queue.job", offset=self.job.offset).job.last_error, "")

    def test_reason_of_a_failure_cannot_pass_for_the_count(self):
        self.worker = self.core.worker()
        self.job = self.track()
        self.report(kinds.NACK, self.job, reason=add_refunds(7, 0, ""))
        self.restart()
        self.assertEqual(self.shown(), ("retrying", 1))


class AccessTests(TrackedCase):
    def assert_hidden(self, job):
        forged = job._replace(key=create_key("jobs", None, "", os.urandom))
        self.assertEqual((self.state(forged), self.request(forged, "cancel")), ("gone", {"outcome": "gone"}))

    def test_wrong_handle_finds_no_waiting_job(self):
        self.assert_hidden(self.track())

    def test_wrong_handle_finds_no_running_job(self):
        self.assert_hidden(self.start_job())

    def test_wrong_handle_finds_no_dead_letter(self):
        job = self.start_job()
        self.report(kinds.NACK, job, dead=True)
        self.assert_hidden(job)

    def test_wrong_handle_finds_no_result(self):
        job = self.start_job()
        self.report(kinds.ACK, job, result=1)
        self.assert_hidden(job)
        self.forget_recent_ends()
        self.assert_hidden(job)

    def test_wrong_cancel_key_stops_no_running_job(self):
        job = self.start_job(cancel_key="right")
        answer = self.execute("queue.withdraw", offset=job.offset, cancel_key="wrong", running=True)
        self.assertEqual((answer.outcome, self.state(job)), ("gone", "running"))

    def test_copied_metadata_does_not_extend_a_handle_to_another_queue(self):
        worker = self.core.worker()
        job = self.track()
        (delivery,) = worker.receive(kinds.PUSH)
        offset = self.enqueue(queue="billing", metadata=delivery.get(kinds.METADATA))
        self.assertEqual(self.state(job._replace(queue="billing", offset=offset)), "gone")

    def test_handle_cannot_name_an_inbox(self):
        self.assertEqual(self.request(self.track()._replace(queue="$inbox.bob")), "bad_body")

    def test_made_up_queue_leaves_nothing_in_memory(self):
        self.state(self.track()._replace(queue="absent"))
        self.assertEqual(self.core.queues.registry.job_ends._indexes, {})

    def test_operator_cannot_read_the_end_log(self):
        self.failure_of(errors.Denied, "queue.jobs", queue=ends.end_log_of("default", "jobs"))

    def test_handle_is_masked_in_logs_and_traces(self):
        job = self.track()
        self.assertNotIn(job.key, redact(f'["{job}"]'))

    def test_authorizer_is_not_asked_about_a_handle(self):
        session = Core().connect("ann").connection.session
        self.assertEqual(access_requests_of(session, Message(kinds.QUEUE_KIND, "$job")), ())


class ProgressTests(TrackedCase):
    config = Config(queue_limits=QueueLimits(pending_max=80, memory_bytes_max=2000))

    def test_progress_answers_a_waiting_request(self):
        job = self.start_job()
        self.ask(job, version=self.request(job)["version"])
        self.report(kinds.RENEW, job, progress=0)
        self.assertEqual([status["progress"] for status in self.answers()], [0])

    def test_delivery_and_end_answer_a_waiting_request(self):
        job = self.track()
        self.ask(job, version=self.request(job)["version"])
        self.worker = self.core.worker()
        (running,) = self.answers()
        self.ask(job, version=running["version"])
        self.report(kinds.ACK, job)
        self.assertEqual([status["state"] for status in (running, *self.answers())], ["running", "done"])

    def test_wait_is_bounded(self):
        job = self.track()
        status = self.request(job)
        self.ask(job, version=status["version"], wait_s=1000)
        self.core.pass_time(WAIT_S_MAX + 0.5)
        self.assertEqual((self.answers(), self.core.queues.registry.followers.waiting), ([status], {}))

    def test_requests_beyond_a_session_s_share_do_not_wait(self):
        job = self.track()
        status = self.request(job)
        for _ in range(5):
            self.ask(job, version=status["version"])
        self.assertEqual(self.answers(), 3 * [status])

    def test_operator_sees_the_progress_but_not_the_label(self):
        job = self.start_job()
        self.report(kinds.RENEW, job, progress={"percent": 40})
        shown = self.execute("queue.job", offset=job.offset).job
        self.assertEqual((shown.progress, shown.metadata), ({"percent": 40}, {}))

    def test_oversized_progress_is_refused(self):
        reply = self.report(kinds.RENEW, self.start_job(), progress="x" * PROGRESS_BYTES_MAX)
        self.assertEqual(reply.get(kinds.ERROR_CODE), errors.LimitExceeded.code)

    def report_nested_progress(self, job, depth):
        return self.report(kinds.RENEW, job, progress=msgspec.Raw(b"[" * depth + b"]" * depth))

    def test_deepest_progress_can_be_listed(self):
        job = self.start_job()
        self.report_nested_progress(job, PROGRESS_DEPTH_MAX)
        self.assertIsInstance(self.execute("queue.job", offset=job.offset).job.progress, list)

    def test_deeper_progress_is_refused(self):
        reply = self.report_nested_progress(self.start_job(), PROGRESS_DEPTH_MAX + 1)
        self.assertEqual(reply.get(kinds.ERROR_CODE), errors.LimitExceeded.code)

    def test_wide_progress_is_not_taken_for_deep(self):
        reply = self.report(kinds.RENEW, self.start_job(), progress=[[]] * (PROGRESS_DEPTH_MAX + 1))
        self.assertEqual(reply.kind, kinds.REPLY)

    def test_progress_counts_towards_the_memory_limit_until_the_job_ends(self):
        job = self.start_job()
        self.report(kinds.RENEW, job, progress="x" * 2000)
        self.report(kinds.RENEW, job, progress="x" * 3000)
        self.assertEqual(len(self.request(job)["progress"]), 2000)
        self.report(kinds.ACK, job)
        self.assertEqual(self.core.queues.registry.memory.bytes, 0)

    def test_next_attempt_starts_without_progress(self):
        job = self.start_job()
        self.report(kinds.RENEW, job, progress=40)
        self.report(kinds.NACK, job, delay_ms=0)
        status = self.request(job)
        self.assertEqual((status["state"], status.get("progress")), ("running", None))

    def test_progress_may_shrink_while_memory_is_full(self):
        job = self.start_job()
        self.report(kinds.RENEW, job, progress="x" * 2000)
        self.report(kinds.RENEW, job, progress="x")
        self.assertEqual(self.request(job)["progress"], "x")

    def test_untracked_job_is_renewed_despite_oversized_progress(self):
        worker = self.core.worker()
        offset = self.enqueue()
        seq = worker.send(kinds.RENEW, "jobs", {"progress": "x" * PROGRESS_BYTES_MAX}, offset=offset)
        self.assertEqual(worker.reply_to(seq).kind, kinds.REPLY)

    def test_untracked_job_keeps_no_progress(self):
        worker = self.core.worker()
        offset = self.enqueue()
        worker.send(kinds.RENEW, "jobs", {"progress": 40}, offset=offset)
        self.assertIs(self.execute("queue.job", offset=offset).job.progress, msgspec.UNSET)


class FullLogTests(TrackedCase):
    rule = replace(RULE, bytes_max=2000)

    def setUp(self):
        super().setUp()
        self.report(kinds.ACK, self.start_job(), result="x" * 1700)

    def test_result_that_can_never_fit_is_the_reason_of_its_dead_letter(self):
        job = self.track()
        self.report(kinds.ACK, job, result="x" * 2000)
        self.assertIn("its result cannot be stored", self.execute("queue.job", offset=job.offset).job.reason)

    def test_handler_without_results_is_not_affected(self):
        reply = self.report(kinds.ACK, self.track())
        self.assertEqual((reply.kind, self.queue.waiting, self.queue.dead), (kinds.REPLY, 0, 0))

    def problems(self):
        return list(self.core.queues.registry.job_ends.refusals.problems())

    def test_problem_names_the_queue_only_to_operators(self):
        self.report(kinds.ACK, self.track(), result=1)
        (problem,) = self.problems()
        self.assertIn("queue 'jobs' of realm 'default'", problem.message)
        self.assertNotIn("'jobs'", problem.describe_publicly()["message"])

    def test_problem_ends_by_itself(self):
        self.report(kinds.ACK, self.track(), result="x" * 2000)
        self.core.clock.advance(refusals.PROBLEM_S)
        self.assertEqual(self.problems(), [])

    def test_purge_of_results_ends_the_problem(self):
        self.report(kinds.ACK, self.track(), result=1)
        self.execute("queue.forget")
        self.assertEqual(self.problems(), [])

    def test_purge_of_results_keeps_the_jobs_and_makes_room(self):
        job = self.track()
        self.assertEqual(self.execute("queue.forget").messages, 1)
        self.report(kinds.ACK, job, result=1)
        self.assertEqual(self.state(job), "done")

    def test_client_cannot_purge_results(self):
        self.follower.send(kinds.QUEUE_KIND, "jobs", {"op": "purge_results"})
        self.assertEqual(self.answers(), [errors.BadBody.label])


class PurgeAfterMoveTests(TrackedCase):
    """A running job has had the number 100 before a move."""

    def setUp(self):
        super().setUp()
        self.patch(ends, "PAGE_RECORDS", 2)
        self.job = self.start_job()
        self.old_handle = self.job._replace(offset=100)
        digest = handle_digest_of("jobs", self.queue.find_entry(self.job.offset).frame)
        forwarding = ends.JobEnd(100, digest, "gone", 0, moved_to=self.job.offset)
        self.core.queues.registry.job_ends.record(self.queue, forwarding, 0)
        self.finish_work()

    def test_running_job_keeps_its_handle(self):
        self.execute("queue.forget")
        self.assertEqual(self.state(self.old_handle), "running")

    def test_dead_letter_keeps_its_handle(self):
        self.report(kinds.NACK, self.job, dead=True)
        self.execute("queue.forget")
        self.assertEqual(self.state(self.old_handle), "dead")

    def test_results_of_other_jobs_are_deleted(self):
        others = [self.track() for _ in range(3)]
        for job in others:
            self.report(kinds.ACK, job, result=1)
        self.assertEqual(self.execute("queue.forget").messages, 3)
        self.assertEqual([self.state(job) for job in others], ["gone"] * 3)

    def test_finished_job_loses_both_records(self):
        self.report(kinds.ACK, self.job, result=1)
        self.assertEqual(self.execute("queue.forget").messages, 2)


class LostRecordTests(TrackedCase):
    def finish_without_a_result(self, error):
        def refuse(batch, done):
            for put in batch:
                put.error = error
            done(batch)

        job = self.start_job()
        patch = self.patch(self.core.queue_store, "put", refuse)
        self.report(kinds.ACK, job)
        patch.restore()
        return job

    def test_job_stays_if_its_end_cannot_be_recorded(self):
        job = self.finish_without_a_result(errors.Unavailable("the disk has failed"))
        self.assertIn(self.state(job), ("waiting", "running", "retrying"))

    def test_job_is_deleted_if_its_end_has_no_room(self):
        job = self.finish_without_a_result(errors.Full("the queue is at its limit"))
        self.assertEqual(self.state(job), "gone")


class SmallJobTests(TrackedCase):
    """The record of the job's end is larger than the job, and the store is full."""

    def setUp(self):
        super().setUp()
        self.worker = self.core.worker()
        self.job = self.track(name="j")
        self.queue.term = 10**15
        self.core.queue_store._quota.bytes_max = 1

    def test_end_without_a_result_is_recorded(self):
        self.report(kinds.ACK, self.job)
        self.assertEqual(self.state(self.job), "done")

    def test_cancellation_is_recorded(self):
        self.report(kinds.NACK, self.job)
        self.request(self.job, "cancel")
        self.assertEqual(self.state(self.job), "cancelled")


class FullStoreTests(TrackedCase):
    def setUp(self):
        super().setUp()
        self.worker = self.core.worker()
        self.job = self.track(name="a-name-that-makes-the-job-larger-than-a-small-result")
        self.core.queue_store._quota.bytes_max = 1

    def test_result_may_use_the_space_of_its_job(self):
        self.report(kinds.ACK, self.job, result=1)
        self.assertEqual(self.state(self.job), "done")

    def test_end_without_a_result_is_recorded(self):
        self.report(kinds.ACK, self.job)
        self.assertEqual(self.state(self.job), "done")

    def test_cancellation_is_recorded(self):
        self.report(kinds.NACK, self.job)
        self.request(self.job, "cancel")
        self.assertEqual(self.state(self.job), "cancelled")

    def test_result_that_is_larger_than_its_job_needs_room(self):
        self.report(kinds.ACK, self.job, result="x" * 1000)
        self.assertEqual(self.state(self.job), "running")
        self.assertEqual(len(self.queue.held_results), 1)


class PauseForResultsTests(TrackedCase):
    rule = replace(RULE, bytes_max=3000, held_bytes_max=1500, result_ttl_s=20, deliveries_max=1, backoff_s_min=0)
    later = True

    def setUp(self):
        super().setUp()
        self.registry = self.core.queues.registry
        self.finished = self.start_job()
        self.report(kinds.ACK, self.finished, result="x" * 2700)
        self.held = self.track(ordering_key="a")
        self.running = self.track()
        self.received(self.worker)
        self.reply = self.report(kinds.ACK, self.held, result="held")

    def retry(self):
        self.core.pass_time(results.RETRY_S + 0.2)
        self.finish_work()

    def make_room(self):
        self.execute("queue.forget")
        self.retry()

    def test_no_further_job_starts(self):
        self.track()
        self.retry()
        self.assertEqual((self.received(self.worker), self.queue.held_by), ([], "results"))

    def test_info_gives_the_reason(self):
        self.assertEqual(self.core.command(self.follower, "info")["held_by"], "results")

    def test_held_job_is_counted_with_the_running_ones(self):
        QueueOperations(self.dispatcher, self.core.hub, self.core.queues, RouterRequester(self.core.hub))
        (row,) = self.execute("queue.list").queues
        self.assertEqual(row.in_flight, 2)

    def test_warning_is_repeated_once_a_minute(self):
        self.core.later.error = errors.Full("no room")
        with capturedLogs() as events:
            for _ in range(60):
                self.retry()
        self.assertEqual(sum("cannot be stored" in formatEvent(event) for event in events), 1)

    def test_job_is_still_running(self):
        self.retry()
        self.assertEqual(self.state(self.held), "running")

    def test_consumer_is_not_told_that_the_result_is_stored(self):
        self.assertEqual(self.reply.get(kinds.ERROR_NAME), "full")

    def test_result_is_stored_without_another_run(self):
        self.make_room()
        self.assertEqual((self.request(self.held)["result"], self.received(self.worker)), ("held", []))

    def test_purged_result_is_gone(self):
        self.assertEqual(self.state(self.finished), "done")
        self.make_room()
        self.assertEqual(self.state(self.finished), "gone")

    def test_queue_and_ordering_key_continue(self):
        successor = self.track(ordering_key="a")
        self.make_room()
        self.assertEqual(self.received(self.worker), [successor.offset])

    def test_expiry_of_results_ends_the_pause_and_the_problem(self):
        self.core.pass_time(40)
        self.core.queue_store.sweep()
        self.core.queue_store.sweep()
        self.retry()
        self.assertEqual((self.queue.held_by, list(self.registry.job_ends.refusals.problems())), ("", []))

    def test_result_outlasts_its_consumer(self):
        self.report(kinds.ACK, self.running, result=2)
        self.worker.send(kinds.UNCONSUME, "jobs")
        self.make_room()
        self.assertEqual([self.state(self.held), self.state(self.running)], ["done", "done"])
        self.assertEqual((self.queue, self.registry.memory.bytes, self.registry.settling), (None, 0, 0))

    def test_result_outlasts_another_error_of_the_store(self):
        self.core.later.error = errors.Unavailable("the file is in use")
        self.retry()
        self.core.later.error = None
        self.make_room()
        self.assertEqual(self.state(self.held), "done")

    def test_stop_does_not_wait_for_room(self):
        self.core.queues.hosted.stop_delivering()
        self.report(kinds.ACK, self.running, result=2)
        self.assertFalse(self.core.queues.hosted.has_running_jobs())

    def test_job_runs_again_after_a_restart(self):
        self.restart()
        self.assertIn(self.held.offset, self.received(self.core.worker()))

    def test_result_that_can_never_fit_makes_a_dead_letter(self):
        self.report(kinds.ACK, self.running, result="x" * 3000)
        self.assertEqual(self.state(self.running), "dead")

    def test_job_whose_result_cannot_be_held_runs_again_without_a_failure(self):
        self.report(kinds.ACK, self.running, result="x" * 1500)
        self.make_room()
        (delivery,) = self.worker.receive(kinds.PUSH)
        self.assertEqual((delivery.get(kinds.OFFSET), delivery.get(kinds.DELIVERIES)), (self.running.offset, 1))

    def test_no_further_result_is_held_while_memory_is_full(self):
        self.registry.memory.bytes += self.config.queue_limits.memory_bytes_max
        self.report(kinds.ACK, self.running, result=2)
        self.make_room()
        self.assertEqual(self.received(self.worker), [self.running.offset])

    def test_purge_of_the_jobs_ends_the_pause(self):
        self.follower.send(kinds.QUEUE_KIND, "jobs", {"op": "purge"})
        self.finish_work()
        self.retry()
        self.assertEqual((self.queue.held_by, self.registry.memory.bytes), ("", 0))

    def test_former_leader_drops_the_result_and_keeps_the_job(self):
        self.registry.queues.pop(("default", "jobs")).unload()
        self.make_room()
        self.retry()
        self.assertEqual(self.registry.memory.bytes, 0)
        self.restart()
        self.assertEqual(self.state(self.held), "waiting")


class SlowStoreTests(TrackedCase):
    later = True
    config = Config(queue_limits=QueueLimits(pending_max=80))

    def acknowledge(self, job, result):
        self.worker.send(kinds.ACK, "jobs", {"result": result}, offset=job.offset)
        self.core.turn()

    def test_crash_after_the_result_runs_the_job_again(self):
        job = self.start_job()
        self.acknowledge(job, "first")
        self.core.later.advance()
        self.restart()
        self.assertEqual(self.state(job), "waiting")

        self.worker = self.core.worker()
        self.report(kinds.ACK, job, result="second")
        self.assertEqual(self.request(job)["result"], "second")
        self.forget_recent_ends()
        self.assertEqual(self.request(job)["result"], "second")

    def test_successor_waits_for_the_result(self):
        job = self.start_job(ordering_key="ann")
        successor = self.enqueue(ordering_key="ann")
        self.acknowledge(job, 1)
        self.assertEqual(self.core.deliveries(self.worker), [])
        self.assertEqual(self.received(self.worker), [successor])

    def test_job_whose_result_was_not_stored_comes_again_before_its_successor(self):
        job = self.start_job(ordering_key="ann")
        successor = self.enqueue(ordering_key="ann")
        self.acknowledge(job, 1)
        self.core.later.error = errors.Unavailable("the disk is gone")
        self.core.later.advance()
        self.core.later.error = None
        self.queue.find_entry(job.offset).due_ms = 0
        self.queue.find_entry(job.offset).expire()
        self.assertEqual(self.received(self.worker), [job.offset])
        self.acknowledge(job, 1)
        self.assertEqual(self.received(self.worker), [successor])

    def test_stop_waits_for_a_result(self):
        self.acknowledge(self.start_job(), 1)
        self.assertTrue(self.core.queues.hosted.has_running_jobs())

    def test_job_is_not_gone_between_its_cancellation_and_the_record(self):
        job = self.track()
        self.start("queue.cancel", offset=job.offset)
        self.core.later.answer()
        self.core.later.advance()
        self.ask(job)
        for _ in range(10):
            self.core.later.answer()
            self.core.turn()
        self.finish_work()
        self.assertEqual([status["state"] for status in self.answers()], ["cancelled"])

    def test_job_is_not_gone_while_it_is_requeued(self):
        job = self.start_job()
        self.report(kinds.NACK, job, dead=True)
        self.worker.send(kinds.UNCONSUME, "jobs")
        self.ask(job)
        self.worker.send(kinds.QUEUE_KIND, "jobs", {"op": "requeue", "offsets": [job.offset]})
        self.finish_work()
        self.assertEqual([status["state"] for status in self.answers()], ["waiting"])

    def test_one_session_cannot_take_all_requests(self):
        job = self.track()
        for _ in range(5):
            self.ask(job)
        self.assertEqual(self.answers(), ["full"])
        self.follower = self.core.connect("bob")
        self.assertEqual(self.state(job), "waiting")

    def count_pending_of_twelve_sessions(self, job):
        refused = 0
        for _ in range(12):
            self.follower = self.core.connect("eve")
            for _ in range(4):
                self.ask(job)
            refused += self.answers().count("full")
        return 48 - refused

    def test_one_user_cannot_take_all_requests(self):
        job = self.track()
        self.assertEqual(self.count_pending_of_twelve_sessions(job), 36)
        self.follower = self.core.connect("bob")
        self.assertEqual(self.state(job), "waiting")

    def test_user_with_a_budget_has_the_share_of_one_session(self):
        self.core.hub.reconfigure(with_budget(self.core.config))
        self.assertEqual(self.count_pending_of_twelve_sessions(self.track()), 4)

    def test_empty_report_of_a_store_does_not_complete_a_result(self):
        job = self.start_job()
        self.patch(self.core.later, "put", lambda batch, done: done([]))
        self.acknowledge(job, 1)
        self.finish_work()
        self.assertEqual(self.state(job), "running")

    def test_successor_does_not_wait_for_the_deletion(self):
        job = self.start_job(ordering_key="ann")
        successor = self.enqueue(ordering_key="ann")
        self.acknowledge(job, 1)
        self.core.later.advance()
        self.assertEqual(self.core.deliveries(self.worker), [(successor, b"x")])

    def test_job_is_unavailable_while_the_record_of_its_cancellation_is_stuck(self):
        job = self.track()
        self.start("queue.cancel", offset=job.offset)
        self.core.later.answer()
        self.core.later.advance()
        self.ask(job)
        for _ in range(12):
            self.core.later.answer()
            self.core.pass_time(WAIT_S_MAX)
        self.assertEqual(self.answers(), ["unavailable"])


class RecentEndTests(TrackedCase):
    rule = replace(RULE, result_ttl_s=2)
    later = True

    def setUp(self):
        super().setUp()
        self.recent = self.core.queues.registry.job_ends.recent
        self.job = self.start_job()

    def test_end_is_told_without_a_read(self):
        self.report(kinds.ACK, self.job, result=1)
        self.ask(self.job)
        self.assertEqual([status["result"] for status in self.answers()], [1])

    def test_job_runs_until_both_writes_are_stored(self):
        self.worker.send(kinds.ACK, "jobs", {"result": 1}, offset=self.job.offset)
        for _ in range(3):
            self.core.turn()
            self.ask(self.job)
            self.core.later.advance()
        self.assertEqual([status["state"] for status in self.answers()], ["running", "running", "done"])

    def store_only_the_result(self):
        self.worker.send(kinds.ACK, "jobs", {"result": 1}, offset=self.job.offset)
        self.core.later.advance()
        self.core.later.error = errors.Unavailable("the disk is gone")
        self.finish_work()
        self.core.later.error = None

    def test_job_whose_deletion_fails_is_not_done(self):
        self.store_only_the_result()
        self.assertEqual(self.state(self.job), "waiting")

    def test_later_failure_does_not_make_an_earlier_result_count(self):
        self.store_only_the_result()
        self.queue.find_entry(self.job.offset).due_ms = 0
        self.queue.find_entry(self.job.offset).expire()
        self.report(kinds.NACK, self.job, dead=True)
        self.assertEqual(self.state(self.job), "dead")

    def test_record_with_an_unknown_outcome_may_replace_an_earlier_result(self):
        self.store_only_the_result()
        self.queue.find_entry(self.job.offset).due_ms = 0
        self.queue.find_entry(self.job.offset).expire()

        def store_but_fail(batch, done):
            self.core.queue_store.put(batch, lambda batch: None)
            batch[0].error = errors.Full("the repetition of the write has no room", outcome="unknown")
            done(batch)

        self.patch(self.core.later, "put", store_but_fail)
        self.report(kinds.ACK, self.job)
        status = self.request(self.job)
        self.assertEqual((status["state"], status.get("result")), ("done", None))

    def test_end_is_gone_when_its_record_expires(self):
        self.report(kinds.ACK, self.job, result=1)
        self.core.pass_time(2.1)
        self.assertEqual(self.state(self.job), "gone")

    def test_memory_is_bounded(self):
        self.patch(recent_ends, "BYTES_MAX", 3000)
        for job in (self.job, self.track(), self.track()):
            self.report(kinds.ACK, job, result="x" * 1000)
        self.assertLessEqual(self.recent.bytes, 3000)

    def test_memory_is_freed(self):
        self.report(kinds.ACK, self.job, result=1)
        self.forget_recent_ends()
        self.assertEqual(self.recent.bytes, 0)


class CancelRunningTests(TrackedCase):
    rule = replace(RULE, lease_s=2)

    def setUp(self):
        super().setUp()
        self.job = self.start_job(ordering_key="ann")

    def stop(self):
        self.assertEqual(self.cancel(self.job.offset, running=True), "stopping")

    def test_job_goes_on_without_the_option(self):
        self.assertEqual((self.cancel(self.job.offset), self.state(self.job)), ("running", "running"))

    def test_renewal_tells_the_worker_and_keeps_the_lease(self):
        self.stop()
        self.assertEqual(read(self.report(kinds.RENEW, self.job), dict), {"cancelled": [self.job.offset]})

    def test_successor_waits_for_the_worker(self):
        successor = self.enqueue(ordering_key="ann")
        self.stop()
        self.assertEqual(self.received(self.worker), [])
        self.report(kinds.NACK, self.job)
        self.assertEqual((self.received(self.worker), self.state(self.job)), ([successor], "cancelled"))

    def test_job_that_finishes_anyway_is_done(self):
        self.stop()
        self.report(kinds.ACK, self.job, result=1)
        self.assertEqual(self.state(self.job), "done")

    def test_job_becomes_no_dead_letter(self):
        self.stop()
        self.report(kinds.NACK, self.job, dead=True)
        self.assertEqual(self.state(self.job), "cancelled")

    def test_successor_waits_for_a_worker_whose_lease_has_expired(self):
        successor = self.enqueue(ordering_key="ann")
        self.stop()
        self.core.pass_time(9)
        self.assertEqual((self.received(self.worker), self.state(self.job)), ([], "stopping"))
        self.report(kinds.ACK, self.job, result=1)
        self.assertEqual((self.received(self.worker), self.state(self.job)), ([successor], "done"))

    def test_successor_waits_for_one_lease_after_a_restart(self):
        successor = self.enqueue(ordering_key="ann")
        self.stop()
        self.restart()
        self.worker = self.core.worker()
        self.request(self.job, "cancel")
        self.assertEqual(read(self.report(kinds.RENEW, self.job), dict)["cancelled"], [self.job.offset])
        self.assertEqual(self.received(self.worker), [])
        self.core.pass_time(3)
        self.assertEqual((self.received(self.worker), self.state(self.job)), ([successor], "cancelled"))

    def test_reason_of_a_failure_cannot_cancel_a_job(self):
        self.report(kinds.NACK, self.job, reason=CANCELLED_MARK, delay_ms=0)
        self.restart()
        self.assertEqual(self.received(self.core.worker()), [self.job.offset])

    def test_job_that_has_outlived_its_lifetime_and_its_lease_is_not_gone(self):
        job = self.track(ttl_ms=1000)
        self.core.pass_time(3)
        self.assertEqual(self.state(job), "running")

    def test_job_is_not_delivered_after_a_restart(self):
        self.stop()
        self.restart()
        self.assertEqual((self.received(self.core.worker()), self.state(self.job)), ([], "cancelled"))

    def test_job_ends_after_a_restart_without_consumers(self):
        self.stop()
        self.restart()
        self.assertEqual(self.state(self.job), "cancelled")

    def test_job_with_an_expired_lease_ends_by_itself_without_an_ordering_key(self):
        other = self.track()
        self.core.pass_time(3)
        self.assertEqual(self.request(other, "cancel"), {"outcome": "stopping"})
        self.core.pass_time(3)
        self.assertEqual(self.state(other), "cancelled")

    def test_job_with_an_expired_lease_is_kept_without_the_option(self):
        other = self.track()
        self.core.pass_time(3)
        self.assertEqual(self.cancel(other.offset), "running")
