"""Tests for inspecting and managing queues through the HTTP API."""

from __future__ import annotations

from typing import Any

import msgspec

from relay.admin.handlers.queues import QueueOperations
from relay.config.api import Api as ApiConfig
from relay.config.queues import QueueRule
from relay.core.queues.overdue import FIRST_PAGE_SIZE, OverdueScanner
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds


class QueueApiCase(ApiCase):
    core: QueueCore

    def make_core(self) -> QueueCore:
        """Return a core whose queues dead-letter a message after one delivery."""
        return QueueCore(QueueRule(pattern="**", deliveries_max=1))

    def setUp(self) -> None:
        super().setUp()
        self.activity = QueueOperations(self.dispatcher, self.core.hub, self.core.queues, self.requester).activity
        self.use(ApiConfig(this_machine="admin"))

    def execute(self, path: str, **fields: Any) -> Any:
        self.send(path, msgspec.json.encode(fields))
        self.core.turn()
        self.core.pass_time(0.3)
        answer = self.answer()
        self.assertEqual(answer.status, 200, answer.body)
        return msgspec.json.decode(answer.body)


class QueueTests(QueueApiCase):
    def test_list_says_when_permissions_may_hide_queues(self):
        self.assertEqual(self.execute("queue.list")["warning"], "")
        self.use(ApiConfig(keys=(key("viewer", role="read", names=("mail",)),)))
        page = self.json("queue.list", Authorization="Bearer viewer")
        self.assertIn("`manage`", page["warning"])

    def test_waiting_messages_are_listed_shown_and_removed(self):
        for text in ("one", "two", "three"):
            self.assertGreater(self.execute("push", name="letter", queue="mail", text=text)["offset"], 0)
        (queue,) = self.execute("queue.list")["queues"]
        self.assertEqual((queue["queue"], queue["waiting"], queue["paused"], queue["consumers"]), ("mail", 3, False, 0))

        peeked = self.execute("queue.peek", queue="mail", limit=2)
        texts = [(message["name"], message["text"]) for message in peeked["messages"]]
        self.assertEqual((texts, peeked["more"]), ([("letter", "one"), ("letter", "two")], True))

        self.assertEqual(self.execute("queue.purge", queue="mail"), {"realm": "default", "messages": 3})
        self.assertEqual(self.execute("queue.peek", queue="mail"), {"realm": "default", "messages": [], "more": False})

    def test_enqueue_names_the_message_after_its_queue_by_default(self):
        self.execute("enqueue", queue="mail", text="one")
        self.execute("enqueue", queue="mail", name="letter", text="two")
        peeked = self.execute("queue.peek", queue="mail")["messages"]
        self.assertEqual(
            [(message["name"], message["text"]) for message in peeked], [("mail", "one"), ("letter", "two")]
        )
        self.send("enqueue", b'{"queue": "", "name": "mail"}')
        self.assertEqual(self.answer().status, 422)

    def test_rates_depth_and_age_are_listed(self):
        """The age is that of the oldest message that has not been acknowledged."""
        started = self.core.clock.seconds()
        for _ in range(5):
            self.execute("push", name="letter", queue="mail", text="x")
            self.core.pass_time(0.7)
        self.activity.tick(started + 5)
        (queue,) = self.execute("queue.list", samples=9)["queues"]
        self.assertEqual((queue["in_flight"], queue["depths"]), (0, [5]))
        self.assertAlmostEqual(queue["oldest_ms"], 5000, delta=350)

        worker = self.core.worker("mail")
        delivered = self.core.deliveries(worker)
        worker.send(kinds.ACK, "mail", offset=delivered[0][0])
        delivered += self.core.deliveries(worker)
        self.activity.tick(started + 10)
        (queue,) = self.execute("queue.list", samples=9)["queues"]
        self.assertEqual((queue["enqueued"], queue["acked"], queue["depths"]), ([1, 0], [0, 0.2], [5, 4]))
        self.assertEqual(queue["in_flight"], len(delivered) - 1)
        self.assertAlmostEqual(queue["oldest_ms"], 4300, delta=350)

    def test_paused_queue_delivers_nothing(self):
        self.assertEqual(self.execute("queue.pause", queue="mail"), {"realm": "default", "paused": True})
        self.execute("push", name="letter", queue="mail", text="one")
        worker = self.core.worker("mail")
        self.assertEqual(self.core.deliveries(worker), [])
        self.assertEqual(self.execute("queue.resume", queue="mail"), {"realm": "default", "paused": False})
        self.assertEqual([body for _, body in self.core.deliveries(worker)], [b"one"])

    def test_dead_letters_are_shown_requeued_and_removed(self):
        worker = self.core.worker("mail")
        for text in ("one", "two"):
            self.execute("push", name="letter", queue="mail", text=text)
        for number, _ in self.core.deliveries(worker):
            worker.send(kinds.NACK, "mail", offset=number)
        self.core.pass_time(1)

        peeked = self.execute("queue.peek", queue="mail", dead=True)["messages"]
        self.assertEqual(
            [(message["text"], message["reason"] != "") for message in peeked], [("one", True), ("two", True)]
        )
        self.assertEqual(
            self.execute("queue.requeue", queue="mail", offsets=[peeked[0]["offset"]]),
            {"realm": "default", "messages": 1},
        )
        self.assertEqual([body for _, body in self.core.deliveries(worker)], [b"one"])
        self.assertEqual(self.execute("queue.remove", queue="mail"), {"realm": "default", "messages": 1})

    def test_operator_can_inspect_and_empty_inbox(self):
        self.execute("push", name="letter", user="ann", level=1, text="one")
        (queue,) = self.execute("queue.list")["queues"]
        (message,) = self.execute("queue.peek", queue=queue["queue"])["messages"]
        self.assertEqual((queue["queue"], message["text"]), ("$inbox.ann", "one"))

        guest = self.core.connect("eve")
        refused = guest.reply_to(guest.send(kinds.QUEUE_KIND, "$inbox.ann", {"op": "purge"}))
        self.assertEqual((refused.kind, b"reserved" in refused.body), (kinds.ERROR, True))
        self.assertEqual(self.execute("queue.purge", queue="$inbox.ann"), {"realm": "default", "messages": 1})


class QueueTestsOverResource(OverResource, QueueTests):
    pass


class RetryingTests(QueueApiCase):
    def make_core(self):
        return QueueCore(QueueRule(pattern="**", backoff_s_min=600, backoff_s_max=600))

    def test_only_failed_jobs_are_counted_as_retrying(self):
        worker = self.core.worker("mail")
        for delay_ms in (0, 0, 60_000):
            self.execute("enqueue", queue="mail", text="x", deliver_at=self.core.queues.registry.now_ms() + delay_ms)
        (failed, _), _ = self.core.deliveries(worker)
        worker.send(kinds.NACK, "mail", offset=failed)
        (queue,) = self.execute("queue.list")["queues"]
        self.assertEqual((queue["waiting"], queue["in_flight"], queue["retrying"]), (3, 1, 1))


class OverdueTests(QueueApiCase):
    def setUp(self):
        super().setUp()
        self.registry = self.core.queues.registry
        self.scanner = OverdueScanner(self.registry)

    def enqueue(self, queue="mail", delay_s=0, **fields):
        if delay_s:
            fields["deliver_at"] = self.registry.now_ms() + delay_s * 1000
        self.execute("enqueue", queue=queue, text="x", **fields)

    def wait(self, seconds):
        for _ in range(seconds):
            self.scanner.tick(self.core.clock.seconds())
            self.core.pass_time(1)

    def assert_overdue_s(self, expected_s):
        (queue,) = self.execute("queue.list")["queues"]
        self.assertEqual(queue["overdue_ms"] // 1000, expected_s)

    def test_delayed_job_ages_from_its_due_time(self):
        self.enqueue(delay_s=20)
        self.wait(10)
        self.assert_overdue_s(0)
        self.wait(20)
        self.assert_overdue_s(10)

    def test_due_job_is_found_after_many_delayed_ones(self):
        for _ in range(2 * FIRST_PAGE_SIZE):
            self.enqueue(delay_s=3600)
        self.wait(10)
        self.enqueue()
        self.wait(10)
        self.assert_overdue_s(10)

    def test_unchanged_queue_is_not_read_again(self):
        self.enqueue(delay_s=3600)
        self.wait(10)
        self.assertFalse(self.registry.find("default", "mail").overdue_scan.needs_read())

    def test_inbox_is_never_overdue(self):
        self.execute("push", name="note", user="ann", level=1, text="x")
        self.wait(10)
        self.assert_overdue_s(0)

    def test_expired_job_no_longer_counts(self):
        self.enqueue(ttl_ms=8000)
        self.enqueue(delay_s=3600)  # An empty queue would not be listed.
        self.wait(20)
        self.assert_overdue_s(0)

    def test_job_in_progress_does_not_count(self):
        self.core.worker("mail", credits=1)
        self.enqueue()
        self.wait(5)
        self.enqueue()
        self.wait(5)
        self.assert_overdue_s(5)

    def test_purge_resets_the_age_of_a_paused_queue(self):
        self.execute("queue.pause", queue="mail")
        self.enqueue()
        self.wait(20)
        self.execute("queue.purge", queue="mail")
        self.enqueue()
        self.wait(10)
        self.assert_overdue_s(10)

    def test_queues_are_sorted_by_age(self):
        for queue in ("older", "newer"):
            self.enqueue(queue)
            self.wait(10)
        queues = self.execute("queue.list", order="overdue")["queues"]
        self.assertEqual([queue["queue"] for queue in queues], ["older", "newer"])
