"""Tests that presence has one grace period across nodes, and that a pattern's watcher is up to date after migrating."""

from msgspec import structs

from relay.config import ChannelRule, Config, Limits
from relay.config.auth import EVERYTHING, DeniedChannels
from relay.core.presence import matches as presence_matches
from relay.core.sessions.migration import pattern_presence
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.clusters.migration import MigratingClient
from relay.test.support.fixtures.presence import WATCHED, config, presence_events
from relay.wire import kinds
from relay.wire.handshake import Member, Members, read

GRACE_S = 8


class HandoverTestCase(MessageTestCase):
    """Three nodes, each with a watcher of ``room`` and one of a pattern. Ann's phone is a member on node 1."""

    def start(self, configuration=None, device="phone"):
        self.cluster(config=configuration or config(GRACE_S))
        self.watchers = [self.watch(node, name) for name in ("*", "room") for node in (1, 2, 3)]
        self.page = self.open_page(1, device=device)
        self.key = self.page.connection.session.id
        self.events()

    def watch(self, node, name):
        watcher = self.all.connect(node, "watcher")
        self.ask(watcher, kinds.SUBSCRIBE, name, {"presence": True, "updates": True})
        return watcher

    def open_page(self, node, user="ann", device="phone", options=None):
        page = self.all.connect(node, user, device=device)
        self.ask(page, kinds.SUBSCRIBE, "room", options)
        return page

    def close_page(self):
        self.page.disconnect()
        self.all.settle(1)

    def events(self):
        """Return the kinds of the events that the watchers have received, if all have received the same."""
        first, *others = [[kind for kind, _, _ in presence_events(watcher)] for watcher in self.watchers]
        return first if all(events == first for events in others) else [first, *others]

    def listed(self):
        """Return the IDs under which Ann is listed."""
        members = read(self.ask(self.watchers[-1], kinds.PRESENCE, "room"), Members).members
        return [member.key for member in members if member.user == "ann"]


class ReloadTests(HandoverTestCase):
    def test_page_that_reloads_onto_another_node_keeps_its_id_without_events(self):
        self.start()
        self.close_page()
        self.open_page(2)
        self.assertEqual(self.listed(), [self.key])
        self.all.settle(3 * GRACE_S)
        self.assertEqual((self.events(), self.listed()), ([], [self.key]))

    def test_page_without_a_device_keeps_its_id(self):
        self.start(device="")
        self.close_page()
        self.open_page(2, device="")
        self.all.settle(3 * GRACE_S)
        self.assertEqual((self.events(), self.listed()), ([], [self.key]))

    def test_page_that_replaces_a_connected_session_keeps_its_id(self):
        self.start()
        self.open_page(2)
        self.all.settle(3 * GRACE_S)
        self.assertEqual((self.events(), self.listed()), ([], [self.key]))

    def test_grace_period_of_a_channel_rule_is_enough(self):
        self.start(Config(channels=(ChannelRule(pattern="room", presence_grace_s=GRACE_S),)))
        self.close_page()
        self.open_page(2)
        self.assertEqual((self.events(), self.listed()), ([], [self.key]))

    def test_repeated_reloads_end_with_one_left(self):
        self.start()
        for node in (2, 3, 1, 2):
            self.close_page()
            self.page = self.open_page(node)
        self.close_page()
        self.assertEqual(self.events(), [])
        self.all.settle(3 * GRACE_S)
        self.assertEqual([presence_events(watcher) for watcher in self.watchers], [[("left", "room", self.key)]] * 6)

    def test_login_does_not_prolong_the_grace_period(self):
        self.start()
        self.close_page()
        self.all.settle(GRACE_S - 3)
        self.all.connect(2, "ann", device="phone")
        self.all.settle(1)
        self.assertEqual((self.events(), self.listed()), ([], [self.key]))
        self.all.settle(2)
        self.assertEqual((self.events(), self.listed()), (["left"], []))

    def test_changed_info_is_an_update(self):
        self.start()
        self.close_page()
        self.open_page(2, options={"info": "away"})
        for watcher in self.watchers:
            [event] = watcher.receive()
            self.assertEqual((event.kind, read(event, Member).key), (kinds.UPDATED, self.key))

    def test_another_device_does_not_take_the_id(self):
        self.start()
        self.close_page()
        self.open_page(2, device="laptop")
        self.assertEqual((self.events(), len(set(self.listed()))), (["joined"], 2))

    def test_another_user_does_not_take_the_id(self):
        self.start()
        self.close_page()
        self.open_page(2, user="bob")
        self.assertEqual((self.events(), self.listed()), (["joined"], [self.key]))

    def test_two_pages_that_return_to_one_node_keep_their_ids(self):
        self.start(device="")
        self.open_page(1, device="").disconnect()
        self.close_page()
        self.events()
        for page in [self.all.connect(2, "ann") for _ in range(2)]:
            self.ask(page, kinds.SUBSCRIBE, "room")
        self.all.settle(3 * GRACE_S)
        self.assertEqual((self.events(), len(self.listed())), ([], 2))

    def test_only_one_of_two_pages_takes_the_id(self):
        self.start(device="")
        self.close_page()
        pages = [self.all.connect(node, "ann") for node in (2, 3)]
        for page in pages:
            self.ask(page, kinds.SUBSCRIBE, "room")
        self.all.settle(3 * GRACE_S)
        self.assertEqual((self.events(), len(set(self.listed()))), (["joined"], 2))

    def test_member_follows_its_migrating_session(self):
        self.start()
        bob = MigratingClient(self.all, 1, "bob")
        self.ask(bob.client, kinds.SUBSCRIBE, "room")
        self.ask(bob.client, kinds.UNSUBSCRIBE, "room")
        self.events()
        self.assertTrue(bob.migrate_to(2).resumed)
        self.ask(bob.client, kinds.SUBSCRIBE, "room")
        self.all.settle(3 * GRACE_S)
        self.assertEqual(self.events(), [])
        members = read(self.ask(bob.client, kinds.PRESENCE, "room"), Members).members
        self.assertEqual([member.user for member in members].count("bob"), 1)

    def test_member_stays_if_the_new_node_has_no_room(self):
        self.start(config(GRACE_S, limits=Limits(absent_members_max=1)))
        self.open_page(2, user="bob").disconnect()
        self.close_page()
        self.all.connect(2, "ann", device="phone")
        self.events()
        self.assertEqual([len(core.router.presence.absences) for core in self.all.cores.values()], [1, 1, 0])
        self.open_page(1)
        self.assertEqual((self.events(), self.listed()), ([], [self.key]))

    def test_silent_node_delays_a_login_only_briefly_and_the_lists_converge(self):
        self.start()
        self.close_page()
        self.all.transports[1].held.add(2)
        page = self.all.connect(2, "ann", device="phone")
        self.all.settle(2.5)
        self.assertEqual(len(page.receive(kinds.WELCOME)), 1)

        page.send(kinds.SUBSCRIBE, "room")
        self.all.settle(0.5)
        self.all.transports[1].held.clear()
        self.all.transports[1].carry(2)
        self.all.settle(3 * GRACE_S)
        self.assertEqual((self.events(), self.listed()), (["joined", "left"], [page.connection.session.id]))

    def test_late_confirmation_causes_no_event(self):
        self.start()
        self.close_page()
        # Node 3 acknowledges nothing, so node 2 confirms only after its time limit.
        self.all.transports[3].held.add(2)
        page = self.all.connect(2, "ann", device="phone")
        self.all.transports[2].held.add(1)
        self.all.settle(3)
        for source, target in ((3, 2), (2, 1)):
            self.all.transports[source].held.clear()
            self.all.transports[source].carry(target)
        self.ask(page, kinds.SUBSCRIBE, "room")
        self.all.settle(3 * GRACE_S)
        self.assertEqual((self.events(), self.listed()), ([], [self.key]))

    def test_id_is_not_taken_on_the_old_node_while_the_new_one_may_have_it(self):
        self.start(device="")
        self.close_page()
        second = self.all.connect(1, "ann")
        self.all.transports[3].held.add(2)
        first = self.all.connect(2, "ann")
        self.all.transports[2].held.add(1)
        self.all.settle(2.5)
        for page in (first, second):
            page.send(kinds.SUBSCRIBE, "room")
        ids = [page.connection.session.subscriptions["room"].id for page in (first, second)]
        self.assertEqual(ids, [self.key, second.connection.session.id])

    def test_member_of_a_session_that_can_still_return_stays_on_its_node(self):
        self.start(device="")
        self.ask(self.page, kinds.UNSUBSCRIBE, "room")
        self.open_page(2, device="")
        self.ask(self.page, kinds.SUBSCRIBE, "room")
        self.assertEqual((self.events(), len(set(self.listed()))), (["joined"], 2))


class LastMemberTests(MessageTestCase):
    """Ann is the only member of ``room.1``, and the only client of her node."""

    def setUp(self):
        self.cluster(config=config(GRACE_S))
        self.reported = []
        self.all.cores[1].hub.on_lifecycle_event = self.reported.append
        self.all.cores[2].hub.on_lifecycle_event = self.reported.append
        self.all.settle(1.5)
        self.watcher = self.all.connect(3, "watcher")
        self.ask(self.watcher, kinds.SUBSCRIBE, "room.*", WATCHED)
        page = self.all.connect(1, "ann")
        self.ask(page, kinds.SUBSCRIBE, "room.1")
        page.disconnect()
        self.all.settle(1)

    def test_node_without_sessions_lists_its_absent_members(self):
        self.assertEqual(read(self.ask(self.watcher, kinds.PRESENCE, "room.1"), Members).count, 1)

    def test_watchers_and_webhooks_see_one_membership(self):
        page = self.all.connect(2, "ann")
        self.ask(page, kinds.SUBSCRIBE, "room.1")
        self.all.settle(2 * GRACE_S)
        page.disconnect()
        self.all.settle(2 * GRACE_S)
        expected = ["occupied", "joined", "left", "vacated"]
        self.assertCountEqual([kind for kind, _, _ in presence_events(self.watcher)], expected)
        self.assertCountEqual([event.event for event in self.reported if event.channel], expected)

    def test_nothing_stays_announced(self):
        self.all.connect(2, "ann").disconnect()
        self.all.settle(2 * GRACE_S)
        self.assertEqual([self.all.messages[node].interest.flags_by_key for node in (1, 2)], [{}, {}])


class PatternWatcherTests(MessageTestCase):
    """The watcher of ``room.*`` migrates from node 1 to node 2. Ann is in ``room.1``, on node 3."""

    def start(self, *rules):
        self.cluster(config=Config(channels=rules))
        self.all.cores[1].permit = structs.replace(EVERYTHING, deny=DeniedChannels(subscribe=("room.secret",)))
        self.enter("early", "room.0")
        self.all.settle(0.1)
        self.watcher = MigratingClient(self.all, 1, "watcher")
        self.ask(self.watcher.client, kinds.SUBSCRIBE, "room.*", WATCHED)
        self.ann = self.enter("ann", "room.1")
        self.watcher.read()

    def enter(self, user, channel):
        client = self.all.connect(3, user)
        self.all.settle(0.3)
        client.send(kinds.SUBSCRIBE, channel)
        self.all.settle(0.3)
        return client

    def stall(self):
        self.all.transports[3].held.add(1)

    def cut(self):
        self.all.transports[3].cut(1)
        self.all.transports[1].cut(3)

    def migrate(self):
        self.assertTrue(self.watcher.migrate_to(2).resumed)
        self.all.settle(1)

    def events(self):
        return [
            (kinds.KINDS[event.kind], read(event, Member).user if event.body else event.name)
            for event in self.watcher.read()
        ]

    def test_departure_that_a_stalled_link_held_back_is_reported(self):
        self.start()
        self.stall()
        self.ann.disconnect()
        self.migrate()
        self.assertEqual(self.events(), [("left", "ann"), ("vacated", "room.1")])

    def test_arrival_that_was_lost_with_a_link_is_reported(self):
        self.start()
        self.cut()
        self.enter("bob", "room.2")
        self.enter("eve", "other")
        self.migrate()
        self.assertEqual(self.events(), [("occupied", "room.2"), ("joined", "bob")])

    def test_channel_without_member_events_is_only_vacated(self):
        self.start(ChannelRule(pattern="room.*", joined_left=False))
        self.cut()
        self.ann.disconnect()
        self.enter("bob", "room.2")
        self.migrate()
        self.assertEqual(self.events(), [("vacated", "room.1"), ("occupied", "room.2")])

    def test_channel_that_is_closed_to_the_watcher_is_not_reported(self):
        self.start(ChannelRule(pattern="room.3", presence=False))
        self.cut()
        self.enter("bob", "room.secret")
        self.enter("eve", "room.3")
        self.migrate()
        self.assertEqual(self.events(), [])

    def test_event_before_the_repair_is_not_repeated(self):
        self.start()
        self.patch(pattern_presence, "QUERY_INTERVAL_S", 3)
        self.cut()
        self.migrate()
        self.ann.disconnect()
        self.all.settle(5)
        self.assertCountEqual(self.events(), [("left", "ann"), ("vacated", "room.1")])

    def test_event_during_the_migration_is_not_repeated(self):
        self.start()
        self.stall()
        # The migration waits for the stalled link, and the new node buffers the events meanwhile.
        self.all.clock.callLater(1, self.ann.disconnect)
        self.migrate()
        self.assertCountEqual(self.events(), [("left", "ann"), ("vacated", "room.1")])

    def test_briefly_unreachable_node_keeps_its_members(self):
        self.start()
        self.all.partition(3)
        self.migrate()
        self.assertEqual(self.events(), [])

    def test_members_of_a_node_that_died_before_the_migration_leave(self):
        self.start()
        self.all.kill(3)
        self.migrate()
        self.all.settle(15)
        self.assertCountEqual(self.events(), [("left", "ann"), ("vacated", "room.0"), ("vacated", "room.1")])

    def test_members_of_a_node_that_dies_after_the_migration_leave(self):
        self.start()
        self.migrate()
        self.assertEqual(self.events(), [])
        self.all.kill(3)
        self.all.settle(15)
        self.assertIn(("left", "ann"), self.events())

    def test_truncated_list_reports_no_member_as_gone(self):
        self.start()
        self.cut()
        for number in range(5):
            self.enter(f"user{number}", "room.0")
        self.patch(presence_matches, "LISTED_BYTES_MAX", 300)
        self.migrate()
        self.assertEqual(self.events(), [])
