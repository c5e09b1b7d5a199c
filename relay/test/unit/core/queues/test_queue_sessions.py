"""Tests for queue consumers whose sessions end, resume or are lost."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.test.support.clusters.queue_cluster import as_cluster_node
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.jobs_queue import jobs_core
from relay.wire import kinds


class SessionTests(SynchronousTestCase):
    def make_core(self, **rule_options):
        return jobs_core(**rule_options)

    def setUp(self):
        self.core = self.make_core(backoff_s_min=0)
        self.ann = self.core.connect("ann")

    def test_ended_session_returns_its_messages(self):
        worker = self.core.connect("w")
        worker.send(kinds.CONSUME, "jobs", credits=3)
        for _ in range(4):
            self.core.put(self.ann)
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [1, 2, 3])

        other = self.core.worker(credits=5)
        worker.disconnect()
        self.core.turn()
        self.assertEqual(
            sorted((message.get(kinds.OFFSET), message.get(kinds.DELIVERIES)) for message in other.receive(kinds.PUSH)),
            [(1, 2), (2, 2), (3, 2), (4, 1)],
        )

    def test_resumable_session_keeps_its_messages(self):
        worker = FakeClient(self.core)
        welcome = worker.hello(user="w", features=["resume"])
        worker.inbox.clear()
        worker.send(kinds.CONSUME, "jobs", credits=2)
        self.core.put(self.ann)
        self.core.turn()
        received = len(worker.inbox)

        worker.time_out()
        other = self.core.worker(credits=1)
        self.core.put(self.ann, body=b"2")
        self.assertEqual(self.core.deliveries(other), [(2, b"2")])
        other.send(kinds.ACK, "jobs", offset=2, seq=0)
        self.core.put(self.ann, body=b"3")
        self.core.put(self.ann, body=b"4")
        self.core.pass_time(25)  # more than the lease, less than the resume window
        self.assertNotIn(1, [offset for offset, _ in self.core.deliveries(other)])

        resumed = FakeClient(self.core)
        resume = {"session": welcome.session, "secret": welcome.secret, "received": received}
        self.assertTrue(resumed.hello(resume=resume, features=["resume"]).resumed)
        self.core.turn()
        # The other's lease of 3 was over, and it may hold no other.
        self.assertEqual([message.get(kinds.OFFSET) for message in resumed.receive(kinds.PUSH)], [3])

        self.core.pass_time(9)
        resumed.send(kinds.ACK, "jobs", offset=1)
        self.core.turn()
        self.assertEqual([message.kind for message in resumed.receive(kinds.REPLY, kinds.ERROR)], [kinds.REPLY])

    def test_messages_return_after_resume_window(self):
        worker = self.core.worker()
        self.core.put(self.ann)
        self.core.turn()
        worker.time_out()
        other = self.core.worker()
        self.core.pass_time(29)
        self.assertEqual(self.core.deliveries(other), [])
        self.core.pass_time(2)
        self.assertEqual([offset for offset, _ in self.core.deliveries(other)], [1])

    def test_crashed_consumers_messages_return_early(self):
        """A connection that closes without a goodbye suggests a crash, so its messages are redelivered soon.

        A consumer that resumes later keeps only those that no other consumer has received.
        """
        for away_s, is_redelivered in ((4, False), (6, True), (6, False)):
            worker = FakeClient(self.core)
            welcome = worker.hello(user="w", features=["resume"])
            worker.inbox.clear()
            worker.send(kinds.CONSUME, "jobs", credits=1)
            self.core.put(self.ann)
            self.core.turn()
            (message,) = worker.receive(kinds.PUSH)
            offset = message.get(kinds.OFFSET)
            received = 2

            worker.disconnect()
            other = self.core.worker() if is_redelivered or away_s < 5 else None
            self.core.pass_time(away_s)
            taken = [] if other is None else self.core.deliveries(other)
            self.assertEqual([number for number, _ in taken], [offset] if is_redelivered else [])

            resumed = FakeClient(self.core)
            resume = {"session": welcome.session, "secret": welcome.secret, "received": received}
            self.assertTrue(resumed.hello(resume=resume, features=["resume"]).resumed)
            self.core.turn()
            self.assertEqual(resumed.receive(kinds.PUSH), [])
            seq = resumed.send(kinds.ACK, "jobs", offset=offset)
            self.core.turn()
            self.assertEqual(resumed.reply_to(seq).kind, kinds.ERROR if is_redelivered else kinds.REPLY)

            for guest in (resumed, other):
                if guest is not None:
                    self.core.sessions.end(guest.connection.session, "test")
            self.core.turn()
            self.core.command(self.ann, "purge")

    def test_unconsume_stops_deliveries_but_allows_settling(self):
        worker = self.core.worker()
        self.core.put(self.ann)
        self.core.turn()

        seq = worker.send(kinds.UNCONSUME, "jobs")
        self.assertEqual(worker.reply_to(seq).kind, kinds.REPLY)
        self.core.put(self.ann)
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [1])

        seq = worker.send(kinds.ACK, "jobs", offset=1)
        self.core.turn()
        self.assertEqual(worker.reply_to(seq).kind, kinds.REPLY)
        self.assertEqual(worker.reply_to(worker.send(kinds.UNCONSUME, "jobs")).kind, kinds.ERROR)
        self.assertEqual(self.core.queues.sessions.sessions, {})

    def test_empty_unused_queue_is_deleted(self):
        worker = self.core.connect()
        timers = len(self.core.hub.wheel)
        worker.send(kinds.CONSUME, "jobs", credits=2)
        self.core.put(self.ann)
        self.core.put(self.ann, deliver_at=int(self.core.hub.unix_time() * 1000) + 5000)
        self.core.turn()
        worker.send(kinds.ACK, "jobs", offset=1)
        self.core.command(self.ann, "purge")
        self.core.sessions.end(worker.connection.session, "test")
        self.core.turn()
        self.assertEqual(self.core.queues.registry.queues, {})
        self.assertLessEqual(len(self.core.hub.wheel), timers)

    def test_inbox_follows_bound_user(self):
        unbound = self.core.connect()
        self.assertEqual(
            unbound.reply_to(unbound.send(kinds.CONSUME, "$inbox")).get(kinds.ERROR_CODE), errors.Denied.code
        )

        bob = self.core.worker("$inbox", user="bob")
        for user in ("bob", "bob", "cat"):
            self.ann.send(kinds.PUSH, "hello", user=user, level=1)
        self.core.turn()
        self.assertEqual(
            [(message.get(kinds.QUEUE), message.get(kinds.OFFSET)) for message in bob.receive(kinds.PUSH)],
            [("$inbox", 1), ("$inbox", 2)],
        )

        self.core.sessions.bind(bob.connection.session, "cat")
        self.core.turn()
        self.assertEqual(bob.reply_to(bob.send(kinds.ACK, "$inbox", offset=1)).kind, kinds.ERROR)
        bob.send(kinds.CONSUME, "$inbox", credits=5)
        self.assertEqual([offset for offset, _ in self.core.deliveries(bob)], [1])

        again = self.core.worker("$inbox", user="bob")
        self.core.turn()
        self.assertEqual(self.core.command(again, "info", "$inbox")["leased"], 2)


class SharedSessions(SessionTests):
    def make_core(self, **rule_options):
        return as_cluster_node(super().make_core(**rule_options))


class RestartTests(SynchronousTestCase):
    def test_single_node_stores_an_interrupted_delivery(self):
        core = jobs_core()
        worker = FakeClient(core)
        worker.hello(user="w", features=["resume"])
        worker.send(kinds.CONSUME, "jobs", credits=1)
        core.put(core.connect("ann"))
        core.turn()

        core.queues.hosted.stop_delivering()
        worker.time_out()
        core.queues.hosted.take_back_unfinished(are_all_stopping=True)
        core.turn()
        self.assertEqual(core.hub.metrics.queue_returned, 1)
