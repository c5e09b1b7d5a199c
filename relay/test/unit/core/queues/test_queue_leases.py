"""Tests for consumers that renew their leases during long jobs."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config.queues import QueueRule
from relay.test.support.clusters.queue_cluster import as_cluster_node
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds

JOBS = QueueRule(pattern="jobs", lease_s=10, backoff_s_min=1, backoff_s_max=4)


class RenewalTests(SynchronousTestCase):
    def make_core(self, **rule_options):
        return QueueCore(msgspec.structs.replace(JOBS, **rule_options))

    def lease_two_messages(self, **more):
        """Create a queue with two messages, both leased to ``worker``. Keywords override the rule."""
        self.core = self.make_core(**more)
        self.ann = self.core.connect("ann")
        self.worker = self.core.worker(credits=2)
        for _ in range(2):
            self.core.put(self.ann)
        self.assertEqual([offset for offset, _ in self.core.deliveries(self.worker)], [1, 2])

    def answer(self, guest, kind, body=None, **more):
        seq = guest.send(kind, "jobs", body, **more)
        self.core.turn()
        return guest.reply_to(seq)

    def test_renewed_lease_prevents_redelivery(self):
        """A late renewal also counts, as long as the message has not been redelivered."""
        self.lease_two_messages()
        for pause_s in (9, 9, 10.2, 9, 9):
            self.core.pass_time(pause_s)
            answer = self.answer(self.worker, kinds.RENEW, {"offsets": [2]}, offset=1)
            self.assertEqual((answer.kind, answer.body), (kinds.REPLY, b""))
        self.assertEqual(self.core.deliveries(self.worker), [])
        self.assertEqual(self.core.command(self.ann, "info")["leased"], 2)

        self.assertEqual(self.answer(self.worker, kinds.ACK, offset=1).kind, kinds.REPLY)
        self.core.pass_time(11.2)
        self.assertEqual([offset for offset, _ in self.core.deliveries(self.worker)], [2])

    def test_delay_and_lease_are_punctual_after_a_rest(self):
        core = self.make_core(lease_s=2, backoff_s_min=0)
        core.pass_time(61)
        worker = core.worker()
        core.put(core.connect("ann"), deliver_at=int(core.hub.unix_time() * 1000) + 1000)

        counts = []
        for pause_s in (0.9, 0.2, 1.8, 0.4):
            core.pass_time(pause_s)
            counts.append(len(core.deliveries(worker)))
        self.assertEqual(counts, [0, 1, 0, 1])

    def test_late_renewal_is_reported(self):
        self.lease_two_messages(backoff_s_min=0)
        other = self.core.worker()
        self.core.pass_time(10.2)
        self.assertEqual([offset for offset, _ in self.core.deliveries(other)], [1, 2])

        answer = self.answer(self.worker, kinds.RENEW, {"offsets": [1, 2, 7]})
        self.assertEqual(msgspec.json.decode(answer.body), {"missing": [1, 2, 7]})

        self.worker.receive()
        self.worker.send(kinds.RENEW, "jobs", offset=1, seq=0)
        self.ann.send(kinds.RENEW, "jobs", offset=1, seq=0)
        self.assertEqual([*self.worker.receive(), *self.ann.receive()], [])
        self.assertEqual(self.answer(self.worker, kinds.RENEW).get(kinds.ERROR_CODE), errors.BadBody.code)

    def test_renew_is_a_feature(self):
        self.lease_two_messages()
        for requested, negotiated in (
            (["resume", "renew", "new"], ("resume", "renew")),
            (["resume"], ("resume",)),
            ([], ()),
        ):
            self.assertEqual(FakeClient(self.core).hello(features=requested).features, negotiated)


class SharedLeases(RenewalTests):
    def make_core(self, **rule_options):
        return as_cluster_node(super().make_core(**rule_options))


class FrozenNodeTests(SynchronousTestCase):
    def setUp(self):
        self.core = QueueCore(msgspec.structs.replace(JOBS, deliveries_max=1))
        self.core.hub.clock_watch.detects_freezes = True
        self.core.hub.clock_watch.start()
        self.worker = self.core.worker()
        self.core.put(self.core.connect("ann"))
        self.run_normally(1)
        self.core.clock.advance(11)

    def run_normally(self, seconds):
        for _ in range(seconds):
            self.core.pass_time(1)

    def assert_outcome(self, returned, dead):
        self.run_normally(1)
        metrics = self.core.hub.metrics
        self.assertEqual((metrics.queue_returned, metrics.queue_dead), (returned, dead))

    def test_disconnection_is_not_counted(self):
        self.worker.disconnect()
        self.run_normally(6)
        self.assert_outcome(returned=1, dead=0)

    def test_end_of_the_session_is_not_counted(self):
        self.worker.send(kinds.GOODBYE, "", seq=0)
        self.assert_outcome(returned=1, dead=0)

    def test_leaving_long_after_the_freeze_is_counted(self):
        self.worker.send(kinds.RENEW, "jobs", offset=1)
        self.run_normally(6)
        self.worker.send(kinds.GOODBYE, "", seq=0)
        self.assert_outcome(returned=0, dead=1)

    def test_repeated_freezes_do_not_hide_a_hanging_consumer(self):
        self.run_normally(1)
        self.core.clock.advance(6)
        self.assert_outcome(returned=0, dead=1)
