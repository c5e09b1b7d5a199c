"""Tests that each webhook event is followed by its counterpart, whatever happens to its node."""

import json
import os
from collections import defaultdict
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers.recorders import EventRecorder
from relay.bridges.brokers.to_broker import RecordExporter
from relay.bridges.lifecycle import table
from relay.bridges.lifecycle.tracker import PARTITION_S_MAX, LifecycleTracker
from relay.bridges.webhooks import WebhookDispatcher
from relay.config.bridges import Bridge, Sink
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.lifecycle_subjects import SubjectFinder
from relay.core.sessions.stored.local_sessions import LocalSessions
from relay.errors import Unavailable
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fakes_app import FakeAgent
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.webhook import memory, webhook
from relay.wire import kinds

ARRIVAL = ["session_started", "user_online", "occupied", "joined"]
DEPARTURE = ["left", "vacated", "user_offline", "session_ended"]
AUDITS_S = 7
"""Long enough to forget a lost node and to complete two audits."""


class AcceptingAgent(FakeAgent):
    def __init__(self, clock):
        super().__init__()
        self.clock = clock

    def request(self, *arguments, **options):
        self.clock.callLater(0, self.answer, 200)
        return super().request(*arguments, **options)


class Quorum:
    """Stands for the shared tables, which a node can read only while it reaches a majority."""

    is_reached = False

    async def synchronize(self):
        if not self.is_reached:
            raise Unavailable("there is no leader")


class CounterpartTests(SynchronousTestCase):
    def start_cluster(self, nodes, **settings):
        self.cluster = MessageCluster(0, forget_s=1)
        self.agent = AcceptingAgent(self.cluster.clock)
        self.stores = defaultdict(memory)
        self.config = webhook(**settings)
        for node in range(1, nodes + 1):
            self.start_node(node)

    def start_node(self, node, session_store=None):
        self.cluster.begin(node)
        core = self.cluster.cores[node]
        requests = self.cluster.messages[node].requests
        core.add_collaborators(peer_requests=requests)
        finder = SubjectFinder(core.hub, core.router.presence)
        finder.serve(requests)

        dispatcher = WebhookDispatcher(
            [self.config],
            store=self.stores[node],
            agent=lambda: self.agent,
            clock=core.clock,
            wheel=core.hub.wheel,
            unix_time=core.hub.unix_time,
            random=lambda: 1.0,
            random_bytes=os.urandom,
            metrics=core.hub.metrics,
            losses=core.hub.losses,
        )
        tracker = self.create_tracker(core.hub, finder, dispatcher)
        core.hub.on_lifecycle_event = tracker.report
        if session_store is not None:  # A real node also restores its sessions before it starts its webhooks.
            LocalSessions(core.hub, core.sessions, session_store).start()
        dispatcher.startService()
        tracker.start()
        self.cluster.join(node)
        self.cluster.settle(0.6)

    def create_tracker(self, hub, finder, dispatcher):
        return LifecycleTracker(hub, finder, dispatcher)

    def kill(self, node):
        self.cluster.kill(node)
        del self.cluster.cores[node]

    def enter(self, node, user="ann", channel="call"):
        client = self.cluster.connect(node, user)
        client.send(kinds.SUBSCRIBE, channel)
        self.cluster.settle(0.1)
        return client

    def received(self):
        return [event for _, _, _, body in self.agent.seen for event in json.loads(body)["events"]]

    def names(self, *wanted):
        """Return the names of the received events, as seen by a receiver that ignores repeated IDs."""
        by_id = {event["id"]: event["event"] for event in self.received()}
        return [name for name in by_id.values() if name in wanted]

    def assert_one_visit(self):
        self.cluster.settle(AUDITS_S)
        self.assertCountEqual([event["event"] for event in self.received()], ARRIVAL + DEPARTURE)

    def test_restart_sends_the_counterparts(self):
        self.start_cluster(1)
        self.enter(1)
        self.kill(1)
        self.start_node(1)
        self.assert_one_visit()
        self.assertEqual(self.names("left", "vacated"), ["left", "vacated"])

        joined, left = [event for event in self.received() if event["event"] in ("joined", "left")]
        self.assertEqual(left, joined | {"event": "left", "id": joined["id"] + "-end", "at": left["at"]})

    def test_node_that_starts_without_a_majority_waits_for_one(self):
        self.start_cluster(1)
        self.enter(1)
        self.kill(1)
        self.start_node(1)
        quorum = Quorum()
        self.cluster.cores[1].add_collaborators(shared_tables=quorum)
        self.cluster.settle(AUDITS_S)
        self.assertEqual(self.names(*DEPARTURE), [])

        quorum.is_reached = True
        self.assert_one_visit()

    def connect_device(self, node):
        MqttNode(core=self.cluster.cores[node]).connected("sensor", clean=False)
        self.cluster.settle(AUDITS_S)

    def assert_restored_session_is_paired(self, node):
        core = self.cluster.cores[node]
        (session,) = core.hub.sessions.values()
        core.sessions.end(session, "logged out")
        self.cluster.settle(1)

        started = [event for event in self.received() if event["event"] == "session_started"]
        ended = [event for event in self.received() if event["event"] == "session_ended"]
        self.assertEqual([event["id"] for event in ended], [event["id"] + "-end" for event in started])
        self.assertEqual([event["reason"] for event in ended], ["its node stopped or was lost", "logged out"])

    def test_session_restored_after_a_restart_is_paired(self):
        session_store = FakeSessionStore()
        self.start_cluster(0)
        self.start_node(1, session_store)
        self.connect_device(1)
        self.kill(1)
        self.start_node(1, session_store)
        self.connect_device(1)
        self.assert_restored_session_is_paired(1)

    def test_session_restored_by_another_node_is_paired(self):
        session_store = FakeSessionStore()
        self.start_cluster(1)
        self.start_node(2, session_store)
        self.connect_device(2)
        self.kill(2)
        core = self.cluster.cores[1]
        LocalSessions(core.hub, core.sessions, session_store).start()
        self.connect_device(1)
        self.assert_restored_session_is_paired(1)

    def test_closed_events_leave_the_store(self):
        self.start_cluster(1)
        self.enter(1).disconnect()
        self.assert_one_visit()
        rows = []
        self.stores[1].load(table.REALM, table.QUEUE, 0, 10, False, rows.extend)
        self.assertEqual(rows, [])

    def test_events_alternate_if_the_user_returns_at_once(self):
        self.start_cluster(1)
        self.enter(1)
        self.kill(1)
        self.start_node(1)
        self.enter(1)
        self.cluster.settle(AUDITS_S)
        self.assertEqual(self.names("user_online", "user_offline"), ["user_online", "user_offline", "user_online"])

    def test_other_nodes_send_the_counterparts_for_a_lost_one(self):
        self.start_cluster(3)
        self.enter(1)
        self.kill(1)
        self.assert_one_visit()

    def test_returning_node_does_not_repeat_the_counterparts(self):
        self.start_cluster(2)
        self.enter(1)
        self.kill(1)
        self.cluster.settle(AUDITS_S)
        self.start_node(1)
        self.assert_one_visit()

    def test_restart_does_not_affect_the_clients_of_other_nodes(self):
        self.start_cluster(2)
        self.enter(2)
        self.kill(1)
        self.start_node(1)
        self.cluster.settle(AUDITS_S)
        self.assertCountEqual(self.names(*ARRIVAL, *DEPARTURE), ARRIVAL)

    def test_new_node_does_not_announce_the_clients_of_others_again(self):
        self.start_cluster(0)
        self.start_node(2)
        self.enter(2)
        self.start_node(1)
        self.start_node(3)
        self.cluster.settle(AUDITS_S)
        self.assertCountEqual(self.names(*ARRIVAL, *DEPARTURE), ARRIVAL)

    def test_last_node_stores_the_events_of_a_lost_one(self):
        self.start_cluster(2)
        self.enter(2)
        self.kill(1)
        self.cluster.settle(2)
        self.kill(2)
        self.start_node(2)
        self.assert_one_visit()

    def test_member_joins_again_after_a_partition(self):
        self.start_cluster(3)
        ann = self.enter(1)
        self.cluster.partition(3)
        self.cluster.settle(AUDITS_S)
        self.cluster.join(3)
        self.cluster.settle(AUDITS_S)
        ann.disconnect()
        self.cluster.settle(0.1)
        self.assertEqual(self.names("joined", "left"), ["joined", "left"] * 2)
        self.assertEqual(self.names("occupied", "vacated"), ["occupied", "vacated"] * 2)

    def report_gone_and_restart(self):
        """Let node 1 report the client of node 2 as gone, and restart it, which ends the partition."""
        self.start_cluster(2)
        self.enter(2)
        self.cluster.partition(2)
        self.cluster.settle(AUDITS_S)
        self.assertEqual(self.names("joined", "left"), ["joined", "left"])
        self.kill(1)
        self.start_node(1)

    def test_member_joins_again_although_the_node_that_reported_it_gone_has_restarted(self):
        self.report_gone_and_restart()
        self.cluster.settle(AUDITS_S)
        self.assertEqual(self.names("joined", "left"), ["joined", "left", "joined"])

    def test_member_joins_again_if_the_restarted_node_reads_its_store_late(self):
        load = table.OpenEventTable._load
        self.patch(
            table.OpenEventTable, "_load", lambda *args, **kw: self.cluster.clock.callLater(3, load, *args, **kw)
        )
        self.report_gone_and_restart()
        self.cluster.settle(3 + AUDITS_S)
        self.assertEqual(self.names("joined", "left"), ["joined", "left", "joined"])

    def test_events_that_an_audit_has_closed_leave_the_store_after_a_day(self):
        self.report_gone_and_restart()
        self.cluster.cores[1].wall_offset_s = PARTITION_S_MAX + 60
        self.cluster.settle(AUDITS_S)
        rows = []
        self.stores[1].load(table.REALM, table.CLOSED_QUEUE, 0, 10, False, rows.extend)
        self.assertEqual(rows, [])

    def test_member_joins_again_if_a_bystander_is_reached_first(self):
        self.start_cluster(3)
        self.enter(3)
        self.cluster.partition(3)
        self.cluster.settle(AUDITS_S)
        for first, second in ((2, 3), (3, 2)):
            self.cluster.transports[first].link(second)
        self.cluster.settle(1)
        self.cluster.join(3)
        self.cluster.settle(AUDITS_S)
        self.assertEqual(self.names("joined", "left"), ["joined", "left", "joined"])

    def test_counterparts_wait_for_space_in_the_outbox(self):
        self.start_cluster(1, events=("left",), pending_max=4)
        for number in range(5):
            self.enter(1, f"user{number}")
        self.kill(1)
        self.start_node(1)
        self.cluster.settle(2 * AUDITS_S)
        self.assertEqual(self.names("left"), ["left"] * 5)

    def test_overlapping_sessions_on_two_nodes_are_one_visit(self):
        """The first session ends before its node has learned that the second has begun."""
        self.start_cluster(2)
        first = self.enter(1)
        self.cluster.cores[2].hub.hooks.session_started = lambda session: first.disconnect()
        self.cluster.connect(2, "ann").disconnect()
        self.cluster.settle(2)
        self.assertEqual(self.names("user_online", "user_offline"), ["user_online", "user_offline"])


class KeeperTests(CounterpartTests):
    """The same holds if each event is copied only to the keepers of its subject, as on Redis."""

    def setUp(self):
        self.tables = {}

    def create_tracker(self, hub, finder, dispatcher):
        def reporting_nodes():
            return hub.peer_requests.node, *hub.peer_requests.peers()

        tracker = LifecycleTracker(hub, finder, dispatcher, reporting_nodes)
        self.tables[hub.peer_requests.node] = tracker._table
        return tracker

    def start_with_sessions(self, count):
        self.start_cluster(3, events=["session_started", "session_ended"])
        for number in range(count):
            self.cluster.connect(1, f"user{number}")

    def test_member_joins_again_after_a_partition(self):
        """Only a node with a copy reports anything. On Redis, it is the table of names that restores ``occupied``."""
        self.start_cluster(3)
        ann = self.enter(1)
        self.cluster.partition(1)
        self.cluster.settle(AUDITS_S)
        self.cluster.join(1)
        self.cluster.settle(AUDITS_S)
        ann.disconnect()
        self.cluster.settle(0.1)
        self.assertEqual(self.names("joined", "left"), ["joined", "left"] * 2)

    def test_new_nodes_take_their_share(self):
        self.start_with_sessions(30)
        for node in (4, 5, 6):
            self.start_node(node)
        self.cluster.settle(AUDITS_S)
        shares = [len(self.tables[node].by_id) for node in range(2, 7)]
        self.assertTrue(all(shares), shares)
        self.assertLessEqual(sum(shares), 2 * 30)

    def test_events_outlive_their_first_keepers(self):
        self.start_with_sessions(30)
        for node in (4, 5, 6):
            self.start_node(node)
        for node in (2, 3, 1):
            self.kill(node)
            self.cluster.settle(AUDITS_S)
        ids = [event["id"] for event in self.received()]
        self.assertCountEqual(ids[30:], [f"{opening}-end" for opening in ids[:30]])


class SinkTests(SynchronousTestCase):
    """A broker's sink gets the counterparts too, on nodes without webhooks."""

    def setUp(self):
        self.cluster = MessageCluster(0, forget_s=1)
        self.stores = defaultdict(memory)
        self.records = []
        self.trackers = {}

    def start_node(self, node, *, has_sink=True):
        self.cluster.begin(node)
        core = self.cluster.cores[node]
        hub = core.hub
        requests = self.cluster.messages[node].requests
        core.add_collaborators(peer_requests=requests)
        finder = SubjectFinder(hub, core.router.presence)
        finder.serve(requests)
        dispatcher = WebhookDispatcher(
            [],
            store=self.stores[node],
            agent=FakeAgent,
            clock=core.clock,
            wheel=hub.wheel,
            unix_time=hub.unix_time,
            random=lambda: 1.0,
            random_bytes=os.urandom,
            metrics=hub.metrics,
            losses=hub.losses,
        )
        if has_sink:
            config = Sink(name="users", events={"user_online": "up", "user_offline": "down"})
            outbox = SimpleNamespace(is_less_than_half_full=True)
            feed = SimpleNamespace(outbox=outbox, add=lambda record, *_: self.records.append(record))
            dispatcher.sinks.append(
                EventRecorder(config, RecordExporter(config, Bridge(kind="nats"), 0, hub), feed, int)
            )
        self.trackers[node] = LifecycleTracker(hub, finder, dispatcher)
        hub.on_lifecycle_event = self.trackers[node].report
        self.trackers[node].start()
        self.cluster.join(node)
        self.cluster.settle(0.6)

    def crash_with_a_user(self, node):
        self.cluster.connect(node, "ann")
        self.cluster.settle(0.1)
        self.cluster.kill(node)
        del self.cluster.cores[node]

    def assert_one_visit(self):
        self.cluster.settle(AUDITS_S)
        self.assertEqual([record.topic for record in self.records], ["up", "down"])
        online, offline = (json.loads(record.value)["id"] for record in self.records)
        self.assertEqual(offline, f"{online}-end")

    def test_restart_sends_the_counterpart(self):
        self.start_node(1)
        self.crash_with_a_user(1)
        self.start_node(1)
        self.assert_one_visit()

    def test_another_node_sends_the_counterpart(self):
        self.start_node(1)
        self.start_node(2)
        self.crash_with_a_user(1)
        self.assert_one_visit()

    def close_at_keeper(self, *, has_sink):
        """Let node 1 report the end of an event that only node 2 has, and return the ID of the sink's one record."""
        self.start_node(1)
        self.start_node(2, has_sink=has_sink)
        self.trackers[1]._replicator.keepers_of = lambda subject: (2,)
        self.trackers[2]._table.add(table.OpenEvent.of("e1", LifecycleEvent("user_online", "default", 1, user="ann")))
        self.trackers[1].report(LifecycleEvent("user_offline", "default", 2, user="ann"))
        self.cluster.settle(0.1)
        (record,) = self.records
        return record.id

    def test_keeper_tells_its_sink(self):
        self.assertTrue(self.close_at_keeper(has_sink=True).endswith("-e1-end"))

    def test_counterpart_is_not_lost_at_a_keeper_that_tells_no_sink(self):
        self.assertNotIn("e1-end", self.close_at_keeper(has_sink=False))
