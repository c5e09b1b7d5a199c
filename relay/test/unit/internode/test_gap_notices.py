"""Tests when subscribers are told that they may have missed messages, and what that is in each protocol."""

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import ChannelHistory, ChannelRule
from relay.core.channels.channels import without_storing
from relay.core.sessions.gap_notices import SESSIONS_PER_STEP, STEP_S
from relay.internode import startup_sync
from relay.test.support.clusters.migration import MigratingClient
from relay.test.support.clusters.reachability import FORGET_S, ReachabilityCluster, count_notices
from relay.test.support.fixtures.centrifuge import CentrifugeNode
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.resuming_client import ResumingClient
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import kinds
from relay.wire.handshake import LastValuesEnd, Members, UserPresence, read
from relay.wire.message import Message
from relay.wire.runs import Run

LONG_S = 2 * FORGET_S


class ClusterCase(SynchronousTestCase):
    """``ann`` subscribes to ``news`` on node 1, and ``bob`` is a client of node 2."""

    is_mesh = False

    def setUp(self):
        self.cluster = ReachabilityCluster(is_mesh=self.is_mesh)
        self.ann = self.subscribe("ann")
        self.bob = self.cluster.connect(2, "bob")

    def subscribe(self, user, name="news", node=1):
        client = self.cluster.connect(node, user)
        client.send(kinds.SUBSCRIBE, name)
        self.cluster.settle(0.1)
        return client

    def interrupt(self, seconds=1):
        self.cluster.partition(2)
        self.cluster.settle(seconds)
        self.cluster.join(2)

    def stop(self, node):
        self.cluster.cores[node].hub.reachability.announce_departure()
        self.cluster.settle()
        self.cluster.kill(node)

    def notices_of(self, client):
        self.cluster.settle(LONG_S)
        return count_notices(client)


class RedisHistoryTests(ClusterCase):
    """``news`` has a history whose store, like Redis's, fetches what the node has missed."""

    def setUp(self):
        super().setUp()
        rule = ChannelRule(pattern="news", history=ChannelHistory())
        for core in self.cluster.cores.values():
            core.hub.reconfigure(structs.replace(core.hub.config, channels=(rule,)))
            core.router.histories.policy_for("news").store_tracks_positions = True

    def test_only_other_subscriptions_get_a_notice(self):
        others = [self.subscribe("cat", name) for name in ("*", "weather")]
        self.interrupt()
        self.assertEqual([self.notices_of(client) for client in (self.ann, *others)], [0, 1, 1])

    def test_event_that_skips_the_history_needs_a_notice(self):
        core = self.cluster.cores[2]
        event = without_storing(core.hub.channel_rule("news"), Message(kinds.PUBLISH, "news", b"x"))
        self.cluster.partition(2)
        core.router.channels.publish_in_realm("default", event)
        self.interrupt()
        self.assertEqual(self.notices_of(self.ann), 1)


class FaultTests(ClusterCase):
    def test_partition(self):
        self.interrupt()
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_partition_that_outlasts_the_memory_of_the_peer(self):
        self.interrupt(LONG_S)
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_member_of_a_shared_subscription(self):
        member = self.subscribe("cat", "$group.workers.news")
        self.interrupt()
        self.assertEqual(self.notices_of(member), 1)

    def test_full_link(self):
        self.cluster.transports[2].held.add(1)
        for _ in range(20):
            self.bob.send(kinds.PUBLISH, "news", b"x" * 1000, seq=0)
            self.cluster.settle()
        self.cluster.transports[2].held.clear()
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_first_link_to_a_node_that_has_published(self):
        self.cluster.begin(3)
        self.cluster.connect(3, "cat").send(kinds.PUBLISH, "news", b"x")
        self.cluster.join(3)
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_crash_of_a_node_that_has_acknowledged_without_counts(self):
        self.bob.send(kinds.PUBLISH, "news", b"x", flags=kinds.NO_COUNT)
        self.cluster.settle()
        self.cluster.kill(2)
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_later_peer_also_learns_that_a_node_acknowledges_without_counts(self):
        self.bob.send(kinds.PUBLISH, "news", b"x", flags=kinds.NO_COUNT)
        self.cluster.begin(3)
        self.cluster.join(3)
        self.cluster.settle(LONG_S)
        cat = self.subscribe("cat", node=3)
        self.cluster.kill(2)
        self.assertEqual(self.notices_of(cat), 1)

    def test_peer_crashes_while_this_node_is_cut_off(self):
        self.cluster.cut_off = {1}
        self.cluster.kill(2)
        self.cluster.settle(2)
        self.cluster.cut_off = set()
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_lost_peer_is_remembered_until_this_node_knows_whether_it_is_cut_off(self):
        reachability = self.cluster.cores[1].hub.reachability
        self.cluster.leaderless = {1}
        self.cluster.kill(2)
        self.cluster.settle(LONG_S)
        self.assertEqual(reachability.count_unreachable(), 1)
        self.cluster.leaderless = set()
        self.cluster.settle(2)
        self.assertEqual(reachability.count_unreachable(), 0)

    def test_peer_crashes_while_this_node_is_paused(self):
        paused = self.patch(self.cluster.messages[1].peers, "was_paused", lambda: True)
        self.cluster.kill(2)
        paused.restore()
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_failing_link_causes_a_notice_only_now_and_then(self):
        for _ in range(10):
            self.interrupt(0.5)
            self.cluster.settle(0.5)
        self.assertEqual(self.notices_of(self.ann), 3)


class MeshTests(ClusterCase):
    is_mesh = True

    def test_peer_that_never_returns(self):
        self.cluster.partition(2)
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_orderly_stop(self):
        self.stop(2)
        self.assertEqual(self.notices_of(self.ann), 0)


class NoGapTests(ClusterCase):
    def test_orderly_join(self):
        self.cluster.begin(3)
        self.cluster.join(3)
        self.assertEqual(self.notices_of(self.ann), 0)

    def test_starting_node_has_missed_nothing(self):
        self.bob.send(kinds.PUBLISH, "news", b"x")
        self.cluster.begin(3)
        restored = self.subscribe("cat", node=3)
        self.cluster.messages[3].remote_nodes.startup.begin(lambda: [1, 2], within_s=5)
        self.cluster.join(3)
        self.assertEqual(self.notices_of(restored), 0)

    def test_orderly_stop_of_a_node_that_has_acknowledged_without_counts(self):
        self.bob.send(kinds.PUBLISH, "news", b"x", flags=kinds.NO_COUNT)
        self.stop(2)
        self.assertEqual(self.notices_of(self.ann), 0)

    def test_crash_and_restart_of_a_linked_peer(self):
        self.bob.send(kinds.PUBLISH, "news", b"x")
        self.cluster.settle()
        self.cluster.kill(2)
        self.cluster.begin(2)
        self.cluster.join(2)
        self.assertEqual(self.notices_of(self.ann), 0)

    def test_session_without_subscriptions(self):
        self.interrupt()
        self.assertEqual(self.notices_of(self.bob), 0)

    def test_subscription_after_the_gap(self):
        self.interrupt()
        self.cluster.settle(0.2)
        self.assertEqual(self.notices_of(self.subscribe("cat")), 0)


class CatchUpTests(ClusterCase):
    is_behind = True

    async def confirm(self):
        if self.is_behind:
            raise errors.Unavailable("behind")

    def test_notice_waits_for_the_last_values(self):
        self.cluster.cores[1].router.last_values.completeness.add(self)
        self.interrupt()
        self.cluster.settle(5)
        self.assertEqual(count_notices(self.ann), 0)

        self.is_behind = False
        self.cluster.settle(1.5)
        self.assertEqual(count_notices(self.ann), 1)

    def test_store_that_stays_away_does_not_suppress_the_notice(self):
        self.cluster.cores[1].router.last_values.completeness.add(self)
        self.interrupt()
        self.assertEqual(self.notices_of(self.ann), 1)

    def test_notice_waits_while_the_node_is_cut_off(self):
        self.cluster.cut_off = {1}
        self.interrupt()
        self.assertEqual(self.notices_of(self.ann), 0)

        self.cluster.cut_off = set()
        self.assertEqual(self.notices_of(self.ann), 1)


class UnsureTests(ClusterCase):
    """A client's reply counts the nodes to which its message could not even be sent."""

    def unsure_of(self, kind, **fields):
        self.cluster.partition(1)
        seq = self.bob.send(kind, "news", b"x", **fields)
        self.cluster.settle()
        return self.bob.reply_to(seq).get(kinds.UNSURE)

    def test_publication(self):
        self.assertEqual(self.unsure_of(kinds.PUBLISH), 1)

    def test_push_to_a_user(self):
        self.assertEqual(self.unsure_of(kinds.PUSH, user="ann"), 1)

    def test_push_to_a_session(self):
        (session_id,) = self.cluster.cores[1].hub.sessions
        self.assertEqual(self.unsure_of(kinds.PUSH, session=session_id), 1)

    def test_push_to_everybody(self):
        self.assertEqual(self.unsure_of(kinds.PUSH, all=True), 1)

    def reply_in_a_partition(self, kind, name, reply_type, **fields):
        self.cluster.partition(1)
        seq = self.bob.send(kind, name, **fields)
        self.cluster.settle()
        return read(self.bob.reply_to(seq), reply_type)

    def test_members(self):
        self.assertEqual(self.reply_in_a_partition(kinds.PRESENCE, "news", Members), Members(0, unsure=1))

    def test_status_of_a_user(self):
        status = self.reply_in_a_partition(kinds.PRESENCE, "", UserPresence, user="ann")
        self.assertEqual((status.online, status.unsure), (False, 1))

    def test_presence_counts_a_node_that_returns_while_another_is_asked(self):
        cluster = self.cluster = ReachabilityCluster(nodes=3)
        self.subscribe("ann", node=1)
        self.subscribe("cat", node=3)
        bob = cluster.connect(2, "bob")
        cluster.partition(1)
        cluster.settle()
        cluster.transports[2].held.add(3)
        members_seq = bob.send(kinds.PRESENCE, "news")
        status_seq = bob.send(kinds.PRESENCE, "", user="ann")
        cluster.join(1)
        cluster.settle(0.2)
        self.assertEqual(cluster.cores[2].hub.reachability.unreachable_count, 0)

        cluster.transports[2].held.clear()
        cluster.transports[2].carry(3)
        cluster.settle()
        self.assertEqual(read(bob.reply_to(members_seq), Members).unsure, 1)
        self.assertEqual(read(bob.reply_to(status_seq), UserPresence).unsure, 1)

    def test_last_values_are_stale_on_the_side_that_is_cut_off(self):
        self.cluster.cut_off = {2}
        self.assertTrue(self.reply_in_a_partition(kinds.LAST_VALUES, "*", LastValuesEnd).stale)

    def test_last_values_are_stale_just_after_a_pause(self):
        self.cluster.settle(2)
        self.cluster.clock.advance(3)
        for is_stale in (True, False):
            seq = self.bob.send(kinds.LAST_VALUES, "*")
            self.cluster.settle(1.5)
            self.assertEqual(read(self.bob.reply_to(seq), LastValuesEnd).stale, is_stale)

    def test_last_values_are_not_stale_on_the_other_side(self):
        self.cluster.cut_off = {1}
        self.assertFalse(self.reply_in_a_partition(kinds.LAST_VALUES, "*", LastValuesEnd).stale)

    def test_pushes_form_no_run(self):
        core = self.cluster.cores[2]
        (session,) = core.hub.sessions.values()
        self.cluster.connect(2, "cat")
        run = Run(Message(kinds.PUSH, "news", seq=1, fields={kinds.USER: "cat"}), [b"", b""], [1, 2], 0, False)
        self.assertEqual(core.router.run_policy.length(session, run, None), 2)
        self.cluster.partition(1)
        self.assertEqual(core.router.run_policy.length(session, run, None), 1)


class StartingPublisherTests(ClusterCase):
    """A plugin publishes on node 3, which has not met the others yet."""

    def setUp(self):
        super().setUp()
        self.cluster.begin(3)
        self.cluster.messages[3].remote_nodes.startup.begin(lambda: [1, 2], within_s=5)

    def publish(self, *bodies):
        for body in bodies:
            self.cluster.cores[3].router.channels.publish_in_realm("default", Message(kinds.PUBLISH, "news", body))

    def received_by(self, client):
        self.cluster.join(3)
        notices = self.notices_of(client)
        return [event.body for event in client.receive(kinds.EVENT)], notices

    def test_publications_wait_for_the_peers(self):
        self.publish(b"1", b"2")
        self.assertEqual(self.received_by(self.ann), ([b"1", b"2"], 0))

    def test_publications_wait_for_shared_subscriptions(self):
        member = self.subscribe("cat", "$group.workers.news")
        self.publish(b"1")
        self.assertEqual(self.received_by(member), ([b"1"], 0))

    def test_too_many_publications_are_a_gap(self):
        self.patch(startup_sync, "HELD_MAX", 2)
        self.publish(b"1", b"2", b"3")
        self.assertEqual(self.received_by(self.ann), ([], 1))


class MigrationTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = ReachabilityCluster(nodes=3)
        self.ann = MigratingClient(self.cluster, 1, "ann")
        self.ann.client.send(kinds.SUBSCRIBE, "news")
        self.cluster.settle(0.1)

    def notices_after_migration(self):
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.cluster.settle(0.5)
        return count_notices(self.ann.client)

    def cut(self, node, other):
        self.cluster.transports[node].cut(other)
        self.cluster.transports[other].cut(node)

    def test_with_all_nodes(self):
        self.assertEqual(self.notices_after_migration(), 0)

    def test_old_node_lacks_a_peer(self):
        self.cut(1, 3)
        self.assertEqual(self.notices_after_migration(), 1)

    def test_new_node_lacks_a_peer(self):
        self.cut(2, 3)
        self.assertEqual(self.notices_after_migration(), 1)

    def test_marker_does_not_arrive(self):
        self.cluster.transports[3].held.add(1)
        self.assertEqual(self.notices_after_migration(), 1)

    def test_notice_that_the_old_node_owes(self):
        self.cut(1, 3)
        self.cluster.join(3)
        self.cluster.settle()
        self.assertEqual(self.notices_after_migration(), 1)


def report_gaps(core):
    core.hub.gap_notices.add(core.hub.sessions.values())
    core.pass_time(0.2)


class ResumeTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core()
        self.ann = ResumingClient(self.core, "ann")

    def test_notice_is_counted_like_a_frame(self):
        report_gaps(self.core)
        self.ann.read(None)
        self.assertTrue(self.ann.break_and_resume(noticed=True).resumed)
        self.assertEqual((self.ann.received, count_notices(self.ann.client)), (1, 0))

    def test_notice_that_is_lost_with_the_connection_is_repeated(self):
        report_gaps(self.core)
        welcome = self.ann.break_and_resume(noticed=False)
        self.assertEqual((welcome.resumed, count_notices(self.ann.client)), (True, 1))

    def test_notice_waits_for_a_disconnected_client(self):
        welcome = self.ann.break_and_resume(noticed=True, meanwhile=lambda: report_gaps(self.core))
        self.assertEqual((welcome.resumed, count_notices(self.ann.client)), (True, 1))

    def test_session_that_cannot_be_resumed(self):
        window_s = self.core.config.timing.resume_window_s
        welcome = self.ann.break_and_resume(noticed=True, meanwhile=lambda: self.core.pass_time(window_s + 1))
        self.assertEqual((welcome.resumed, count_notices(self.ann.client)), (False, 1))


class OtherProtocolTests(SynchronousTestCase):
    def mqtt_client_after_gap(self, qos, **options):
        self.node = MqttNode()
        client = self.node.connected(**options)
        client.subscribe("news", options=qos)
        report_gaps(self.node.core)
        return client

    def test_clean_mqtt_session_with_qos_1_ends(self):
        self.assertTrue(self.mqtt_client_after_gap(qos=1).ended)

    def test_mqtt_session_with_qos_0_continues(self):
        self.assertFalse(self.mqtt_client_after_gap(qos=0).ended)

    def test_persistent_mqtt_session_without_a_journal_continues_and_the_application_is_told(self):
        client = self.mqtt_client_after_gap(qos=1, clean=False)
        self.assertEqual((client.ended, self.node.core.hub.losses.counts), (False, {"missed": 1}))

    def test_persistent_mqtt_session_with_qos_0_was_promised_nothing(self):
        client = self.mqtt_client_after_gap(qos=0, clean=False)
        self.assertEqual((client.ended, self.node.core.hub.losses.counts), (False, {}))

    def test_wamp_session_ends(self):
        node = WampNode()
        client = node.client()
        client.subscribe("news")
        report_gaps(node.core)
        client.receive()
        self.assertEqual((client.closed, node.core.hub.sessions), (1001, {}))

    def test_centrifuge_client_is_told_to_reconnect(self):
        node = CentrifugeNode()
        client = node.client()
        client.ask(subscribe={"channel": "news"})
        report_gaps(node.core)
        client.receive()
        self.assertEqual(client.closed, 3004)


class StormTests(SynchronousTestCase):
    def test_ten_thousand_subscribers_are_told_once_and_a_few_at_a_time(self):
        cluster = ReachabilityCluster()
        clients = [cluster.cores[1].connect() for _ in range(10_000)]
        for client in clients:
            client.send(kinds.SUBSCRIBE, "news", seq=0)
        cluster.settle(1)
        cluster.partition(2)
        cluster.join(2)

        told = []
        for _ in range(20):
            cluster.settle(1)
            told.append(sum(map(count_notices, clients)) - sum(told))
        self.assertLessEqual(max(told), SESSIONS_PER_STEP / STEP_S)
        self.assertEqual({count_notices(client) for client in clients}, {1})
