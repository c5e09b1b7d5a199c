"""Senders leave room for the others, in each queue and among the node's queues."""

from relay.config import Config
from relay.config.queues import QueueLimits, QueueRule
from relay.config.store import Store
from relay.core.queues import registry
from relay.test.support.clusters.queue_case import QueueClusterCase
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.budgets import BudgetCase, with_budget
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds

SHARE = "this user has had their share"


class ShareTests(BudgetCase):
    """An inbox holds about 128 messages of ``SIZE``, and a queue 128 of any size. A share is two of them."""

    SIZE = 800

    def setUp(self):
        rule = QueueRule(pattern="jobs", messages_max=128)
        self.start(Config(store=Store(user_bytes_max=128_000), queues=(rule,)), inbox_ttl_s=100)

    def count_accepted(self, send, client, **fields):
        return [send(client, size=self.SIZE, **fields) for _ in range(140)].count("")

    def test_one_sender_gets_half_of_a_queue_and_a_share(self):
        self.assertEqual(self.count_accepted(self.enqueue, self.eve), 66)
        self.assertIn(SHARE, self.enqueue(self.eve))

    def test_others_still_reach_an_inbox(self):
        self.count_accepted(self.push, self.eve)
        self.assertEqual(self.count_accepted(self.push, self.ann), 2)

    def test_first_message_may_exceed_the_share(self):
        self.count_accepted(self.push, self.eve)
        self.assertEqual(self.push(self.ann, size=10_000), "")

    def test_empty_inbox_takes_any_message_that_fits(self):
        self.assertEqual(self.push(self.ann, size=120_000), "")

    def test_last_quarter_is_for_the_back_end(self):
        self.count_accepted(self.enqueue, self.eve)
        answers = [self.enqueue(self.connect(f"user{number}")) for number in range(31)]
        self.assertIn("last quarter", answers[-1])
        self.assertEqual(self.count_accepted(self.enqueue, self.service), 32)

    def test_unmetered_queue_has_no_shares(self):
        self.assertEqual(self.count_accepted(self.enqueue, self.connect("eve", unmetered=("jobs",))), 128)

    def test_consumed_messages_are_refunded_while_delayed_ones_fill_the_inbox(self):
        self.count_accepted(self.push, self.eve, deliver_at=self.core.queues.registry.now_ms() + 90_000)
        self.count_accepted(self.push, self.ann)
        bob = self.core.worker("$inbox", "bob")
        for offset, _ in self.core.deliveries(bob):
            self.request(bob, kinds.ACK, "$inbox", offset=offset)
        self.assertEqual(self.count_accepted(self.push, self.eve), 0)
        self.assertEqual(self.count_accepted(self.push, self.ann), 2)

    def test_repeated_message_takes_no_share(self):
        self.count_accepted(self.enqueue, self.eve)
        self.assertEqual(self.count_accepted(self.enqueue, self.ann, idempotency_key="once"), 140)

    def test_expired_messages_stop_counting(self):
        self.push(self.service, size=64_000)
        self.count_accepted(self.push, self.ann)
        self.core.clock.advance(100)
        self.assertEqual(self.count_accepted(self.push, self.ann), 2)


class QueueCountTests(BudgetCase):
    def setUp(self):
        self.start(Config(queue_limits=QueueLimits(queues_max=5)))
        for number in range(4):
            self.assertEqual(self.push(self.eve, f"user{number}"), "")

    def test_users_create_no_queue_in_the_reserve(self):
        self.assertIn("reserved for the back end", self.push(self.ann))

    def test_users_reach_existing_inboxes(self):
        self.assertEqual(self.push(self.ann, "user0"), "")

    def test_back_end_uses_the_reserve(self):
        self.assertEqual(self.push(self.service), "")

    def test_user_opens_their_inbox(self):
        self.assertEqual(self.request(self.ann, kinds.CONSUME, "$inbox"), "")


class LifetimeTests(BudgetCase):
    def setUp(self):
        self.start(inbox_ttl_s=100)
        self.now_ms = self.core.queues.registry.now_ms()

    def count_after(self, seconds, queue="$inbox"):
        self.core.clock.advance(seconds)
        return len(self.core.deliveries(self.core.worker(queue, "bob")))

    def test_push_waits_for_its_lifetime(self):
        self.push(self.eve)
        self.assertEqual(self.count_after(99), 1)

    def test_lifetime_includes_the_delay_and_overrides_a_longer_ttl(self):
        self.assertEqual(self.push(self.eve, deliver_at=self.now_ms + 50_000, ttl_ms=1_000_000), "")
        self.assertEqual(self.count_after(101), 0)

    def test_shorter_ttl_applies(self):
        self.push(self.eve, ttl_ms=1000)
        self.assertEqual(self.count_after(2), 0)

    def test_push_that_would_expire_before_it_is_due_is_refused(self):
        self.assertIn("user_budget.inbox_ttl_s", self.push(self.eve, deliver_at=self.now_ms + 100_000))

    def test_back_end_pushes_do_not_expire(self):
        self.push(self.service)
        self.assertEqual(self.count_after(101), 1)

    def test_jobs_do_not_expire(self):
        self.enqueue(self.eve)
        self.assertEqual(self.count_after(101, "jobs"), 1)


class WithoutBudgetTests(BudgetCase):
    """Eve has created as many inboxes as the node allows."""

    def setUp(self):
        self.patch(registry, "EXTRA_QUEUES_MIN", 1)
        self.core = QueueCore(config=Config(queue_limits=QueueLimits(queues_max=20)))
        self.eve = self.connect("eve")
        self.assertEqual([self.push(self.eve, f"user{number}") for number in range(21)].count(""), 20)

    def test_job_queues_have_a_tenth_more(self):
        self.assertEqual(self.enqueue(self.eve), "")
        self.assertEqual(self.request(self.eve, kinds.CONSUME, "exports"), "")
        self.assertIn("queue_limits.queues_max", self.enqueue(self.eve, "mails"))

    def test_job_queues_in_that_room_take_none_from_inboxes(self):
        self.enqueue(self.eve)
        self.core.command(self.connect("user0"), "purge", "$inbox")
        self.assertEqual(self.push(self.eve), "")

    def test_stored_inboxes_count_after_a_restart(self):
        self.core = QueueCore(config=self.core.config, store=self.core.queue_store)
        eve = self.connect("eve")
        self.assertIn("queue_limits.queues_max", self.push(eve))
        self.assertEqual(self.enqueue(eve), "")


class ClusterTests(QueueClusterCase):
    def test_leader_without_a_budget_applies_that_of_the_senders_node(self):
        self.cluster = Cluster(2, QueueRule(pattern="jobs", messages_max=4))
        hub = self.cluster.nodes[2].core.hub
        hub.reconfigure(with_budget(hub.config))
        answers = self.put(self.connect(2, "eve"), *[b"job"] * 4)
        self.assertEqual([answer.get(kinds.ERROR_NAME) for answer in answers], [None, None, None, "full"])
