"""Tests that a waiting follower costs next to nothing, and still learns of every change at once."""

import os

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.dispatcher import Caller
from relay.admin.handlers.queues import run_queue_command
from relay.admin.handlers.router_requests import RouterRequester
from relay.config.queues import QueueLimits
from relay.core.queues.tracking import followers, idle_jobs, parking, status
from relay.core.queues.tracking.ends import JobEnd, end_log_of
from relay.interfaces.records import ACKED, DEAD, RETRY, QueuePut, QueueSettlement
from relay.test.support.clusters.elected_queues import LEASE_S, RULE, Cluster
from relay.test.support.fixtures.queue import DelayedQueueStore, QueueCore
from relay.util.timer_wheel import TICK_S
from relay.wire import kinds
from relay.wire.handshake import read
from relay.wire.job_tracking import (
    FINAL_STATES,
    POLL_S,
    WAIT_S_MAX,
    JobHandle,
    create_key,
    handle_digest,
    with_tracking,
)

AT_ONCE_S = 5 * TICK_S
UNTIL_PARKED_S = WAIT_S_MAX + 1
HOUR_MS = 3_600_000


class Follower:
    """Asks as the clients do. ``seen`` has the state of each new status, and the name of each error."""

    def __init__(self, core, job):
        self.clock = core.clock
        self.client = core.connect("")
        self.job = job
        self.version = ""
        self.seen = []
        self.reply_count = 0
        self.next_request_s = 0
        self.is_waiting = False

    def step(self):
        for reply in self.client.receive(kinds.REPLY, kinds.ERROR):
            self.is_waiting = False
            self.reply_count += 1
            error = reply.get(kinds.ERROR_NAME)
            shown = {"state": error, "version": error} if error else read(reply, dict)
            if shown["version"] != self.version:
                self.version = shown["version"]
                self.seen.append(shown["state"])
                self.next_request_s = float("inf") if shown["state"] in FINAL_STATES else 0
        if not self.is_waiting and self.clock.seconds() >= self.next_request_s:
            self.is_waiting = True
            self.next_request_s = self.clock.seconds() + POLL_S
            self.client.send(
                kinds.QUEUE_KIND, "$job", {"op": "status", "handle": str(self.job), "version": self.version}
            )


class Site:
    """A single node, or a cluster whose clients are on another node than the leader. Actions affect the latest job."""

    def __init__(self, is_cluster=True):
        self.cluster = Cluster() if is_cluster else None
        self.leader = self.cluster.cores[1] if is_cluster else QueueCore(RULE)
        self.gate = self.cluster.cores[3] if is_cluster else self.leader
        self.store = self.leader.queue_store
        self.registry = self.leader.queues.registry
        self.parking = self.gate.queues._handle_requests._parking
        self.followers = []

    def flush(self):
        if self.cluster:
            self.cluster.settle()
        else:
            self.leader.turn()

    def run(self, seconds):
        for _ in range(round(seconds / TICK_S)):
            self.leader.clock.advance(TICK_S)
            self.flush()
            for follower in self.followers:
                follower.step()

    def enqueue(self, queue="jobs", delay_ms=0, **fields):
        key = create_key(queue, None, "", os.urandom)
        if delay_ms:
            fields["deliver_at"] = self.registry.now_ms() + delay_ms
        sender = self.gate.connect("")
        seq = sender.send(kinds.PUSH, "job", b"x", queue=queue, metadata=with_tracking({}, key, queue), **fields)
        self.flush()
        self.job = JobHandle(key, sender.reply_to(seq).get(kinds.OFFSET), queue)
        return self

    def consume(self, **fields):
        self.worker = self.gate.connect("")
        self.worker.send(kinds.CONSUME, "jobs", credits=1, **fields)
        self.flush()
        return self

    def report(self, kind, **body):
        self.worker.send(kind, "jobs", body, offset=self.job.offset)
        self.flush()
        return self

    def command(self, op, **keys):
        command = {"op": op, "offset": self.job.offset, **keys}
        requester = RouterRequester(self.gate.hub)
        Deferred.fromCoroutine(run_queue_command(requester, self.gate.queues, Caller(name="operator"), "jobs", command))
        self.flush()
        return self

    def settle_late(self, action, **fields):
        settlement = QueueSettlement("default", "jobs", self.job.offset, action, **fields)
        self.store.settle([settlement], None)
        self.cluster.failover[1].on_late_settlement(settlement)

    def purge_late(self, name="jobs"):
        self.store.purge("default", name, False, lambda count: None)
        self.cluster.failover[1].on_late_purge("default", name)

    def follow(self, core=None):
        self.followers.append(Follower(core or self.gate, self.job))
        return self.followers[-1]

    def follow_idle_jobs(self, count):
        for _ in range(count):
            self.enqueue().follow()
        self.run(UNTIL_PARKED_S)

    def limit(self, pending_max):
        self.gate.hub.reconfigure(replace(self.gate.hub.config, queue_limits=QueueLimits(pending_max=pending_max)))

    def histories(self):
        return {tuple(follower.seen) for follower in self.followers}


STARTS = {
    "waiting": lambda site: site.enqueue(),
    "delayed": lambda site: site.enqueue(delay_ms=HOUR_MS),
    "running": lambda site: site.enqueue().consume(),
    "retrying": lambda site: site.enqueue().consume().report(kinds.NACK),
    "stopping": lambda site: site.enqueue().consume().command("cancel", running=True),
}
EVENTS = {
    "delivery": lambda site: site.consume(),
    "progress": lambda site: site.report(kinds.RENEW, progress=1),
    "ack": lambda site: site.report(kinds.ACK),
    "result": lambda site: site.report(kinds.ACK, result=1),
    "failure": lambda site: site.report(kinds.NACK),
    "immediate_retry": lambda site: site.report(kinds.NACK, delay_ms=0),
    "final_failure": lambda site: site.report(kinds.NACK, dead=True),
    "loss_of_worker": lambda site: site.worker.send(kinds.GOODBYE),
    "cancellation": lambda site: site.command("cancel", running=True),
    "run_now": lambda site: site.command("run"),
    "purge": lambda site: site.command("purge"),
    "clock_jump": lambda site: site.leader.set_clock(HOUR_MS / 1000) or site.leader.hub.clock_watch.check(),
    "late_ack": lambda site: site.settle_late(ACKED),
    "late_failure": lambda site: site.settle_late(RETRY, deliveries=1, due_ms=site.registry.now_ms() + HOUR_MS),
    "late_final_failure": lambda site: site.settle_late(DEAD),
    "late_purge": lambda site: site.purge_late(),
    "purge_by_new_leader": lambda site: site.cluster.elect(2) or site.command("purge"),
}
TRANSITIONS = [
    ("waiting", "delivery", "running"),
    ("waiting", "cancellation", "cancelled"),
    ("waiting", "purge", "gone"),
    ("delayed", "run_now", "waiting"),
    ("delayed", "clock_jump", "waiting"),
    ("delayed", "cancellation", "cancelled"),
    ("delayed", "purge", "gone"),
    ("running", "progress", "running"),
    ("running", "ack", "done"),
    ("running", "result", "done"),
    ("running", "failure", "retrying"),
    ("running", "immediate_retry", "running"),
    ("running", "final_failure", "dead"),
    ("running", "loss_of_worker", "waiting"),
    ("running", "cancellation", "stopping"),
    ("running", "purge", "gone"),
    ("retrying", "run_now", "running"),
    ("retrying", "cancellation", "cancelled"),
    ("retrying", "purge", "gone"),
    ("stopping", "result", "done"),
    ("stopping", "failure", "cancelled"),
    ("stopping", "purge", "gone"),
]
CLUSTER_TRANSITIONS = [
    ("waiting", "late_ack", "gone"),
    ("waiting", "late_failure", "retrying"),
    ("waiting", "late_final_failure", "dead"),
    ("waiting", "late_purge", "gone"),
    ("waiting", "purge_by_new_leader", "gone"),
]
TIMED_TRANSITIONS = [
    ("delayed", lambda site, ms: site.enqueue(delay_ms=ms), "waiting"),
    ("delayed", lambda site, ms: site.enqueue(delay_ms=ms).consume(), "running"),
    ("waiting", lambda site, ms: site.enqueue(ttl_ms=ms), "gone"),
    ("retrying", lambda site, ms: site.enqueue().consume().command("pause").report(kinds.NACK, delay_ms=ms), "waiting"),
]
TRANSITIONS_OF_ENDS = [
    # Nobody waits for a job that has ended, so these concern the next follower.
    ({"dead": True}, "dead", "requeue", "running"),
    ({"dead": True}, "dead", "remove", "gone"),
    ({"result": 1}, "done", "purge_results", "gone"),
    ({"result": 1}, "done", "purge", "done"),
]


class TransitionTests(SynchronousTestCase):
    is_cluster = False
    transitions = TRANSITIONS

    def check_events(self, after_s, is_asking=True):
        for before, event, after in self.transitions:
            site = Site(self.is_cluster)
            site.enqueue(delay_ms=2 * HOUR_MS).follow()  # This job keeps the queue's change log alive.
            follower = STARTS[before](site).follow()
            site.run(after_s)
            if not is_asking:
                site.followers = [follower]
                follower.next_request_s = float("inf")
                site.run(WAIT_S_MAX)
                follower.next_request_s = 0
            EVENTS[event](site)
            site.run(AT_ONCE_S)
            self.assertEqual((event, follower.seen), (event, [before, after]))

    def test_event_during_the_first_wait(self):
        self.check_events(after_s=0.5)

    def test_event_while_the_request_is_parked(self):
        self.check_events(UNTIL_PARKED_S)

    def test_event_in_a_backlog(self):
        self.patch(status, "BACKLOG_MIN", 1)
        self.check_events(after_s=0.2)

    def test_event_between_two_requests(self):
        self.check_events(1, is_asking=False)

    def check_times(self, after_s):
        for before, start, after in TIMED_TRANSITIONS:
            site = Site(self.is_cluster)
            follower = start(site, after_s * 1000).follow()
            site.run(after_s - AT_ONCE_S)
            self.assertEqual(follower.seen, [before])
            site.run(2 * AT_ONCE_S)
            self.assertEqual(follower.seen[-1], after)

    def test_time_that_elapses_during_the_first_wait(self):
        self.check_times(1)

    def test_time_that_elapses_later(self):
        self.check_times(11)

    def test_change_after_the_end(self):
        for report, before, command, after in TRANSITIONS_OF_ENDS:
            site = Site(self.is_cluster)
            first = site.enqueue().consume().follow()
            site.run(UNTIL_PARKED_S)
            site.report(kinds.NACK if before == "dead" else kinds.ACK, **report).run(AT_ONCE_S)
            second = site.command(command).follow()
            site.run(AT_ONCE_S)
            self.assertEqual((first.seen, second.seen), (["running", before], [after]))

    def test_worker_that_leaves_after_its_lease_has_expired(self):
        site = Site(self.is_cluster)
        follower = site.enqueue().consume().follow()
        site.run(LEASE_S + UNTIL_PARKED_S)
        site.worker.send(kinds.GOODBYE)
        site.run(WAIT_S_MAX)
        self.assertEqual(follower.seen, ["running", "retrying"])


class ClusterTransitionTests(TransitionTests):
    is_cluster = True
    transitions = TRANSITIONS + CLUSTER_TRANSITIONS


class SiteCase(SynchronousTestCase):
    def setUp(self):
        self.site = Site()
        self.cluster = self.site.cluster

    def record_calls(self, target, name):
        calls = []
        method = getattr(target, name)
        self.patch(target, name, lambda *arguments: calls.append(arguments) or method(*arguments))
        return calls


class CostTests(SiteCase):
    def test_idle_followers_share_one_request_and_read_nothing(self):
        self.site.consume().follow_idle_jobs(20)
        reads = self.record_calls(self.site.store, "load")
        requests = self.record_calls(self.cluster.routing[3], "ask")
        self.site.run(3 * WAIT_S_MAX)
        self.assertEqual((len(reads), len(requests)), (0, 3))
        self.assertEqual({follower.reply_count for follower in self.site.followers}, {5})

    def test_job_in_a_backlog_is_read_once(self):
        self.patch(status, "BACKLOG_MIN", 1)
        reads = self.record_calls(self.site.store, "load")
        self.site.follow_idle_jobs(3)
        self.assertEqual(len(reads), 3)

    def test_change_of_one_job_leaves_the_others_parked(self):
        self.site.follow_idle_jobs(5)
        self.site.command("cancel").run(AT_ONCE_S)
        self.assertEqual(self.site.parking.counts.total, 4)

    def follow_more_than_may_be_forwarded(self):
        self.site.limit(pending_max=20)
        for _ in range(40):
            self.site.enqueue().follow()
            self.site.run(3 * TICK_S)
        self.site.run(UNTIL_PARKED_S)

    def test_more_followers_wait_than_may_be_forwarded(self):
        self.follow_more_than_may_be_forwarded()
        self.assertEqual(self.site.parking.counts.total, 40)

    def test_purge_does_not_overrun_the_limit(self):
        self.follow_more_than_may_be_forwarded()
        self.site.command("purge").run(1)
        self.assertEqual(self.site.histories(), {("waiting", "gone")})

    def test_nothing_is_kept_after_the_followers_have_left(self):
        self.patch(followers, "IDLE_S_MAX", 10)
        self.site.follow_idle_jobs(2)
        self.site.followers.clear()
        self.site.run(WAIT_S_MAX + idle_jobs.UNUSED_S)
        kept = (self.site.parking.jobs.bytes, self.site.parking.counts.by_client, self.site.registry.followers.logs)
        self.assertEqual(kept, (0, {}, {}))

    def check_bound(self, module, name, value):
        self.patch(module, name, value)
        self.site.follow_idle_jobs(1)
        self.assertEqual(self.site.parking.counts.total, 0)
        self.site.consume().run(AT_ONCE_S)
        self.assertEqual(self.site.histories(), {("waiting", "running")})

    def test_memory_of_the_follower_s_node_is_bounded(self):
        self.check_bound(idle_jobs, "BYTES_MAX", 1000)

    def test_size_of_a_parked_request_is_bounded(self):
        self.check_bound(parking, "BODY_BYTES_MAX", 10)

    def test_idle_jobs_of_the_leader_are_bounded(self):
        self.check_bound(followers, "IDLE_JOBS_MAX", 0)

    def test_logs_of_the_leader_are_bounded(self):
        self.check_bound(followers, "LOGS_MAX", 0)

    def test_changes_beyond_the_log_s_length_are_not_lost(self):
        self.patch(followers, "CHANGES_MAX", 1)
        self.site.follow_idle_jobs(4)
        self.site.gate.connect("").send(kinds.CONSUME, "jobs", credits=3)
        self.site.run(AT_ONCE_S)
        self.assertEqual([follower.seen[-1] for follower in self.site.followers], 3 * ["running"] + ["waiting"])


class OtherRequestTests(SiteCase):
    """Requests about a job for which another one is parked."""

    def setUp(self):
        super().setUp()
        self.site.follow_idle_jobs(1)
        self.request = {"op": "status", "handle": str(self.site.job), "version": self.site.followers[0].version}

    def ask(self, realm="default", within_s=AT_ONCE_S, **keys):
        client = self.site.gate.connect("", realm=realm)
        seq = client.send(kinds.QUEUE_KIND, "$job", self.request | keys)
        self.site.run(within_s)
        return read(client.reply_to(seq), dict)

    def test_wrong_key(self):
        forged = self.site.job._replace(key=create_key("jobs", None, "", os.urandom))
        self.assertEqual(self.ask(handle=str(forged))["state"], "gone")

    def test_wrong_realm(self):
        self.assertEqual(self.ask(realm="other")["state"], "gone")

    def test_other_version_does_not_wait(self):
        self.assertEqual(self.ask(version="")["state"], "waiting")

    def test_shorter_wait_is_kept(self):
        self.assertEqual(self.ask(wait_s=1, within_s=1 + AT_ONCE_S)["state"], "waiting")

    def test_request_without_a_wait_is_not_parked(self):
        self.site.followers.clear()
        self.site.run(WAIT_S_MAX)
        self.site.gate.connect("").send(kinds.QUEUE_KIND, "$job", self.request | {"wait_s": 0})
        self.assertEqual(self.site.parking.counts.total, 0)

    def test_cancellation_is_not_parked(self):
        self.assertEqual(self.ask(op="cancel")["outcome"], "cancelled")

    def test_session_parks_only_its_share(self):
        self.site.limit(pending_max=20)
        client = self.site.gate.connect("")
        for _ in range(10):
            client.send(kinds.QUEUE_KIND, "$job", self.request)
        self.assertEqual(self.site.parking.counts.total, 1 + 5)


class LeaderTests(SiteCase):
    def assert_silence(self):
        (follower,) = self.site.followers
        reply_count = follower.reply_count
        self.site.run(2 * WAIT_S_MAX)
        self.assertEqual(follower.reply_count, reply_count)

    def test_nothing_is_answered_for_a_frozen_leader(self):
        self.site.follow_idle_jobs(1)
        self.patch(self.cluster.routing[1], "tell", lambda *arguments: None)
        self.assert_silence()

    def test_replaced_leader_answers_no_parked_request(self):
        self.site.follow_idle_jobs(1)
        self.cluster.elect(2, unaware=[1, 3])
        self.assert_silence()

    def test_replaced_leader_does_not_end_a_first_wait(self):
        self.site.enqueue().follow()
        self.site.run(1)
        self.cluster.elect(2, unaware=[1, 3])
        self.assert_silence()

    def test_reply_that_changes_have_overtaken_is_not_remembered(self):
        jobs = self.site.parking.jobs
        for offset, position in ((1, 5), (2, 4)):
            handle = JobHandle("key", offset, "jobs")
            jobs.remember("shop", handle, idle_jobs.IdleJob(str(handle), "", b""), followers.LogPosition("a", position))
        self.assertIsNone(jobs.find("shop", str(handle)))

    def test_lost_leader_is_reported_at_once(self):
        self.site.follow_idle_jobs(2)
        self.site.gate.queues.proxy.lost(1)
        self.site.run(AT_ONCE_S)
        self.assertEqual(self.site.histories(), {("waiting", "unavailable", "waiting")})

    def test_log_of_a_new_leader_is_not_taken_for_the_old_one(self):
        self.site.enqueue(delay_ms=HOUR_MS).follow(self.cluster.cores[2])
        follower = self.site.enqueue().follow()
        self.site.run(1)
        follower.next_request_s = float("inf")
        self.site.run(WAIT_S_MAX)
        self.cluster.elect(2)
        self.site.consume().run(UNTIL_PARKED_S)
        follower.next_request_s = 0
        self.site.run(AT_ONCE_S)
        self.assertEqual(follower.seen, ["waiting", "running"])

    def test_late_claim(self):
        self.site.enqueue().consume()
        self.cluster.elect(2, unaware=[3, 1])
        follower = self.site.follow(self.cluster.cores[2])
        self.site.run(UNTIL_PARKED_S)
        self.cluster.inform(3)
        self.site.run(AT_ONCE_S)
        self.assertEqual(follower.seen, ["waiting", "running"])


class RecentEndTests(SiteCase):
    log = end_log_of("default", "jobs")

    def setUp(self):
        super().setUp()
        self.site.enqueue().consume().report(kinds.ACK, result=1)

    def seen(self):
        follower = self.site.follow(self.site.leader)
        self.site.run(AT_ONCE_S)
        return follower.seen

    def test_replaced_leader_does_not_show_a_purged_result(self):
        self.cluster.elect(2, unaware=[1])
        self.site.command("purge_results")
        self.assertEqual(self.seen(), [])

    def test_returning_leader_does_not_show_a_purged_result(self):
        self.cluster.elect(2)
        self.site.command("purge_results")
        self.cluster.elect(1)
        self.assertEqual(self.seen(), ["gone"])

    def test_end_that_is_stored_after_a_handover_is_not_kept(self):
        self.site.enqueue()
        slow_store = DelayedQueueStore(self.site.store)
        self.patch(self.site.registry, "_store", slow_store)
        self.site.report(kinds.ACK)
        self.cluster.elect(2)
        slow_store.advance()
        self.assertEqual(self.site.registry.job_ends.recent.bytes, 0)

    def test_late_purge(self):
        self.site.purge_late(self.log)
        self.assertEqual(self.seen(), ["gone"])

    def test_late_record(self):
        job = self.site.job
        end = JobEnd(job.offset, handle_digest(job.key, job.queue), "cancelled", 1)
        put = QueuePut("default", self.log, end.encode(), 0)
        self.site.store.put([put], lambda batch: None)
        self.cluster.failover[1].on_late_put(put)
        self.assertEqual(self.seen(), ["cancelled"])
