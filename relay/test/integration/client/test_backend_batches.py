"""Tests sending many messages at once, against a real node."""

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.backend import Backend, BatchError, Enqueued, Published, Pushed
from relay.testing import RelayServer


class CountingBackend(Backend):
    """Counts its requests, and can lose the reply to one of them."""

    count = 0
    lost = 0

    def request(self, operation, /, **fields):
        self.count += 1
        reply = super().request(operation, **fields)
        if self.count == self.lost:
            raise errors.Unavailable("the connection was lost", outcome="unknown")
        return reply


class BatchTests(SynchronousTestCase):
    def setUp(self):
        settings = {"channels": [{"pattern": "news", "history": {}}], "queues": [{"pattern": "few", "messages_max": 1}]}
        self.server = self.enterContext(RelayServer(settings))
        self.backend = self.enterContext(CountingBackend(self.server.http_url, api_key=self.server.api_key))

    def waiting_in(self, queue, realm="default"):
        rows = self.server.backend.request("queue.list", realm=realm, pattern=queue)["queues"]
        return sum(row["waiting"] for row in rows)

    def test_each_kind_of_message_has_its_result(self):
        value = {"n": 1}
        batch = self.backend.batch()
        batch.publish("news", value)
        value["n"] = 2
        batch.push("note", "hi", user="ann", level=1)
        batch.enqueue("jobs", b"\xff", cancel_key="a key")
        batch.enqueue("jobs", 1, track=True, idempotency_key="once")
        published, pushed, enqueued, tracked = self.backend.send(batch)

        self.assertEqual((self.backend.count, len(batch)), (1, 0))
        self.assertEqual([type(each) for each in (published, pushed, enqueued)], [Published, Pushed, Enqueued])
        self.assertEqual(self.backend.request("channel.history", channel="news")["messages"][0]["body"], {"n": 1})
        self.assertTrue(self.backend.cancel("jobs", enqueued.offset, cancel_key="a key"))
        self.assertEqual(self.backend.job_status(tracked.handle).state, "waiting")
        self.assertEqual(self.backend.enqueue("jobs", 1, track=True, idempotency_key="once").handle, tracked.handle)

    def test_large_batch_takes_few_requests_and_keeps_its_order(self):
        batch = self.backend.batch()
        for value in (*range(1500), *["x" * 600_000] * 4):
            batch.enqueue("jobs", value)
        self.assertEqual([result.offset for result in self.backend.send(batch)], list(range(1, 1505)))
        self.assertEqual(self.backend.count, 5)
        self.assertEqual(self.backend.send(batch), [])

    def test_failure_is_raised_with_the_other_results(self):
        batch = self.backend.batch()
        self.assertRaises(errors.BadName, batch.publish, "news.*", 1)
        for queue in ("few", "few", "jobs"):
            batch.enqueue(queue, 1)
        error = self.assertRaises(BatchError, self.backend.send, batch)
        self.assertEqual([type(result) for result in error.results], [Enqueued, errors.Full, Enqueued])

    def test_nothing_follows_a_failed_request(self):
        batch = self.backend.batch()
        for number in range(2001):
            batch.enqueue("jobs", number)
        self.backend.lost = 2
        results = self.assertRaises(BatchError, self.backend.send, batch).results
        self.assertEqual(
            (results[999].offset, results[1000].outcome, results[2000].outcome), (1000, "unknown", "not_done")
        )
        self.assertEqual(self.waiting_in("jobs"), 2000)

    def test_wrong_key_is_not_temporary_for_the_later_requests(self):
        backend = self.enterContext(Backend(self.server.http_url, api_key="wrong"))
        batch = backend.batch()
        for number in range(1001):
            batch.enqueue("jobs", number)
        results = self.assertRaises(BatchError, backend.send, batch).results
        self.assertEqual({result.temporary for result in results}, {False})

    def test_async_back_end_sends_in_its_realm(self):
        async def send():
            async with self.server.async_backend.realm("acme") as acme:
                batch = acme.batch()
                batch.enqueue("jobs", 1)
                return await acme.send(batch)

        self.assertEqual(asyncio.run(send()), [Enqueued(offset=1)])
        self.assertEqual((self.waiting_in("jobs", "acme"), self.waiting_in("jobs")), (1, 0))

    def test_batch_stays_in_the_realm_in_which_it_was_made(self):
        batch = self.backend.realm("acme").batch()
        batch.enqueue("jobs", 1)
        self.assertRaises(errors.ConfigError, self.backend.realm("globex").send, batch)
        self.backend.send(batch)
        self.assertEqual([self.waiting_in("jobs", realm) for realm in ("acme", "globex", "default")], [1, 0, 0])
