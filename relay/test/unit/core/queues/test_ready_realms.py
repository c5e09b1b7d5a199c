"""Tests for the order in which a worker for all realms is sent to them, and for what idle realms cost."""

from msgspec.structs import replace

from relay.admin.auth import caller_for
from relay.admin.dispatcher import Caller
from relay.admin.handlers.queues import QueueOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.config.api import ApiKey
from relay.core.queues import ready_realms
from relay.errors import Denied, LimitExceeded
from relay.test.support.fixtures.job_case import RULE, JobCase


class ReadyRealmsCase(JobCase):
    def setUp(self):
        super().setUp()
        QueueOperations(self.dispatcher, self.core.hub, self.core.queues, RouterRequester(self.core.hub))
        self.registry = self.core.queues.registry
        self.keep_line()

    def keep_line(self):
        self.execute("queue.turn", busy=True)

    def pass_time(self, seconds):
        for _ in range(seconds):
            self.core.pass_time(1)
            self.keep_line()

    def next_realm(self):
        request = self.start("queue.turn", wait_s=0.001)
        self.core.clock.advance(0.001)
        return self.successResultOf(request).ready_realm

    def take_job(self, realm):
        deliveries = []
        consumer = self.core.queues.consume(realm, "jobs", deliveries.append, credits=1)
        self.finish_work()
        consumer.queue.stop(consumer)
        [delivery] = deliveries
        return consumer, delivery.number

    def run_job(self):
        realm = self.next_realm()
        consumer, number = self.take_job(realm)
        consumer.ack(number)
        self.finish_work()
        return realm


class TurnTests(ReadyRealmsCase):
    def test_realms_take_turns(self):
        for realm in "aaabbc":
            self.enqueue(realm=realm)
        self.assertEqual([self.run_job() for _ in range(6)], list("abcaba"))
        self.assertEqual(self.next_realm(), "")

    def test_order_outlasts_a_long_job(self):
        for realm in "aab":
            self.enqueue(realm=realm)
        self.run_job()
        self.pass_time(3 * int(ready_realms.FORGET_S))
        self.assertEqual(self.next_realm(), "b")

    def test_waiting_request_is_answered_at_once(self):
        request = self.start("queue.turn")
        self.enqueue(realm="a")
        self.assertEqual(self.successResultOf(request).ready_realm, "a")

    def test_jobs_from_before_the_first_request_are_found(self):
        self.enqueue(realm="a", queue="mails")
        self.assertEqual(self.execute("queue.turn", queue="mails").ready_realm, "a")

    def test_realm_returns_if_its_worker_never_comes(self):
        self.enqueue(realm="a")
        self.assertEqual([self.next_realm(), self.next_realm()], ["a", ""])
        self.pass_time(2)
        self.assertEqual(self.next_realm(), "a")

    def test_job_that_another_consumer_has_taken_is_not_offered(self):
        self.enqueue(realm="a")
        self.take_job("a")
        self.assertEqual(self.next_realm(), "")

    def test_delayed_job_is_offered_when_it_is_due(self):
        self.enqueue(realm="a", delay_s=3)
        self.assertEqual(self.next_realm(), "")
        self.pass_time(4)
        self.assertEqual(self.next_realm(), "a")

    def test_paused_queue_is_offered_when_it_is_resumed(self):
        self.enqueue(realm="a")
        self.execute("queue.pause", realm="a")
        self.assertEqual(self.next_realm(), "")
        self.execute("queue.resume", realm="a")
        self.assertEqual(self.next_realm(), "a")

    def test_requeued_dead_letter_is_offered(self):
        self.enqueue(realm="a")
        consumer, number = self.take_job("a")
        consumer.nack(number, dead=True)
        self.finish_work()
        self.start("queue.requeue", realm="a")
        self.pass_time(1)
        self.assertEqual(self.next_realm(), "a")

    def test_queue_is_offered_only_while_this_process_leads_it(self):
        self.enqueue(realm="a")
        queue = self.registry.find("a", "jobs")
        self.registry.forget(queue)
        queue.unload()
        self.assertEqual(self.next_realm(), "")
        self.registry.store.states(self.registry.take_over)
        self.finish_work()
        self.assertEqual(self.next_realm(), "a")


class RuleTests(ReadyRealmsCase):
    rule = replace(RULE, running_max=1, consumers_max=1)

    def test_realm_at_its_limit_is_not_offered(self):
        for _ in range(2):
            self.enqueue(realm="a")
        self.take_job(self.next_realm())
        self.assertEqual(self.next_realm(), "")

    def test_scout_takes_no_consumers_place(self):
        self.enqueue()
        self.assertEqual(self.received(self.core.worker()), [1])


class CostTests(ReadyRealmsCase):
    def count_notices(self, realm):
        notices = []
        announce = self.registry.ready_realms.announce
        patch = self.patch(self.registry.ready_realms, "announce", lambda *each: notices.append(announce(*each)))
        self.enqueue(realm=realm)
        self.run_job()
        patch.restore()
        return len(notices)

    def test_job_costs_the_same_among_a_thousand_realms_and_leaves_nothing(self):
        self.assertEqual({self.count_notices(f"tenant-{number}") for number in range(1000)}, {2})
        self.assertEqual(self.registry.queues, {})
        self.assertEqual(self.registry.ready_realms.watches["jobs"].scouts, {})

    def test_scouts_leave_after_the_last_worker(self):
        self.enqueue()
        for _ in range(3 * int(ready_realms.FORGET_S)):
            self.core.pass_time(1)
        self.assertEqual((self.queue.window, self.registry.ready_realms.watches), (None, {}))

    def test_names_are_limited(self):
        self.patch(ready_realms, "NAMES_MAX", 1)
        self.failure_of(LimitExceeded, "queue.turn", queue="mails")


class AccessTests(ReadyRealmsCase):
    def test_reserved_queue_is_refused(self):
        self.failure_of(Denied, "queue.turn", queue="$inbox.ann")

    def test_queue_must_be_among_the_keys_names(self):
        self.caller = caller_for("app", ApiKey(name="app", hash="", realm="*", names=("mails",)), b"")
        self.execute("queue.turn", queue="mails", busy=True)
        self.failure_of(Denied, "queue.turn")

    def test_key_must_be_for_all_realms(self):
        for realm in ("a", "default", ""):
            self.caller = Caller(name="app", realm=realm, permissions=frozenset({"publish"}))
            self.failure_of(Denied, "queue.turn")
