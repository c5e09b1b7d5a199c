"""Tests for ``force_reregister`` and the meta API across nodes."""

import json

import attrs
from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING, Permit
from relay.core.auth.grant import permit_from_lists
from relay.core.permissions import Permissions
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.core.wamp import meta_directory, meta_feeds
from relay.core.wamp.meta_events import TOPICS
from relay.dialects.wamp import broker
from relay.dialects.wamp.uris import wamp_id_of
from relay.errors import Unavailable
from relay.internode.codec import PEER_REQUEST
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.migration import MigratingClient
from relay.test.support.fixtures.wamp import ERROR, REGISTER, REGISTERED, SUBSCRIBE, WampNode
from relay.test.support.samples.wamp_codes import INVOCATION, SUBSCRIBED, UNREGISTERED
from relay.wire import kinds

MONITOR = replace(EVERYTHING, call=("**", "wamp.**"), subscribe=("**", "wamp.**"))
ROOM = wamp_id_of("exact room")


class ClusterCase(SynchronousTestCase):
    """Three nodes, and a fourth that does not serve the requests, like one that is still starting."""

    def setUp(self):
        self.cluster = MessageCluster(4)
        self.listeners = {node: WampNode(core) for node, core in self.cluster.cores.items()}
        for node, core in self.cluster.cores.items():
            requests = self.cluster.messages[node].requests
            if node != 4:
                core.add_collaborators(peer_requests=requests)
                core.router.takeover.serve(requests)
                self.listeners[node].meta.serve(requests)

    def connect(self, node, user, permit=EVERYTHING, **hello):
        self.cluster.cores[node].permit = permit
        client = self.cluster.connect(node, user, **hello)
        client.id = wamp_id_of(client.connection.session.id)
        return client

    def request(self, client, kind, name, *body, **options):
        seq = client.send(kind, name, *body, **options)
        self.cluster.settle(0.1)
        return client.reply_to(seq)

    def call(self, client, procedure, *args):
        """Return a meta procedure's result, or the name of its error."""
        reply = self.request(client, kinds.PULL, f"$wamp.{procedure}", {"args": args}, codec=kinds.WAMP)
        return json.loads(reply.body) if reply.kind == kinds.REPLY else reply.get(kinds.ERROR_NAME)

    def count_requests(self):
        ops = [item for transport in self.cluster.transports.values() for item in transport.ops.items()]
        return sum(count for (_, op), count in ops if op == PEER_REQUEST)


class TakeoverTests(ClusterCase):
    def wamp_client(self, node, permit=EVERYTHING):
        self.cluster.cores[node].permit = permit
        client = self.listeners[node].client({"callee": {"features": {"registration_revocation": True}}})
        self.cluster.settle()
        return client

    def register(self, client, **options):
        """Return the type of the reply, or its error URI."""
        client.send(REGISTER, 1, options, "add")
        client.node.door.turn()
        self.cluster.settle(0.1)
        [reply] = client.receive()
        return reply[4] if reply[0] == ERROR else reply[0]

    def start_callee(self, node):
        callee = self.wamp_client(node)
        self.assertEqual(self.register(callee), REGISTERED)
        return callee

    def test_callee_on_another_node_is_replaced(self):
        old = self.start_callee(2)
        new = self.wamp_client(1)
        self.assertEqual(self.register(new, force_reregister=True), REGISTERED)
        self.assertEqual([message[0] for message in old.receive()], [UNREGISTERED])

        self.connect(3, "ann").send(kinds.PULL, "add")
        self.cluster.settle()
        self.assertEqual([message[0] for message in new.receive()], [INVOCATION])

    def test_plain_registration_replaces_nobody(self):
        old = self.start_callee(2)
        self.assertEqual(self.register(self.wamp_client(1)), "wamp.error.procedure_already_exists")
        self.assertEqual(old.receive(), [])

    def test_forbidden_registration_replaces_nobody(self):
        old = self.start_callee(2)
        new = self.wamp_client(1, Permit())
        self.assertEqual(self.register(new, force_reregister=True), "wamp.error.not_authorized")
        self.assertEqual(old.receive(), [])

    def start_component(self, node, **options):
        component = self.wamp_client(node)
        self.make_in_process(component)
        self.assertEqual(self.register(component, **options), REGISTERED)
        return component

    def make_in_process(self, client):
        sessions = client.node.core.hub.sessions.values()
        [session] = [session for session in sessions if wamp_id_of(session.id) == client.session]
        session.is_in_process = True

    def assert_component_stays(self, component_node, callee_node):
        component = self.start_component(component_node, invoke="first")
        callee = self.wamp_client(callee_node)
        self.assertEqual(self.register(callee, invoke="first"), REGISTERED)

        refusal = self.register(self.wamp_client(1), invoke="first", force_reregister=True)
        self.assertEqual(refusal, "wamp.error.procedure_already_exists")
        self.assertEqual((component.receive(), callee.receive()), ([], []))

    def test_component_on_this_node_stays_with_the_other_callees(self):
        self.assert_component_stays(component_node=1, callee_node=2)

    def test_component_on_another_node_stays_with_the_other_callees(self):
        self.assert_component_stays(component_node=2, callee_node=3)

    def test_component_replaces_a_component(self):
        old = self.start_component(2)
        self.start_component(1, force_reregister=True)
        self.assertEqual([message[0] for message in old.receive()], [UNREGISTERED])

    def test_monitor_removes_nothing_from_a_component(self):
        component = self.start_component(2)
        component.subscribe("room")
        for node in (1, 2):
            monitor = self.connect(node, "monitor", MONITOR)
            procedure = self.call(monitor, "registration.lookup", "add")
            refusals = [
                self.call(monitor, "registration.remove_callee", procedure, component.session),
                self.call(monitor, "subscription.remove_subscriber", ROOM, component.session),
            ]
            self.assertEqual(refusals, ["denied", "denied"])
        self.assertEqual(component.receive(), [])

    def test_callee_on_a_starting_node_stays(self):
        self.start_callee(4)
        new = self.wamp_client(1)
        self.assertEqual(self.register(new, force_reregister=True), "wamp.error.procedure_already_exists")


class ProcedureTests(ClusterCase):
    def setUp(self):
        super().setUp()
        self.monitor = self.connect(1, "monitor", MONITOR)
        self.ann = self.connect(2, "ann")
        self.bob = self.connect(3, "bob")
        for client in (self.ann, self.bob):
            self.request(client, kinds.SUBSCRIBE, "room")

    def test_sessions_of_all_nodes_are_listed(self):
        self.assertCountEqual(self.call(self.monitor, "session.list"), [self.monitor.id, self.ann.id, self.bob.id])

    def test_remote_session_is_described(self):
        self.assertEqual(self.call(self.monitor, "session.get", self.ann.id)["authid"], "ann")

    def test_subscription_is_one_object(self):
        self.assertEqual(self.call(self.monitor, "subscription.list")["exact"], [ROOM])
        self.assertEqual(self.call(self.monitor, "subscription.match", "room"), [ROOM])
        self.assertEqual(self.call(self.monitor, "subscription.count_subscribers", ROOM), 2)
        self.assertCountEqual(
            self.call(self.monitor, "subscription.list_subscribers", ROOM), [self.ann.id, self.bob.id]
        )

    def test_remote_registration_is_found(self):
        self.request(self.ann, kinds.REGISTER, "add")
        id_ = self.call(self.monitor, "registration.lookup", "add")
        self.assertEqual(self.call(self.monitor, "registration.get", id_)["uri"], "add")
        self.assertEqual(self.call(self.monitor, "registration.list_callees", id_), [self.ann.id])

    def test_long_list_is_read_in_pages(self):
        self.patch(meta_directory, "PAGE_BYTES", 1)
        for user in ("carol", "dave"):
            self.connect(2, user)
        self.assertEqual(self.call(self.monitor, "session.count"), 5)

    def test_list_with_too_many_pages_fails(self):
        self.patch(meta_directory, "PAGE_BYTES", 1)
        self.patch(meta_directory, "PAGES_MAX", 1)
        self.connect(2, "carol")
        self.assertEqual(self.call(self.monitor, "session.count"), "limit")

    def test_silent_node_fails_the_call(self):
        self.cluster.transports[1].held.add(2)
        seq = self.monitor.send(kinds.PULL, "$wamp.session.count")
        self.cluster.settle(self.cluster.options.answer_s + 1)
        self.assertEqual(self.monitor.reply_to(seq).get(kinds.ERROR_NAME), "unavailable")

    def test_remote_session_is_killed(self):
        session = self.ann.connection.session
        self.assertEqual(self.call(self.monitor, "session.kill", self.ann.id), 1)
        self.assertTrue(session.ended)

    def test_kill_all_spares_the_caller(self):
        self.assertEqual(self.call(self.monitor, "session.kill_all"), 2)
        self.assertEqual(self.call(self.monitor, "session.list"), [self.monitor.id])

    def test_kill_needs_its_own_permission(self):
        self.assertEqual(self.call(self.ann, "session.kill", self.bob.id), "denied")

    def test_remote_subscriber_is_removed(self):
        callee = self.listeners[2].client()
        callee.send(SUBSCRIBE, 1, {}, "room")
        self.cluster.settle(0.1)
        self.assertIs(self.call(self.monitor, "subscription.remove_subscriber", ROOM, callee.session), True)
        self.assertEqual(self.call(self.monitor, "subscription.count_subscribers", ROOM), 2)

    def test_arguments_that_are_no_ids_find_nothing(self):
        for id_ in (None, "x", 2**64, -5, [1], 1.5):
            for procedure in ("session.get", "session.kill", "subscription.get", "subscription.list_subscribers"):
                self.assertEqual(self.call(self.monitor, procedure, id_), "application", (procedure, id_))

    def test_other_realms_are_out_of_reach(self):
        stranger = self.connect(1, "stranger", MONITOR, realm="other")
        self.assertEqual(self.call(stranger, "session.list"), [stranger.id])
        self.assertEqual(self.call(stranger, "subscription.list")["exact"], [])
        self.assertEqual(self.call(stranger, "session.kill_all"), 0)

    def answers_about_the_room(self, node, **lists):
        eve = self.connect(node, "eve", permit_from_lists({"call": ["**"], "subscribe": ["**"], **lists}))
        by_id = [
            self.call(eve, f"subscription.{name}", ROOM) for name in ("get", "list_subscribers", "count_subscribers")
        ]
        return [self.call(eve, "subscription.lookup", "room"), *by_id, self.call(eve, "session.get", self.ann.id)]

    def test_remote_data_is_hidden_without_presence(self):
        self.assertEqual(self.answers_about_the_room(1), [None, *["application"] * 4])

    def test_remote_data_is_shown_with_presence(self):
        answers = self.answers_about_the_room(1, presence=["room"])
        self.assertEqual((answers[0], answers[3], answers[4]["authid"]), (ROOM, 2, "ann"))

    def test_remote_sessions_need_presence_for_their_user(self):
        eve = self.connect(1, "eve", Permit(call=("**",), presence=("ann",)))
        self.assertEqual(self.call(eve, "session.list"), [eve.id, self.ann.id])

    def test_login_that_changes_during_a_call_decides(self):
        session = self.monitor.connection.session
        seq = self.monitor.send(kinds.PULL, "$wamp.session.list")
        session.identity = attrs.evolve(session.identity, permissions=Permissions(Permit(call=("**",))))
        self.cluster.settle()
        self.assertEqual(json.loads(self.monitor.reply_to(seq).body), [self.monitor.id])

    def test_call_fails_if_its_permission_is_lost_meanwhile(self):
        session = self.monitor.connection.session
        seq = self.monitor.send(kinds.PULL, "$wamp.registration.list")
        session.identity = attrs.evolve(session.identity, permissions=Permissions(Permit()))
        self.cluster.settle()
        self.assertEqual(self.monitor.reply_to(seq).get(kinds.ERROR_NAME), "denied")

    def test_webhook_data_of_a_remote_session_is_not_shown(self):
        session = self.ann.connection.session
        session.identity = attrs.evolve(session.identity, source="http:app", extra={"secret": 1})
        self.assertEqual(self.call(self.monitor, "session.get", self.ann.id)["authextra"], {})


class EventTests(ClusterCase):
    def setUp(self):
        super().setUp()
        self.ann = self.connect(2, "ann")
        self.bob = self.connect(3, "bob")

    def watch(self, permit=MONITOR, **hello):
        self.monitor = self.connect(1, "monitor", permit, **hello)
        for topic in TOPICS:
            self.assertEqual(self.request(self.monitor, kinds.SUBSCRIBE, topic).kind, kinds.REPLY)

    def events(self):
        self.cluster.settle(0.1)
        return [event.name.rpartition(".")[2] for event in self.monitor.receive(kinds.EVENT)]

    def events_of(self, client, kind, name="room"):
        client.send(kind, name)
        return self.events()

    def test_remote_session_joins_and_leaves(self):
        self.watch()
        self.connect(2, "carol").disconnect()
        self.assertEqual(self.events(), ["on_join", "on_leave"])

    def test_first_and_last_member_of_all_nodes_create_and_delete(self):
        self.watch()
        self.assertEqual(self.events_of(self.ann, kinds.SUBSCRIBE), ["on_create", "on_subscribe"])
        self.assertEqual(self.events_of(self.bob, kinds.SUBSCRIBE), ["on_subscribe"])
        self.assertEqual(self.events_of(self.monitor, kinds.SUBSCRIBE), ["on_subscribe"])
        self.assertEqual(self.events_of(self.ann, kinds.UNSUBSCRIBE), ["on_unsubscribe"])
        self.assertEqual(self.events_of(self.bob, kinds.UNSUBSCRIBE), ["on_unsubscribe"])
        self.assertEqual(self.events_of(self.monitor, kinds.UNSUBSCRIBE), ["on_unsubscribe", "on_delete"])

    def watch_migrating_subscriber(self):
        carol = MigratingClient(self.cluster, 2, "carol")
        self.request(carol.client, kinds.SUBSCRIBE, "room")
        self.watch()
        return carol

    def test_migration_is_not_reported(self):
        carol = self.watch_migrating_subscriber()
        self.events_of(carol.client, kinds.REGISTER)
        for node in (3, 1, 2):
            self.assertTrue(carol.migrate_to(node).resumed)
            self.assertEqual(self.events(), [])

    def test_migrated_session_remains_a_member(self):
        carol = self.watch_migrating_subscriber()
        carol.migrate_to(3)
        self.assertEqual(self.events_of(self.ann, kinds.SUBSCRIBE), ["on_subscribe"])
        self.assertEqual(self.events_of(self.ann, kinds.UNSUBSCRIBE), ["on_unsubscribe"])
        self.assertEqual(self.events_of(carol.client, kinds.UNSUBSCRIBE), ["on_unsubscribe", "on_delete"])

    def test_session_lost_in_migration_unsubscribes(self):
        carol = self.watch_migrating_subscriber()
        self.patch(IncomingMigration, "_arrive", lambda move, *_: move.fail(Unavailable("lost", temporary=False)))
        self.assertFalse(carol.migrate_to(3).resumed)
        self.assertCountEqual(self.events(), ["on_unsubscribe", "on_delete", "on_join"])

    def test_earlier_members_count(self):
        self.patch(meta_feeds, "BATCH_OBJECTS", 1)
        for channel in ("hall", "room"):
            self.request(self.ann, kinds.SUBSCRIBE, channel)
        self.watch()
        self.assertEqual(self.events_of(self.bob, kinds.SUBSCRIBE), ["on_subscribe"])

    def test_remote_registration_is_reported(self):
        self.watch()
        self.assertEqual(self.events_of(self.ann, kinds.REGISTER), ["on_create", "on_register"])
        self.assertEqual(self.events_of(self.ann, kinds.UNREGISTER), ["on_unregister", "on_delete"])

    def test_remote_events_are_filtered(self):
        self.watch(Permit(subscribe=("**",), presence=("hall",)))
        self.connect(2, "carol")
        self.assertEqual(self.events_of(self.ann, kinds.SUBSCRIBE, "room"), [])
        self.assertEqual(self.events_of(self.ann, kinds.SUBSCRIBE, "hall"), ["on_create", "on_subscribe"])

    def test_remote_events_stay_in_their_realm(self):
        self.watch(realm="other")
        self.request(self.connect(1, "second", MONITOR), kinds.SUBSCRIBE, "$wamp.subscription.on_create")
        self.assertEqual(self.events_of(self.ann, kinds.SUBSCRIBE), [])

    def test_reply_waits_until_the_other_nodes_record(self):
        monitor = self.connect(1, "monitor", MONITOR)
        self.cluster.transports[1].held.add(2)
        monitor.send(kinds.SUBSCRIBE, "$wamp.session.on_join")
        self.cluster.settle(meta_feeds.OPENING_S / 2)
        self.assertEqual(monitor.receive(), [])
        self.cluster.settle(meta_feeds.OPENING_S)
        self.assertEqual([reply.kind for reply in monitor.receive()], [kinds.REPLY])

    def test_events_continue_after_a_quiet_time(self):
        self.watch()
        self.cluster.settle(meta_feeds.ABANDONED_S + 2)
        self.assertEqual(self.events_of(self.ann, kinds.SUBSCRIBE), ["on_create", "on_subscribe"])

    def test_events_continue_after_a_partition(self):
        self.watch()
        self.cluster.partition(2)
        self.cluster.settle(0.1)
        self.cluster.join(2)
        self.cluster.settle(1.5)
        self.assertEqual(self.events_of(self.ann, kinds.SUBSCRIBE), ["on_create", "on_subscribe"])

    def test_feed_that_is_not_read_fast_enough_is_dropped(self):
        self.watch()
        self.patch(meta_feeds, "BACKLOG_BYTES_MAX", 1)
        self.ann.send(kinds.SUBSCRIBE, "room")
        self.assertIsNone(self.cluster.cores[2].hub.realm_observer)

    def test_nothing_is_observed_or_sent_once_the_subscriber_has_gone(self):
        self.watch()
        self.monitor.disconnect()
        self.cluster.settle(meta_feeds.HOLD_S + meta_feeds.ABANDONED_S + 2)
        self.assertEqual([core.hub.realm_observer for core in self.cluster.cores.values()], [None] * 4)

        before = self.count_requests()
        self.ann.send(kinds.SUBSCRIBE, "room")
        self.cluster.settle(2)
        self.assertEqual(self.count_requests(), before)


class EarlyEventTests(ClusterCase):
    """Node 1 confirms a subscription only when the others know of it, and node 3 is slow to hear of it."""

    def setUp(self):
        super().setUp()
        self.patch(broker, "EARLY_EVENTS_MAX", 2)
        self.publisher = self.connect(1, "bob")
        self.subscriber = self.listeners[1].client()
        self.cluster.settle()

    def publish_before_confirmation(self, *channels):
        slow_link = self.cluster.transports[1]
        slow_link.held.add(3)
        self.subscriber.send(SUBSCRIBE, 1, {"match": "prefix", "get_retained": True}, "state.")
        self.subscriber.node.door.turn()
        for channel in channels:
            self.request(self.publisher, kinds.PUBLISH, channel, "on")
        slow_link.held.clear()
        slow_link.carry(3)
        self.cluster.settle(0.1)

    def test_events_follow_the_confirmation(self):
        self.publish_before_confirmation("state.a", "state.b")
        confirmation, *events = self.subscriber.receive()
        self.assertEqual(confirmation[0], SUBSCRIBED)
        self.assertEqual([event[3]["topic"] for event in events], ["state.a", "state.b"])

    def test_client_is_disconnected_beyond_the_limit(self):
        self.publish_before_confirmation("state.a", "state.b", "state.c")
        self.assertEqual(self.subscriber.receive(), [])
        self.assertEqual(self.subscriber.closed, 1001)
