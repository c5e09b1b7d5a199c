"""Tests that the answers to a cancellation stay true while nodes are paused, cut off or replaced."""

import os
from functools import partial

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import Caller
from relay.admin.handlers.queues import run_queue_command
from relay.admin.handlers.router_requests import RouterRequester
from relay.core.queues.cluster.freshness import FRESH_S
from relay.core.queues.cluster.holders import MIGRATION_S
from relay.core.queues.cluster.leader import PROXY_GRACE_S
from relay.core.queues.cluster.requests import ACCEPT_TIMEOUT_S
from relay.core.queues.migration import export_consumers
from relay.core.queues.reads import read_items
from relay.core.queues.tracking.ends import JobEnd, end_log_of
from relay.core.queues.tracking.recent_ends import KEEP_S
from relay.core.queues.tracking.status import TrackedJob
from relay.interfaces.records import ACKED, RETRY, QueuePut, QueueSettlement
from relay.test.support.clusters.elected_queues import LEASE_S, RULE, Cluster
from relay.test.support.fixtures.queue import DelayedQueueStore
from relay.util import monotonic_clock
from relay.wire import kinds
from relay.wire.handshake import read
from relay.wire.job_tracking import JobHandle, create_key, handle_digest, with_tracking


class FaultCase(SynchronousTestCase):
    def setUp(self):
        self.cluster = Cluster()

    def start_worker(self, node, credits=1, **fields):
        worker = self.cluster.connect(node, features=["resume"])
        worker.send(kinds.CONSUME, "jobs", credits=credits, **fields)
        self.cluster.settle()
        return worker

    def enqueue(self, delay_s=0, **options):
        leader = self.cluster.leader
        producer = self.cluster.connect(leader)
        fields = {"deliver_at": self.cluster.cores[leader].queues.registry.now_ms() + delay_s * 1000} if delay_s else {}
        seq = producer.send(kinds.PUSH, "job", b"x", queue="jobs", **fields, **options)
        self.cluster.settle()
        return producer.reply_to(seq).get(kinds.OFFSET)

    def received(self, worker):
        self.cluster.settle(0.2)
        return [job.get(kinds.OFFSET) for job in worker.receive(kinds.PUSH)]

    def suspend_hosts(self, duration_s):
        total_s = monotonic_clock.suspended_s() + duration_s
        self.patch(monotonic_clock, "suspended_s", lambda: total_s)

    def cancel(self, offset, node=None):
        """Return the outcome, or "refused" for a temporary error."""
        core = self.cluster.cores[node or self.cluster.leader]
        command = {"op": "cancel", "offset": offset}
        request = run_queue_command(RouterRequester(core.hub), core.queues, Caller(name="operator"), "jobs", command)
        results = []
        Deferred.fromCoroutine(request).addBoth(results.append)
        while not results:
            self.cluster.settle(0.05)
        if isinstance(results[0], dict):
            return results[0].get("outcome", "gone")
        results[0].trap(errors.Unavailable)
        self.assertEqual(results[0].value.outcome, "not_done")
        return "refused"


class FreshnessTests(FaultCase):
    def test_replaced_leader_does_not_deliver_a_delayed_job_that_was_cancelled(self):
        worker = self.start_worker(1)
        offset = self.enqueue(delay_s=8)
        self.cluster.partition(1)
        self.cluster.elect(2, unaware=[1])
        self.assertEqual(self.cancel(offset), "cancelled")
        self.cluster.settle(10)
        self.assertEqual(self.received(worker), [])

    def test_pause_between_two_deliveries_is_noticed(self):
        self.enqueue()
        self.enqueue()
        delivered = []

        def pause_and_lose_leadership(delivery):
            delivered.append(delivery.number)
            self.cluster.clock.rightNow += FRESH_S
            self.cluster.leader = 2

        self.cluster.cores[1].queues.consume("default", "jobs", pause_and_lose_leadership, credits=2)
        self.cluster.settle(1)
        self.assertEqual(delivered, [1])

    def test_leader_that_was_replaced_during_a_suspend_does_not_deliver(self):
        worker = self.start_worker(1)
        self.enqueue(delay_s=1)
        self.suspend_hosts(60)
        self.cluster.leader = 2
        self.cluster.settle(2)
        self.assertEqual(self.received(worker), [])

    def test_write_after_a_suspend_is_a_proof(self):
        worker = self.start_worker(1)
        self.suspend_hosts(60)
        offset = self.enqueue()
        self.assertEqual((self.received(worker), self.cluster.routing[1].confirmations), ([offset], 0))

    def test_late_confirmation_is_no_proof(self):
        worker = self.start_worker(1)
        self.cluster.confirmation_s = FRESH_S
        self.enqueue(delay_s=5)
        self.cluster.settle(6)
        self.cluster.leader = 2
        self.cluster.settle(FRESH_S + 1)
        self.assertEqual(self.received(worker), [])

    def test_late_reply_to_a_write_is_no_proof(self):
        worker = self.start_worker(1)
        store = self.cluster.cores[1].queue_store
        put = store.put
        self.patch(
            store, "put", lambda batch, done: put(batch, partial(self.cluster.clock.callLater, FRESH_S + 1, done))
        )
        self.cluster.connect(1).send(kinds.PUSH, "job", b"x", queue="jobs")
        self.cluster.settle()
        self.cluster.leader = 2
        self.cluster.settle(FRESH_S + 2)
        self.assertEqual(self.received(worker), [])

    def test_idle_leader_delivers_after_a_confirmation(self):
        worker = self.start_worker(1)
        offset = self.enqueue(delay_s=5)
        self.cluster.settle(5)
        self.assertEqual((self.received(worker), self.cluster.routing[1].confirmations), ([offset], 1))

    def test_failed_confirmation_is_repeated(self):
        worker = self.start_worker(1)
        offset = self.enqueue(delay_s=5)
        self.cluster.leader = 0
        self.cluster.settle(6)
        self.cluster.leader = 1
        self.assertEqual(self.received(worker), [offset])

    def test_busy_queue_needs_no_confirmation(self):
        worker = self.start_worker(2)
        for offset in [self.enqueue() for _ in range(10)]:
            self.cluster.settle(1)
            self.assertEqual(self.received(worker), [offset])
            worker.send(kinds.ACK, "jobs", offset=offset)
        self.assertEqual(self.cluster.routing[1].confirmations, 0)

    def test_idle_leader_renews_a_lease(self):
        worker = self.start_worker(1)
        offset = self.enqueue()
        self.cluster.settle(FRESH_S + 1)
        seq = worker.send(kinds.RENEW, "jobs", {"offsets": [offset]})
        self.cluster.settle(0.2)
        self.assertEqual(worker.reply_to(seq).kind, kinds.REPLY)

    def test_replaced_leader_renews_no_lease(self):
        worker = self.start_worker(1)
        offset = self.enqueue()
        self.cluster.leader = 2
        self.cluster.settle(FRESH_S + 1)
        seq = worker.send(kinds.RENEW, "jobs", {"offsets": [offset]})
        self.cluster.settle(ACCEPT_TIMEOUT_S + 1)
        self.assertEqual(worker.reply_to(seq).kind, kinds.ERROR)

    def test_replaced_leader_does_not_report_a_job_as_gone(self):
        self.cluster.leader = 2
        self.assertEqual(self.cancel(1, node=1), "refused")


class PausedNodeTests(FaultCase):
    def deliver_to_paused_node(self, pause_s, suspend_s=0):
        """Have a delivery wait on its link while the worker's node is paused. Return the worker and the offset."""
        worker = self.start_worker(2)
        self.cluster.settle(1)
        link = self.cluster.transports[1]
        link.held.add(2)
        offset = self.enqueue()
        self.cluster.clock.rightNow += pause_s
        self.suspend_hosts(suspend_s)
        link.held.clear()
        link.carry(2)
        return worker, offset

    def test_delivery_that_waited_through_a_pause_is_not_passed_on(self):
        worker, _ = self.deliver_to_paused_node(4)
        self.assertEqual(worker.receive(kinds.PUSH), [])

    def test_delivery_that_waited_through_a_suspend_is_discarded_and_repeated(self):
        worker, offset = self.deliver_to_paused_node(0, suspend_s=60)
        self.assertEqual(worker.receive(kinds.PUSH), [])
        self.cluster.settle(2)
        jobs = [(job.get(kinds.OFFSET), job.get(kinds.DELIVERIES)) for job in worker.receive(kinds.PUSH)]
        self.assertEqual(jobs, [(offset, 1)])

    def test_discarded_delivery_is_repeated_without_counting_as_a_failure(self):
        worker, offset = self.deliver_to_paused_node(4)
        self.cluster.settle(1)
        jobs = [(job.get(kinds.OFFSET), job.get(kinds.DELIVERIES)) for job in worker.receive(kinds.PUSH)]
        self.assertEqual(jobs, [(offset, 1)])

    def test_attempt_from_before_a_pause_does_not_displace_a_newer_one(self):
        old = self.start_worker(1)
        offset = self.enqueue()
        self.cluster.partition(1)
        self.cluster.elect(2, unaware=[1])
        new = self.start_worker(3)
        self.assertEqual(self.received(new), [offset])

        self.patch(self.cluster.routing[1], "was_paused_since", lambda time_s: True)
        self.cluster.join(1)
        self.cluster.inform(1)
        self.cluster.elect(1)
        old.send(kinds.NACK, "jobs", offset=offset)
        seq = new.send(kinds.RENEW, "jobs", {"offsets": [offset]})
        self.cluster.settle(0.2)
        self.assertEqual((new.reply_to(seq).body, self.cluster.cores[1].hub.metrics.queue_returned), (b"", 0))

    def test_job_that_never_arrived_is_not_reported_as_running(self):
        self.start_worker(2)
        self.patch(self.cluster.cores[2].queues.proxy, "handle_from_leader", lambda *arguments: None)
        self.assertEqual(self.cancel(self.enqueue()), "refused")


class MissingNodeTests(FaultCase):
    def take_over_from_cut_off_worker(self, **fields):
        self.start_worker(1, **fields)
        offset = self.enqueue()
        self.cluster.partition(1)
        self.cluster.elect(2, unaware=[1])
        return offset

    def test_job_that_a_missing_node_may_hold_is_not_cancelled(self):
        self.assertEqual(self.cancel(self.take_over_from_cut_off_worker()), "refused")

    def test_job_is_running_once_the_node_is_back(self):
        offset = self.take_over_from_cut_off_worker()
        self.cluster.join(1)
        self.cluster.inform(1)
        self.assertEqual(self.cancel(offset), "running")

    def test_job_is_cancelled_once_the_leases_have_expired(self):
        offset = self.take_over_from_cut_off_worker()
        self.cluster.settle(FRESH_S + LEASE_S)
        self.assertEqual(self.cancel(offset), "cancelled")

    def test_longer_lease_that_a_worker_asked_for_is_awaited(self):
        offset = self.take_over_from_cut_off_worker(lease_ms=60_000)
        self.cluster.settle(45)
        self.assertEqual(self.cancel(offset), "refused")
        self.cluster.settle(10)
        self.assertEqual(self.cancel(offset), "cancelled")

    def test_job_that_was_enqueued_after_the_takeover_is_cancelled_at_once(self):
        self.take_over_from_cut_off_worker()
        self.assertEqual(self.cancel(self.enqueue()), "cancelled")

    def test_job_that_fell_due_just_after_the_takeover_may_be_running(self):
        offset = self.enqueue(delay_s=2)
        self.cluster.partition(1)
        self.cluster.elect(2, unaware=[1])
        self.assertEqual(self.cancel(offset), "refused")

    def test_retrying_job_may_be_with_a_worker_whose_lease_had_expired(self):
        self.start_worker(1, lease_ms=1000)
        offset = self.enqueue()
        self.cluster.settle(2)
        self.cluster.partition(1)
        self.cluster.elect(2, unaware=[1])
        self.assertEqual(self.cancel(offset), "refused")

    def test_member_that_the_leader_has_never_met_may_hold_a_job(self):
        self.cluster.members = (1, 2, 3, 4)
        offset = self.enqueue()
        self.cluster.elect(2)
        self.assertEqual(self.cancel(offset), "refused")

    def test_leader_learns_of_a_missing_node_from_the_others(self):
        offset = self.enqueue()
        self.cluster.cores[3].queues.proxy.lost(4)
        self.cluster.elect(2)
        self.assertEqual(self.cancel(offset), "refused")

    def cancel_after_departure(self, has_returned=False):
        offset = self.enqueue()
        self.cluster.cores[3].queues.proxy.holders.announce_departure()
        self.cluster.settle()
        self.cluster.partition(3)
        if has_returned:
            self.cluster.join(3)
            self.cluster.settle(1)
            self.cluster.partition(3)
        self.cluster.elect(2)
        return self.cancel(offset)

    def test_node_that_has_shut_down_in_order_does_not_count(self):
        self.assertEqual(self.cancel_after_departure(), "cancelled")

    def test_node_that_has_shut_down_counts_again_after_its_return(self):
        self.assertEqual(self.cancel_after_departure(has_returned=True), "refused")

    def test_node_with_a_connected_worker_announces_no_departure(self):
        self.start_worker(3, credits=0)
        self.assertEqual(self.cancel_after_departure(), "refused")

    def test_node_that_left_long_before_the_takeover_does_not_count(self):
        offset = self.enqueue()
        self.cluster.partition(3)
        self.cluster.settle(FRESH_S + LEASE_S)
        self.cluster.elect(2)
        self.assertEqual(self.cancel(offset), "cancelled")

    def test_job_of_a_lost_worker_is_not_cancelled_before_its_lease_has_expired(self):
        self.start_worker(2, lease_ms=60_000)
        offset = self.enqueue()
        self.cluster.partition(2)
        self.cluster.settle(PROXY_GRACE_S + 1)
        self.assertEqual(self.cancel(offset), "refused")
        self.cluster.settle(20)
        self.assertEqual(self.cancel(offset), "cancelled")

    def test_lost_worker_still_counts_after_another_has_failed_the_job(self):
        self.start_worker(2)
        offset = self.enqueue()
        second = self.start_worker(3)
        self.cluster.partition(2)
        self.cluster.settle(RULE.absence_s + 1)
        self.assertEqual(self.received(second), [offset])
        second.send(kinds.NACK, "jobs", offset=offset)
        self.cluster.settle()
        self.assertEqual(self.cancel(offset), "refused")


class RollCallTests(FaultCase):
    def test_job_is_cancelled_at_once_if_all_nodes_answer(self):
        self.start_worker(3)
        running, waiting = self.enqueue(), self.enqueue()
        self.cluster.elect(2)
        self.assertEqual((self.cancel(waiting), self.cancel(running)), ("cancelled", "running"))

    def test_worker_that_is_still_with_the_former_leader_may_hold_a_job(self):
        self.start_worker(3)
        offset = self.enqueue()
        self.patch(self.cluster.cores[3].queues.proxy, "handle_from_leader", lambda *arguments: None)
        self.cluster.elect(2, unaware=[3])
        self.assertEqual(self.cancel(offset), "refused")

    def test_former_leader_that_has_not_stopped_may_still_deliver(self):
        offset = self.enqueue()
        self.cluster.elect(2, unaware=[1])
        self.assertEqual(self.cancel(offset), "refused")

    def test_silent_node_may_hold_a_job(self):
        offset = self.enqueue()
        self.cluster.transports[3].held.update((1, 2))
        self.cluster.elect(2)
        self.assertEqual(self.cancel(offset), "refused")

    def test_roll_call_waits_for_a_migrating_worker(self):
        worker = self.start_worker(3)
        self.enqueue()
        waiting = self.enqueue()
        export_consumers(self.cluster.cores[3].queues.proxy, worker.connection.session)
        exported_at = self.cluster.clock.seconds()
        self.cluster.elect(2)
        self.cancel(waiting)
        self.assertGreaterEqual(self.cluster.clock.seconds() - exported_at, MIGRATION_S)


class TrackedJobTests(FaultCase):
    def enqueue_tracked(self, **options):
        key = create_key("jobs", None, "", os.urandom)
        return JobHandle(key, self.enqueue(metadata=with_tracking({}, key, "jobs"), **options), "jobs")

    def ask(self, handle, op="status", node=3):
        """Return the body of the reply, or the name of the error."""
        client = self.cluster.connect(node)
        client.send(kinds.QUEUE_KIND, "$job", {"op": op, "handle": str(handle)})
        while not (replies := client.receive(kinds.REPLY, kinds.ERROR)):
            self.cluster.settle(0.05)
        return replies[0].get(kinds.ERROR_NAME) or read(replies[0], dict)

    def test_new_leader_finds_the_result(self):
        worker = self.start_worker(3)
        handle = self.enqueue_tracked()
        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.cluster.settle(0.2)
        self.cluster.elect(2)
        self.assertEqual(self.ask(handle)["result"], 7)

    def test_replaced_leader_does_not_call_a_new_job_gone(self):
        self.cluster.elect(2, unaware=[1])
        self.assertEqual(self.ask(self.enqueue_tracked(), node=1), "unavailable")

    def test_replaced_leader_does_not_show_a_running_job_for_ever(self):
        self.start_worker(1)
        handle = self.enqueue_tracked()
        self.cluster.elect(2, unaware=[1])
        self.cluster.settle(FRESH_S)
        self.assertEqual(self.ask(handle, node=1), "unavailable")

    def test_cancelled_job_keeps_its_ordering_key_under_a_new_leader(self):
        worker = self.start_worker(3, credits=2)
        first = self.enqueue_tracked(ordering_key="ann")
        second = self.enqueue(ordering_key="ann")
        self.ask(first, "cancel")
        self.cluster.elect(2)
        self.assertEqual((self.ask(first)["state"], self.received(worker)), ("stopping", [first.offset]))

        worker.send(kinds.NACK, "jobs", offset=first.offset)
        self.assertEqual((self.received(worker), self.ask(first)["state"]), ([second], "cancelled"))

    def test_cancelled_job_waits_for_a_late_claim(self):
        worker = self.start_worker(3)
        handle = self.enqueue_tracked(ordering_key="ann")
        self.enqueue(ordering_key="ann")
        self.ask(handle, "cancel")
        other_worker = self.start_worker(2)
        self.cluster.elect(2, unaware=[3])
        self.assertEqual((self.ask(handle, node=2)["state"], self.received(other_worker)), ("stopping", []))

        self.cluster.inform(3)
        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.cluster.settle(2)
        self.assertEqual(self.ask(handle)["result"], 7)

    def test_claimed_job_is_running_before_the_new_leader_has_loaded_it(self):
        self.start_worker(3)
        handle = self.enqueue_tracked()
        core = self.cluster.cores[2]
        slow_store = self.patch(core.queues.registry, "_store", DelayedQueueStore(core.queue_store))
        self.cluster.elect(2)
        slow_store.restore()  # The takeover's reads stay unanswered, but those of the request succeed.
        self.assertEqual(self.ask(handle, node=2)["state"], "running")

    def test_replaced_leader_does_not_answer_a_cancellation_with_gone(self):
        self.cluster.elect(2, unaware=[1])
        self.assertEqual(self.ask(self.enqueue_tracked(), "cancel", node=1), "unavailable")

    def test_leader_with_a_recent_write_needs_no_confirmation(self):
        self.ask(self.enqueue_tracked())
        self.assertEqual(self.cluster.routing[1].confirmations, 0)

    def test_leader_shows_nothing_while_it_waits_for_claims(self):
        handle = self.enqueue_tracked()
        self.cluster.cores[1].queues.registry.find("default", "jobs").is_awaiting_claims = True
        self.assertEqual(self.ask(handle), "unavailable")

    def test_leader_that_hands_over_during_a_request_does_not_call_the_job_gone(self):
        handle = self.enqueue_tracked()
        registry = self.cluster.cores[1].queues.registry
        job = TrackedJob(registry, "default", "jobs", handle.offset, handle_digest(handle.key, "jobs"))
        self.cluster.settle(FRESH_S + 1)
        self.cluster.confirmation_s = 0.5
        status = Deferred.fromCoroutine(job.next_status("", 0))
        self.cluster.elect(2)
        self.failureResultOf(status, errors.Unavailable)

    def test_former_leader_does_not_delete_a_job_after_storing_its_result(self):
        worker = self.start_worker(3)
        handle = self.enqueue_tracked()
        core = self.cluster.cores[1]
        store = DelayedQueueStore(core.queue_store)
        self.patch(core.queues.registry, "_store", store)
        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.cluster.settle()
        self.cluster.elect(2)
        store.advance()
        self.assertEqual((self.ask(handle)["result"], store.waiting), (7, []))

    def replace_leader_unnoticed(self):
        """Let node 2 take over from node 1, and return the store in which the writes of node 1 wait."""
        core = self.cluster.cores[1]
        store = DelayedQueueStore(core.queue_store)
        self.patch(core.queues.registry, "_store", store)
        self.cluster.partition(1)
        self.cluster.elect(2, unaware=[1])
        self.cluster.settle(FRESH_S + LEASE_S)
        return store

    def pass_on_writes(self, store):
        """Apply the writes of node 1, as Raft passes those of a former leader on to its successor."""
        self.cluster.settle()
        self.cluster.inform(1)
        while store.waiting:
            store.advance()
        self.cluster.settle(KEEP_S + 1)

    def test_late_result_from_a_replaced_leader_does_not_undo_a_cancellation(self):
        worker = self.start_worker(1)
        handle = self.enqueue_tracked()
        store = self.replace_leader_unnoticed()
        self.assertEqual(self.ask(handle, "cancel")["outcome"], "cancelled")

        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.pass_on_writes(store)
        self.assertEqual(self.ask(handle)["state"], "cancelled")

    def test_late_result_does_not_undo_the_cancellation_of_a_second_attempt(self):
        worker = self.start_worker(1, credits=2)
        handle = self.enqueue_tracked()
        worker.send(kinds.NACK, "jobs", {"delay_ms": 0}, offset=handle.offset)
        self.assertEqual(self.received(worker), [handle.offset] * 2)
        store = self.replace_leader_unnoticed()
        self.assertEqual(self.ask(handle, "cancel"), {"outcome": "cancelled", "deliveries": 1})

        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.pass_on_writes(store)
        status = self.ask(handle)
        self.assertEqual((status["state"], status["deliveries"]), ("cancelled", 1))

    def test_late_result_does_not_undo_the_cancellation_of_a_job_that_another_worker_has_stopped(self):
        worker = self.start_worker(1)
        handle = self.enqueue_tracked()
        store = self.replace_leader_unnoticed()
        other_worker = self.start_worker(3)
        self.assertEqual(self.ask(handle, "cancel")["outcome"], "stopping")
        other_worker.send(kinds.NACK, "jobs", offset=handle.offset)
        self.cluster.settle(0.2)
        self.assertEqual(self.ask(handle)["state"], "cancelled")

        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.pass_on_writes(store)
        self.assertEqual(self.ask(handle)["state"], "cancelled")

    def test_late_result_does_not_undo_the_cancellation_of_a_job_that_nobody_has_claimed(self):
        worker = self.start_worker(1)
        handle = self.enqueue_tracked(ordering_key="ann")
        self.assertEqual(self.ask(handle, "cancel")["outcome"], "stopping")
        self.start_worker(3)
        store = self.replace_leader_unnoticed()
        self.cluster.settle(LEASE_S)
        self.assertEqual(self.ask(handle)["state"], "cancelled")

        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.pass_on_writes(store)
        self.assertEqual(self.ask(handle)["state"], "cancelled")

    def finish_on_both_leaders(self):
        """Return the handle of a job that node 2 has finished, and the store with the late result of node 1."""
        worker = self.start_worker(1)
        handle = self.enqueue_tracked()
        store = self.replace_leader_unnoticed()
        self.start_worker(3).send(kinds.ACK, "jobs", {"result": "first"}, offset=handle.offset)
        self.cluster.settle(0.2)
        self.assertEqual(self.ask(handle)["result"], "first")
        worker.send(kinds.ACK, "jobs", {"result": "late"}, offset=handle.offset)
        return handle, store

    def test_late_result_does_not_replace_the_first(self):
        handle, store = self.finish_on_both_leaders()
        self.pass_on_writes(store)
        self.assertEqual(self.ask(handle)["result"], "first")

    def test_late_result_is_deleted_so_that_it_does_not_outlive_the_first(self):
        _, store = self.finish_on_both_leaders()
        self.pass_on_writes(store)
        log = end_log_of("default", "jobs")
        read_log = partial(read_items, self.cluster.cores[2].queue_store, "default", log, 0, 10)
        first, late = self.successResultOf(read_log())
        self.cluster.failover[2].on_late_put(QueuePut("default", log, late.frame, at_ms=0))
        self.cluster.settle()
        self.assertEqual(self.successResultOf(read_log()), [first])

    def cancel_job_of_a_missing_worker(self):
        """Return the worker and the handle, once that shows ``cancelled`` although the job is still stored."""
        worker = self.start_worker(3)
        handle = self.enqueue_tracked(ordering_key="ann")
        self.cluster.elect(2)
        self.assertEqual(self.ask(handle, "cancel")["outcome"], "stopping")
        self.cluster.partition(3)
        self.cluster.settle(PROXY_GRACE_S + 1)
        return worker, handle

    def test_cancelled_job_stays_so_when_its_worker_returns_and_completes_it(self):
        worker, handle = self.cancel_job_of_a_missing_worker()
        states = [self.ask(handle, node=2)["state"]]
        self.cluster.join(3)
        self.cluster.settle(2)
        states.append(self.ask(handle)["state"])
        seq = worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        for wait_s in (0.2, KEEP_S):
            self.cluster.settle(wait_s)
            states.append(self.ask(handle)["state"])
        self.assertEqual((worker.reply_to(seq).kind, states), (kinds.REPLY, 4 * ["cancelled"]))

    def test_job_is_stopping_while_its_cancellation_cannot_be_recorded(self):
        _, handle = self.cancel_job_of_a_missing_worker()
        ends = self.cluster.cores[2].queues.registry.job_ends
        self.patch(ends, "record", lambda queue, end, size, done: done(errors.Full("no room")))
        self.assertEqual(self.ask(handle, node=2)["state"], "stopping")

    def test_late_failure_from_a_replaced_leader_does_not_revive_a_cancelled_job(self):
        _, handle = self.cancel_job_of_a_missing_worker()
        retry = QueueSettlement("default", "jobs", handle.offset, RETRY, 1, reason="refused")
        self.cluster.cores[2].queue_store.settle([retry], None)
        self.cluster.failover[2].on_late_settlement(retry)
        self.assertEqual((self.received(self.start_worker(2)), self.ask(handle, node=2)["state"]), ([], "cancelled"))

    def test_cancellation_is_not_confirmed_if_another_node_has_completed_the_job(self):
        worker = self.start_worker(3)
        handle = self.enqueue_tracked()
        self.ask(handle, "cancel")
        core = self.cluster.cores[1]
        core.queue_store.settle([QueueSettlement("default", "jobs", handle.offset, ACKED)], None)
        worker.send(kinds.NACK, "jobs", offset=handle.offset)
        self.cluster.settle(0.2)
        finding = core.queues.registry.job_ends.find(
            "default", "jobs", handle.offset, handle_digest(handle.key, "jobs")
        )
        self.assertFalse(self.successResultOf(finding).is_irrevocable)

    def test_stopping_job_is_done_although_a_replaced_leader_has_recorded_its_cancellation(self):
        worker = self.start_worker(3)
        handle = self.enqueue_tracked()
        self.ask(handle, "cancel")
        registry = self.cluster.cores[1].queues.registry
        end = JobEnd(handle.offset, handle_digest(handle.key, "jobs"), "cancelled", deliveries=1)
        registry.job_ends.record(registry.find("default", "jobs"), end, job_bytes=0)
        self.cluster.elect(2)
        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.cluster.settle(0.2)
        self.cluster.elect(3)
        self.assertEqual(self.ask(handle)["result"], 7)

    def test_job_whose_result_waits_for_room_is_running(self):
        worker = self.start_worker(3)
        handle = self.enqueue_tracked()
        registry = self.cluster.cores[1].queues.registry
        self.patch(registry.job_ends, "record", lambda queue, end, size, done: done(errors.Full("no room")))
        worker.send(kinds.ACK, "jobs", {"result": 7}, offset=handle.offset)
        self.cluster.settle()
        self.assertEqual(self.ask(handle, "cancel"), {"outcome": "running"})

    def test_former_leader_drops_its_index(self):
        handle = self.enqueue_tracked()
        self.ask(handle, "cancel")
        self.ask(handle)
        self.cluster.elect(2)
        self.assertEqual(self.cluster.cores[1].queues.registry.job_ends._indexes, {})

    def test_late_record_does_not_turn_the_end_log_into_a_queue(self):
        self.cluster.failover[1].on_late_put(QueuePut("default", end_log_of("default", "jobs"), b"", at_ms=0))
        self.assertEqual(self.cluster.cores[1].queues.registry.queues, {})
