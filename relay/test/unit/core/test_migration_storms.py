"""Tests for many sessions that migrate at once (``relay.core.sessions.migration.pacing``)."""

import random

import msgspec
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits, Timing
from relay.core.internode.round_trips import SharedRequest
from relay.core.presence.members import member_of
from relay.core.sessions.migration.messages import TakeoverRequest
from relay.core.sessions.migration.pacing import CONCURRENT_MIN, TARGET_S, MigrationBacklog, MigrationLimit
from relay.internode import interest_announcer
from relay.internode.remote_presence import HOLD_S, with_encoded_info
from relay.test.support.clusters.migration import MigratingClient, RaceTestCase, migrations_of
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import Member, Members, Resume, read


def send_resume(client, node):
    """Drop a client's connection, and ask ``node`` for its session without letting any time pass."""
    client.disconnect()
    client.client = FakeClient(client.cluster.cores[node])
    resume = Resume(client.welcome.session, client.welcome.secret, client.received)
    client.client.send(kinds.HELLO, body={"features": ["resume"], "resume": resume}, seq=0)
    return client.client


def stall_links(cluster, rng, delivery_chance):
    """Hold back the frames on every link, except that some links first deliver what they have."""
    for transport in cluster.transports.values():
        for target in transport.links:
            if rng.random() < delivery_chance:
                transport.held.discard(target)
                transport.carry(target)
            transport.held.add(target)


class MigrationLimitTests(SynchronousTestCase):
    def setUp(self):
        self.limit = MigrationLimit(configured_max=lambda: 200)
        for _ in range(200):
            self.limit.record(TARGET_S / 10, is_saturated=True)

    def test_quick_migrations_raise_the_limit_to_the_setting(self):
        self.assertEqual(self.limit.concurrent_max, 200)

    def test_slow_migrations_lower_the_limit(self):
        for _ in range(200):
            self.limit.record(2 * TARGET_S, is_saturated=True)
        self.assertEqual(self.limit.concurrent_max, CONCURRENT_MIN)


class SharedRequestTests(SynchronousTestCase):
    def test_caller_does_not_join_a_request_in_flight(self):
        at_turn_end, requests, early, late = [], [], [], []
        shared = SharedRequest(at_turn_end.append, requests.append)
        shared(early.append)
        at_turn_end.pop()()
        shared(late.append)
        requests.pop()("first result")
        self.assertEqual((early, late), (["first result"], []))


class BatchTests(RaceTestCase):
    def test_simultaneous_migrations_share_their_read_barriers(self):
        barriers = []

        def catch_up(done):
            barriers.append(done)
            done(True)

        migrations_of(self.all.cores[2]).set_catch_up(catch_up)
        clients = [MigratingClient(self.all, 1, f"user{number}") for number in range(10)]
        for client in clients:
            self.ask(client.client, kinds.SUBSCRIBE, "news.*")

        connections = [send_resume(client, 2) for client in clients]
        self.all.settle(0.5)
        self.assertEqual([self.resumed(connection) for connection in connections], [[True]] * 10)
        self.assertEqual(len(barriers), 2)

    def test_late_member_list_causes_no_presence_events(self):
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room", {"presence": True})
        release = self.stall_link(3, 2)
        connection = send_resume(self.ann, 2)
        self.all.settle(0.4)
        release()
        self.all.settle(1.0)
        self.assertEqual(self.resumed(connection), [True])
        self.assertEqual(connection.receive(kinds.JOINED, kinds.LEFT), [])


class PresenceStormTests(RaceTestCase):
    """The watchers of a room move from node 1 to random nodes at random times, over links that deliver in bursts."""

    def run_storm(self, seed, delivery_chance):
        """Return the presence events that the clients received."""
        rng = random.Random(seed)
        clients = [MigratingClient(self.all, 1, f"user{number}") for number in range(12)]
        for client in clients:
            self.ask(client.client, kinds.SUBSCRIBE, f"room{seed}", {"presence": True})
        for client in clients:
            client.read()
            client.arrived.clear()

        waiting = list(clients)
        for _ in range(200):
            if waiting and rng.random() < 0.2:
                send_resume(waiting.pop(), rng.choice((2, 3)))
            stall_links(self.all, rng, delivery_chance)
            self.all.settle(0.05)

        for client in clients:
            self.assertEqual(self.resumed(client.client), [True])
            client.read()
        return [kinds.KINDS[message.kind] for client in clients for message in client.arrived]

    def test_nobody_appears_to_join_or_leave(self):
        self.assertEqual(self.run_storm(seed=1, delivery_chance=0.3), [])


class StalledStormTests(RaceTestCase):
    """The links stall for so long that member lists come late, and some migrations fail and are repeated."""

    def restore_links(self):
        for transport in self.all.transports.values():
            for target in list(transport.links):
                transport.held.discard(target)
                transport.carry(target)

    def run_storm(self, seed, delivery_chance):
        """Move the watchers of a room away from node 1, and return them once all have resumed their sessions."""
        rng = random.Random(seed)
        clients = [MigratingClient(self.all, 1, f"user{number}") for number in range(6)]
        for client in clients:
            self.ask(client.client, kinds.SUBSCRIBE, "room", {"presence": True})
        for client in clients:
            client.read()
            client.arrived.clear()

        waiting = list(clients)
        for _ in range(160):
            if waiting and rng.random() < 0.06:
                send_resume(waiting.pop(), rng.choice((2, 3)))
            stall_links(self.all, rng, delivery_chance)
            self.all.settle(0.05)
        self.restore_links()
        self.all.settle(6)

        for client in clients:
            if self.resumed(client.client) != [True]:
                self.assertTrue(client.migrate_to(2).resumed)
        self.all.settle(HOLD_S + 1)
        return clients

    def assert_no_presence_events(self, seed, delivery_chance):
        for client in self.run_storm(seed, delivery_chance):
            client.read()
            self.assertEqual([message for message in client.arrived if message.kind in (kinds.JOINED, kinds.LEFT)], [])

    def test_repeated_migration_loads_the_member_lists_again(self):
        self.assert_no_presence_events(seed=21, delivery_chance=0.05)

    def test_watcher_arrives_before_the_old_nodes_list(self):
        self.assert_no_presence_events(seed=7, delivery_chance=0.1)

    def test_watcher_arrives_during_the_first_query(self):
        self.assert_no_presence_events(seed=124, delivery_chance=0.1)

    def test_migration_fails_before_the_old_nodes_list_arrives(self):
        self.assert_no_presence_events(seed=1, delivery_chance=0.1)


class LateListTests(RaceTestCase):
    """Node 2 has a watcher of Ann's room, but has not received the list of her node."""

    def setUp(self):
        super().setUp()
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.watcher = self.all.connect(2, "wes")
        self.remote_nodes = self.all.cores[2].hub.remote_nodes
        self.patch(self.remote_nodes, "query_presence", lambda question, done: done(tuple, 1))
        self.ask(self.watcher, kinds.SUBSCRIBE, "room", {"presence": True})
        self.watcher.receive()

    def test_watcher_learns_of_a_member_that_arrives_before_its_list(self):
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.all.settle(HOLD_S + 1)
        events = self.watcher.receive(kinds.JOINED, kinds.LEFT)
        self.assertEqual([(event.kind, read(event, Member).user) for event in events], [(kinds.JOINED, "ann")])

    def test_held_member_that_arrives_is_not_listed_twice(self):
        session = self.all.cores[1].hub.sessions[self.ann.welcome.session]
        member = member_of(session, session.subscriptions["room"])
        self.assertTrue(self.remote_nodes.hold_member("default", "room", member))

        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.all.settle(0.1)
        self.assertEqual(self.remote_nodes.cached_members("default", "room"), [])


def presence_events(watcher):
    """Return the kind of each presence event that ``watcher`` has received, and the member's info if there is any."""
    events = []
    for event in watcher.receive(kinds.JOINED, kinds.LEFT, kinds.UPDATED, kinds.OCCUPIED, kinds.VACATED):
        info = read(event, Member).info if event.body else None
        events.append(f"{kinds.KINDS[event.kind]} {info}" if info else kinds.KINDS[event.kind])
    return events


class UnheldMemberTests(RaceTestCase):
    """Ann moves from node 1 to node 2 while a link is stalled, and holding her would mislead a watcher."""

    def watch(self, name):
        self.ask(self.eve, kinds.SUBSCRIBE, name, {"presence": True})
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room.a", {"info": "old"})
        self.all.settle(0.5)
        self.eve.receive()

    def move(self, to=2):
        connection = send_resume(self.ann, to)
        self.all.settle(3)
        self.assertEqual(self.resumed(connection), [True])
        return connection

    def test_member_leaves_before_the_old_node_reports_the_move(self):
        self.watch("room.a")
        release = self.stall_link(1, 3)
        self.move().send(kinds.UNSUBSCRIBE, "room.a")
        self.all.settle(0.2)

        release()
        self.all.settle(0.2)
        self.assertEqual(presence_events(self.eve), ["left old"])

    def test_member_returns_and_leaves_before_the_new_node_reports_anything(self):
        self.watch("room.a")
        release = self.stall_link(2, 3)
        self.move()
        self.move(to=1).send(kinds.UNSUBSCRIBE, "room.a")
        self.all.settle(0.2)

        release()
        self.all.settle(0.2)
        self.assertEqual(presence_events(self.eve)[-1], "left old")

    def test_member_leaves_the_watchers_node_before_the_first_move_is_reported(self):
        self.watch("room.a")
        release = self.stall_link(1, 3)
        self.move()
        self.move(to=3).send(kinds.UNSUBSCRIBE, "room.a")
        self.all.settle(0.2)

        release()
        self.all.settle(0.2)
        self.assertEqual(self.all.cores[3].hub.remote_nodes.cached_members("default", "room.a"), [])

    def test_member_of_a_vacated_channel_leaves_and_joins(self):
        self.watch("room.*")
        release = self.stall_link(2, 3)
        self.move()

        release()
        self.all.settle(HOLD_S + 1)
        self.assertEqual(presence_events(self.eve), ["vacated", "left old", "occupied", "joined old"])

    def test_hold_ends_when_the_channel_is_vacated(self):
        self.watch("room.*")
        last_member = self.all.connect(3, "wes")
        self.ask(last_member, kinds.SUBSCRIBE, "room.a")
        release = self.stall_link(2, 3)
        self.move()
        self.eve.receive()

        last_member.send(kinds.UNSUBSCRIBE, "room.a")
        self.all.settle(0.2)
        release()
        self.all.settle(HOLD_S + 1)
        self.assertEqual(presence_events(self.eve), ["left", "left old", "vacated", "occupied", "joined old"])

    def test_stale_list_of_an_arriving_watcher_does_not_reach_the_others(self):
        self.patch(interest_announcer, "PATIENT_WAIT_S", 0.2)  # The subscription is confirmed without the slow node.
        self.ask(self.eve, kinds.SUBSCRIBE, "room.a", {"info": "gone"})
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room.a", {"presence": True})
        self.all.settle(0.5)
        releases = [self.stall_link(3, 1), self.stall_link(3, 2)]
        self.eve.send(kinds.UNSUBSCRIBE, "room.a")
        self.all.settle(0.1)
        self.bob.send(kinds.SUBSCRIBE, "room.a", {"presence": True})
        self.all.settle(0.3)
        self.move()

        for release in releases:
            release()
        self.all.settle(HOLD_S + 1)
        self.assertEqual(presence_events(self.bob), [])


class ChangedMemberTests(RaceTestCase):
    """A node lists a held member differently."""

    def events_after_listing(self, **changes):
        self.ask(self.eve, kinds.SUBSCRIBE, "room", {"presence": True, "updates": True})
        self.eve.receive()
        remote_nodes = self.all.cores[3].hub.remote_nodes
        member = Member("a session", "wes", info="old", since=1)
        self.assertTrue(remote_nodes.hold_member("default", "room", member))

        listed = with_encoded_info(msgspec.structs.replace(member, **changes))
        remote_nodes._presence.reconcile_members(1 << 5, "default", "room", Members(1, (listed,)))
        self.all.settle(HOLD_S + 1)
        return presence_events(self.eve)

    def test_new_info_is_an_update(self):
        self.assertEqual(self.events_after_listing(info="new"), ["updated new"])

    def test_new_membership_is_a_leave_and_a_join(self):
        self.assertEqual(self.events_after_listing(info="new", since=2), ["left old", "joined new"])


class HeldMemberTests(RaceTestCase):
    """Ann moves from node 1 to node 2, whose link to the watcher's node is stalled."""

    def setUp(self):
        super().setUp()
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ask(self.eve, kinds.SUBSCRIBE, "room", {"presence": True})
        self.eve.receive()
        self.release = self.stall_link(2, 3)
        self.connection = send_resume(self.ann, 2)
        self.all.settle(3)
        self.assertEqual(self.resumed(self.connection), [True])

    def changes(self):
        return [(event.kind, read(event, Member).user) for event in self.eve.receive(kinds.JOINED, kinds.LEFT)]

    def test_late_join_causes_no_events(self):
        self.release()
        self.all.settle(HOLD_S + 1)
        self.assertEqual(self.changes(), [])

    def test_member_that_no_node_lists_leaves_in_the_end(self):
        self.assertEqual(self.changes(), [])
        self.all.settle(HOLD_S)
        self.assertEqual(self.changes(), [(kinds.LEFT, "ann")])

    def test_real_leave_is_not_delayed(self):
        self.connection.send(kinds.UNSUBSCRIBE, "room")
        self.release()
        self.all.settle(0.5)
        self.assertEqual(self.changes(), [(kinds.LEFT, "ann")])


class MigrationBacklogTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.backlog = MigrationBacklog(self.clock.seconds)
        for node_mask in (1, 1, 1, 2):
            self.backlog.add(node_mask)
        self.clock.advance(TARGET_S)

    def test_arrival_is_progress_only_for_its_node(self):
        self.backlog.remove(1, has_arrived=True)
        self.assertEqual(self.backlog.count_progressing(), 2)

    def test_failures_and_new_clients_are_no_progress(self):
        self.backlog.remove(1, has_arrived=False)
        self.backlog.add(1)
        self.assertEqual(self.backlog.count_progressing(), 0)

    def test_node_counts_again_once_nobody_has_been_waiting_for_it(self):
        self.backlog.remove(2, has_arrived=False)
        self.backlog.add(2)
        self.assertEqual(self.backlog.count_progressing(), 1)


class BacklogTests(RaceTestCase):
    """Node 2 allows four migrations at once, and has one in progress."""

    config = Config(limits=Limits(moving_sessions_max=4))

    def setUp(self):
        super().setUp()
        self.migrations = migrations_of(self.all.cores[2])
        send_resume(MigratingClient(self.all, 1, "joe"), 2)

    def test_node_is_backed_up_while_half_of_the_limit_is_in_use(self):
        send_resume(self.ann, 2)
        self.assertTrue(self.migrations.is_backed_up)
        self.all.settle(1.0)
        self.assertFalse(self.migrations.is_backed_up)

    def test_clients_of_a_frozen_node_stop_counting(self):
        send_resume(self.ann, 2)
        stall_links(self.all, random.Random(1), delivery_chance=0)
        self.all.settle(1.1 * TARGET_S)
        self.assertEqual(len(self.migrations.arriving), 2)
        self.assertFalse(self.migrations.is_backed_up)

    def test_session_without_a_client_does_not_count(self):
        self.migrations.fetch(TakeoverRequest(self.ann.welcome.session), lambda session: None)
        self.assertEqual(len(self.migrations.arriving), 2)
        self.assertFalse(self.migrations.is_backed_up)


class LimitGrowthTests(RaceTestCase):
    def test_limit_grows_if_migrations_are_quick_while_the_node_is_backed_up(self):
        clients = [MigratingClient(self.all, 1, f"user{number}") for number in range(CONCURRENT_MIN)]
        limit = migrations_of(self.all.cores[2]).limit
        record = limit.record
        limits = []

        def record_and_observe(duration_s, is_saturated):
            record(duration_s, is_saturated)
            limits.append(limit.concurrent_max)

        self.patch(limit, "record", record_and_observe)
        for client in clients:
            send_resume(client, 2)
        self.all.settle(1.0)
        self.assertGreater(max(limits), CONCURRENT_MIN)


class RefusalTests(RaceTestCase):
    """Node 2 has one slow migration in progress and one waiting when Ann arrives."""

    config = Config(limits=Limits(moving_sessions_max=1), timing=Timing(resume_window_s=2))

    def setUp(self):
        super().setUp()
        for _ in range(100):
            migrations_of(self.all.cores[2]).limit.record(4.0, is_saturated=True)
        for client in [MigratingClient(self.all, 1, user) for user in ("joe", "kim")]:
            send_resume(client, 2)
        self.refused = send_resume(self.ann, 2)

    def test_client_is_refused_at_once_with_a_retry_time(self):
        goodbye = self.refused.goodbye()
        self.assertEqual((goodbye.reason, goodbye.reconnect_after_ms), (kinds.UNAVAILABLE, 6000))

    def test_session_outlasts_its_resume_window(self):
        self.all.settle(6.0)
        self.assertTrue(self.ann.resume_on(2).resumed)

    def test_session_expires_if_the_client_does_not_return(self):
        self.all.settle(9.0)
        self.assertNotIn(self.ann.welcome.session, self.all.cores[1].hub.sessions)
