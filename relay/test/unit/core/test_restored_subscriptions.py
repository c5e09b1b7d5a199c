"""Tests that the reason for a subscription is kept and checked when its session is restored or migrates."""

from __future__ import annotations

import copy
import json

import attrs
import msgspec

from relay.core import channel_access
from relay.core.authorization import session_may
from relay.core.channel_access import NO_PERMISSIONS, SubscriptionGrant, grant_of
from relay.core.sessions.migration import outgoing
from relay.core.sessions.stored.persistence import CORE_PART, decode_core_state
from relay.errors import Denied
from relay.node.hooks import create_http_hooks, install_hooks
from relay.test.support.clusters.migration import RaceTestCase
from relay.test.support.clusters.stored_session_case import Qos2Case
from relay.test.support.fakes_app import FakeAgent
from relay.test.support.fixtures.channel_access import READER, ChannelAccessCase, Guard, access_config
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.mqtt import CONNACK, MqttNode, subscribe
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import kinds
from relay.wire.handshake import SubscribeOptions

FIELDS_IN_VERSION_0_4 = 7
SESSION_PRESENT = (CONNACK, 1, 0)
SERVER_UNAVAILABLE = (CONNACK, 0, 3)
INFOS = ({"name": "Änne", "tags": [1, None]}, "text", 7, 2**70, 1.5, True, [])


def install_hook(core):
    """Give a running core the subscribe hook, and return the agent that receives its requests."""
    agent = FakeAgent()
    core.hub.reconfigure(msgspec.structs.replace(core.hub.config, http_hooks=access_config().http_hooks))
    install_hooks(core.hub, core.sessions, create_http_hooks(core.hub, agent, agent))
    return agent


class RestartCase(ChannelAccessCase):
    def setUp(self):
        self.disk = FakeSessionStore()
        self.restart()

    def restart(self, at=0, **settings):
        self.start(**{"channels": [], **settings})
        self.disk = copy.deepcopy(self.disk)
        self.core.set_clock(at)
        self.core.hub.clock_watch.check()
        self.mqtt = MqttNode(self.disk, core=self.core)

    def log_in(self, permissions=None, **claims):
        self.device = self.mqtt.client(user="ann", password=token("ann", permissions, **claims).encode(), clean=False)

    def store_session(self, *filters, permissions=None, **approval):
        self.log_in(permissions)
        self.device.exchange(subscribe(1, *filters, options=1))
        while self.node.agent.asked:
            self.node.respond(**approval)
        self.device.lose()

    def downgrade_record(self):
        """Rewrite the stored session as version 0.4 wrote it, with each ``info`` as JSON within the options."""
        (record,) = self.disk.sessions.values()
        fields = msgspec.msgpack.decode(record.parts[CORE_PART])
        permit, _, subscriptions, _, _, credential, tokens, *_ = fields
        state = decode_core_state(record.parts[CORE_PART])
        for name, reason in state.reasons.items():
            if reason.expires_at is not None:  # Such an approval was disguised as a token.
                tokens[name] = {"permit": permit, "said": credential | {"expires_at": reason.expires_at}}
        for name, info in state.infos.items():
            subscriptions[name] = {"info": msgspec.Raw(info), **subscriptions[name]}
        record.parts[CORE_PART] = msgspec.msgpack.encode(fields[:FIELDS_IN_VERSION_0_4])

    def publish(self, *topics):
        sender = self.mqtt.connected("sender", user="bob", password=token("bob").encode())
        for topic in topics:
            sender.publish(topic, qos=1)

    def assert_continues_with(self, *topics):
        connack, *packets = self.device.receive()
        self.assertEqual(connack, SESSION_PRESENT)
        self.assertEqual(tuple(packet.topic for packet in packets), topics)

    def member_info(self):
        bob = self.connect("bob", channels=["private:1"])
        (member,) = json.loads(bob.reply_to(bob.send(kinds.PRESENCE, "private.1")).body)["members"]
        return member["info"]


class RecordedReasonTests(RestartCase):
    def test_hook_is_not_asked_again(self):
        self.store_session("private/1", "$share/g/private/2", body="welcome")
        self.restart()
        self.publish("private/1", "private/2")
        self.log_in()
        self.assert_continues_with("private/1", "private/2")

    def test_info_survives(self):
        for info in INFOS:
            self.setUp()
            self.store_session("private/1", info=info)
            self.publish("private/1")
            self.restart()
            self.log_in()
            self.assert_continues_with("private/1")
            self.assertEqual(self.member_info(), info)

    def test_meta_survives(self):
        for meta in ({"plan": "pro"}, {"id": 2**100}):
            self.log_in(meta=meta)
            self.device.lose()
            self.restart()
            (session,) = self.core.hub.sessions.values()
            self.assertEqual(session.identity.meta, meta)

    def test_end_time_survives(self):
        self.store_session("private/1", expires_in_s=100)
        self.restart(at=98)
        self.publish("private/1")
        self.core.pass_time(3)
        self.publish("private/1")
        self.log_in()
        self.assert_continues_with("private/1")

    def test_end_time_of_a_shared_subscription_survives(self):
        self.store_session("$share/g/private/1", expires_in_s=100)
        self.restart(at=98)
        self.log_in()
        self.publish("private/1")
        self.core.pass_time(3)
        self.publish("private/1")
        self.assert_continues_with("private/1")

    def test_shared_subscription_expires_while_the_node_is_down(self):
        self.store_session("$share/g/private/1", expires_in_s=100)
        self.store_session("$share/g/private/2", expires_in_s=200)
        self.restart(at=101)
        self.publish("private/1", "private/2")
        self.log_in()
        self.assert_continues_with("private/2")

    def test_shortened_approval_survives(self):
        self.store_session("private/1", expires_in_s=100)
        (session,) = self.core.hub.sessions.values()
        self.core.router.channels.grants.set(session, "private.1", SubscriptionGrant.approved(session, 10))
        self.mqtt.turn()
        self.restart(at=11)
        self.publish("private/1")
        self.log_in()
        self.assert_continues_with()

    def test_approval_expires_while_the_node_is_down(self):
        self.store_session("private/1", expires_in_s=100)
        self.restart(at=101)
        self.publish("private/1")
        self.log_in()
        self.assert_continues_with()

    def test_expiry_of_a_subscription_is_reported(self):
        for is_restarted in (False, True):
            self.setUp()
            self.store_session("private/1", expires_in_s=100)
            if is_restarted:
                self.restart(at=101)
            self.core.pass_time(101)
            self.assertEqual(self.core.hub.losses.counts["forbidden"], 1)

    def test_restored_approval_ends_with_the_permission(self):
        self.store_session("private/1", expires_in_s=100)
        self.restart()
        self.publish("private/1")
        self.log_in({})
        self.assert_continues_with()

    def test_new_deny_drops_the_queued_messages_of_a_pattern(self):
        self.store_session("room/+")
        self.publish("room/1", "room/staff")
        self.log_in(READER | {"deny": {"subscribe": ["room.staff"]}})
        self.assert_continues_with("room/1")

    def test_new_hook_ends_overlapping_patterns(self):
        self.restart(http_hooks=[])
        self.store_session("#", "$share/g/private/+")
        self.publish("news", "private/1")
        self.restart()
        self.publish("private/1")
        self.log_in()
        self.assert_continues_with("news")

    def test_messages_of_an_ended_pattern_stay_for_a_subscription_by_name(self):
        self.restart(http_hooks=[])
        self.store_session("#", "private/1")
        self.publish("private/1", "private/2")
        self.restart()
        self.log_in()
        self.node.respond()
        self.assert_continues_with("private/1")

    def subscriptions(self):
        (session,) = self.core.hub.sessions.values()
        return set(session.subscriptions)

    def test_subscription_ends_with_its_channel_rule(self):
        self.restart(channels=[{"pattern": "alerts", "subscribe_for": ["ann"]}])
        self.store_session("news", permissions={"subscribe": ["news"]})
        self.assertEqual(self.subscriptions(), {"alerts", "news"})
        self.restart()
        self.assertEqual(self.subscriptions(), {"news"})

    def test_membership_survives_in_both_formats(self):
        self.core.node.subscribe_user("default", "ann", "alerts")
        self.store_session("news", permissions={"subscribe": ["news"]})
        self.restart()
        self.assertEqual(self.subscriptions(), {"alerts", "news"})
        self.downgrade_record()
        self.restart()
        self.assertEqual(self.subscriptions(), {"alerts", "news"})


class ManySubscriptionsTests(RestartCase):
    def checks_for_return_with(self, count):
        """Return how often a subscription is examined when a session returns to a hook that refuses every other one."""
        self.setUp()
        self.restart(http_hooks=[])
        self.store_session(*(f"private/{number}" for number in range(count)))
        self.restart()
        examined = []

        def counting_grant_of(session, name):
            examined.append(name)
            return grant_of(session, name)

        patch = self.patch(channel_access, "grant_of", counting_grant_of)
        self.log_in()
        for number in range(count):
            self.node.respond(403 if number % 2 else 200)
        patch.restore()
        self.publish("private/0", "private/1")
        self.assert_continues_with("private/0")
        return len(examined)

    def test_work_grows_with_the_number_of_subscriptions(self):
        self.assertLess(self.checks_for_return_with(80), 5 * self.checks_for_return_with(20))


class NewHookTests(RestartCase):
    """The session subscribed to ``private/1`` before there was a hook."""

    filter = "private/1"

    def setUp(self):
        super().setUp()
        self.store_unapproved_session()
        self.restart()
        self.publish("private/1", "news")

    def store_unapproved_session(self):
        self.restart(http_hooks=[])
        self.store_session(self.filter, "news")

    def test_nothing_is_sent_before_the_answer(self):
        self.log_in()
        self.assertEqual(self.device.receive(), [])
        self.assertEqual(self.node.last_request()["name"], "private.1")

    def test_approval_delivers_everything(self):
        self.log_in()
        self.node.respond()
        self.assert_continues_with("private/1", "news")

    def test_rejection_ends_only_that_subscription(self):
        self.log_in()
        self.node.respond(403)
        self.publish("private/1")
        self.assert_continues_with("news")

    def test_rejected_messages_do_not_return_after_a_restart(self):
        self.log_in()
        self.device.lose()
        self.node.respond(403)
        self.mqtt.turn()
        self.restart()
        self.log_in()
        self.assert_continues_with("news")

    def test_nothing_is_lost_while_the_hook_is_down(self):
        self.log_in()
        self.node.respond(500)
        self.assertEqual(self.device.receive(), [SERVER_UNAVAILABLE])
        self.log_in()
        self.node.respond()
        self.assert_continues_with("private/1", "news")

    def test_second_restart_is_no_approval(self):
        self.restart()
        self.log_in()
        self.node.respond(403)
        self.assert_continues_with("news")

    def test_hook_is_not_asked_without_the_permission(self):
        self.log_in({"subscribe": ["news"]})
        self.assert_continues_with("news")

    def test_login_that_grants_the_channel_needs_no_approval(self):
        self.log_in(channels=["private:1"])
        self.assert_continues_with("private/1", "news")

    def test_late_approval_does_not_undo_a_rejection(self):
        self.log_in()
        self.log_in()
        self.node.respond(403)
        self.node.respond()
        self.publish("private/1")
        self.assert_continues_with("news")

    def test_session_that_ends_while_the_hook_decides_is_not_continued(self):
        self.log_in()
        (session,) = self.core.hub.realms["default"].users["ann"]
        self.core.sessions.end(session, "kicked")
        self.node.respond()
        self.assertEqual(self.device.receive(), [SERVER_UNAVAILABLE])

    def test_session_that_arrives_during_the_login_is_not_continued(self):
        self.patch(self.core.sessions, "find_continued", lambda *args: None)
        self.log_in()
        self.assertEqual(self.device.receive(), [SERVER_UNAVAILABLE])


class NewHookForGroupTests(NewHookTests):
    filter = "$share/g/private/1"


class NewPluginTests(RestartCase):
    """The session subscribed to ``private/1`` before a plugin guarded that."""

    def setUp(self):
        super().setUp()
        self.restart(http_hooks=[])
        self.store_session("private/1", "news")
        self.guard = Guard("private.*")
        self.restart(http_hooks=[], plugins=[self.guard])
        self.publish("private/1", "news")

    def test_approval_delivers_everything(self):
        self.log_in()
        self.assert_continues_with("private/1", "news")
        self.assertEqual(self.guard.asked, [("ann", "private.1")])

    def test_approval_survives_a_restart(self):
        self.log_in()
        self.device.lose()
        self.restart(http_hooks=[], plugins=[self.guard])
        self.log_in()
        self.assert_continues_with("private/1", "news")
        self.assertEqual(self.guard.asked, [("ann", "private.1")])

    def test_refusal_ends_only_that_subscription(self):
        def refuse(session):
            raise Denied("members only")

        self.guard.decide = refuse
        self.log_in()
        self.publish("private/1")
        self.assert_continues_with("news")

    def test_nothing_is_lost_while_the_hook_fails(self):
        self.guard.decide = lambda session: 1 / 0
        self.log_in()
        self.assertEqual(self.device.receive(), [SERVER_UNAVAILABLE])
        self.flushLoggedErrors(ZeroDivisionError)
        self.guard.decide = lambda session: None
        self.log_in()
        self.assert_continues_with("private/1", "news")

    def test_hook_sees_the_new_login_and_its_connection(self):
        seen = []
        self.guard.decide = lambda session: seen.append((session.identity.meta, session.peer.dialect))
        self.log_in(meta={"role": "staff"})
        ((meta, dialect),) = seen
        self.assertEqual(meta, {"role": "staff"})
        self.assertIn("mqtt", dialect)


class OldRecordTests(NewHookTests):
    def store_unapproved_session(self):
        self.store_session("private/1", "news")
        self.downgrade_record()

    def test_new_approval_sets_the_info(self):
        self.log_in()
        self.node.respond(info="new")
        self.assertEqual(self.member_info(), "new")

    def test_new_approval_sets_the_end_time(self):
        self.log_in()
        self.node.respond(expires_in_s=2)
        self.core.pass_time(3)
        self.publish("private/1")
        self.assert_continues_with("private/1", "news")


class OldExpiringRecordTests(OldRecordTests):
    def store_unapproved_session(self):
        self.store_session("private/1", "news", expires_in_s=5)
        self.downgrade_record()

    def test_messages_from_before_the_end_time_are_kept(self):
        self.core.pass_time(6)
        self.publish("private/1")
        self.log_in()
        self.assert_continues_with("private/1", "news")


class DamagedRecordTests(RestartCase):
    def test_json_in_the_options_is_recovered(self):
        for info in INFOS:
            self.setUp()
            self.store_session("info", "äinfo1" * 9, "private/1", *"abcdefghijklmnop", "private/2", info=info)
            self.publish("private/1")
            self.downgrade_record()
            self.restart()
            self.log_in(channels=["private:1", "private:2"])
            self.assert_continues_with("private/1")
            self.assertEqual(self.member_info(), info)


class PendingSubscriberTests(RestartCase):
    def test_login_that_granted_the_channel_leaves_no_approval_behind(self):
        self.restart(http_hooks=[])
        self.store_session("private/1")
        self.restart()
        self.log_in(channels=["private:1"])
        (session,) = self.core.hub.sessions.values()
        self.core.sessions.replace_identity(session, attrs.evolve(session.identity, granted_channels=()))
        self.publish("private/1")
        self.assert_continues_with()

    def test_it_lacks_the_permissions_of_a_subscriber(self):
        self.restart(http_hooks=[])
        self.store_session("private/1", "news", permissions=READER | {"as_subscriber": {"publish": ["**"]}})
        self.restart()
        (session,) = self.core.hub.sessions.values()
        self.assertTrue(session_may(session, "publish", "channel", "news"))
        self.assertFalse(session_may(session, "publish", "channel", "private.1"))


class MigrationTests(RaceTestCase):
    def setUp(self):
        super().setUp()
        self.agents = {node: install_hook(core) for node, core in self.all.cores.items()}

    def answer(self, node, status=200, **response):
        self.agents[node].answer(status, json.dumps(response).encode())
        self.all.settle(0.1)

    def subscribe(self, **response):
        self.ann.client.send(kinds.SUBSCRIBE, "private.1")
        self.answer(1, **response)

    def publish(self, body):
        self.ask(self.bob, kinds.PUBLISH, "private.1", body)

    def arrive_without_approval(self):
        self.patch(outgoing, "dump_reasons", lambda session: {})
        self.subscribe()
        self.ann.disconnect()
        self.publish(b"queued")
        self.start_resume(2)
        self.all.settle(0.5)
        self.assertEqual(self.ann.client.inbox, [])

    def test_approval_keeps_its_end_time(self):
        self.subscribe(expires_in_s=3)
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.publish(b"before")
        self.all.settle(4)
        self.publish(b"after")
        self.assertEqual(self.ann.bodies(), [b"before"])

    def test_shared_subscription_keeps_its_end_time(self):
        self.ann.client.send(kinds.SUBSCRIBE, "$group.g.private.1")
        self.answer(1, expires_in_s=3)
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.publish(b"before")
        self.all.settle(4)
        self.publish(b"after")
        self.assertEqual(self.ann.bodies(), [b"before"])

    def test_approval_keeps_its_info(self):
        self.subscribe(info={"name": "Ann"})
        self.ann.migrate_to(2)
        (member,) = json.loads(self.ask(self.ann.client, kinds.PRESENCE, "private.1").body)["members"]
        self.assertEqual(member["info"], {"name": "Ann"})

    def test_channel_token_needs_no_approval(self):
        self.subscribe_with_token(channel="private.1")
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.publish(b"after")
        self.assertEqual(self.ann.bodies(), [b"after"])

    def test_login_token_does_not_replace_a_new_hook(self):
        self.subscribe_with_token(channel="")
        self.ann.disconnect()
        self.start_resume(2)
        self.all.settle(0.5)
        self.answer(2, 403)
        self.publish(b"after")
        self.assertEqual(self.ann.bodies(), [])

    def subscribe_with_token(self, channel):
        session = self.ann.client.connection.session
        grant = SubscriptionGrant.of(attrs.evolve(session.identity, channel=channel), "private.1")
        self.all.cores[1].router.channels.subscribe(session, "private.1", SubscribeOptions(), grant=grant)

    def test_membership_that_the_new_node_lacks_does_not_outlast_the_permission(self):
        self.all.cores[1].sessions.memberships.join("default", "ann", "alerts", "")
        self.ann.migrate_to(2)
        session = self.ann.client.connection.session
        self.assertIn("alerts", session.subscriptions)
        self.all.cores[2].sessions.replace_identity(session, attrs.evolve(session.identity, permissions=NO_PERMISSIONS))
        self.assertNotIn("alerts", session.subscriptions)

    def test_approval_keeps_its_user(self):
        self.subscribe()
        self.ann.migrate_to(2)
        self.all.cores[2].node.bind(self.ann.client.connection.session, "banned")
        self.publish(b"after")
        self.assertEqual(self.ann.bodies(), [])

    def test_session_without_approval_is_rejected(self):
        self.arrive_without_approval()
        self.answer(2, 403)
        self.assertEqual(self.resumed(self.ann.client), [True])
        self.assertEqual([message.kind for message in self.ann.read()], [kinds.UNSUBSCRIBE])

    def test_session_without_approval_waits_for_a_failing_hook(self):
        self.arrive_without_approval()
        self.answer(2, 500)
        self.assertEqual(self.ann.client.goodbye().reason, kinds.UNAVAILABLE)
        self.start_resume(3)
        self.all.settle(0.5)
        self.answer(3)
        self.assertEqual(self.ann.bodies(), [b"queued"])


class AdoptionTests(Qos2Case):
    """A node with the hook continues an MQTT session from a node without it."""

    def continue_session(self, status):
        for node in self.all.cores:
            self.all.share_journal(node)
        self.listen("private/1", "plain/a")
        install_hook(self.all.cores[2])
        agent = install_hook(self.all.cores[3])
        self.all.kill(1)
        self.send(b"private", topic="private/1")
        self.send(b"open")

        self.ann = MqttNode(core=self.all.cores[3]).client("ann", clean=False)
        self.all.until(lambda: agent.asked)
        self.all.run(0.5)
        agent.answer(status)
        connack, *packets = self.all.until(self.ann.receive)
        self.assertEqual(connack, SESSION_PRESENT)
        self.receive(packets + self.exchange(self.ann))

    def test_hook_is_not_asked_about_a_pattern_that_migrates(self):
        self.listen("private/+")
        agent = install_hook(self.all.cores[3])
        self.ann.lose()
        self.send(b"queued", topic="private/1")
        self.reconnect()
        self.assertEqual(agent.seen, [])
        self.assertEqual(self.delivered, [])

    def test_approval(self):
        self.continue_session(200)
        self.assertEqual(self.delivered, [b"private", b"open"])

    def test_rejection(self):
        self.continue_session(403)
        self.assertEqual(self.delivered, [b"open"])


class ForgottenMembershipTests(RestartCase):
    """``alerts`` comes from a membership and ``tips`` from a plugin."""

    def setUp(self):
        super().setUp()
        self.core.node.subscribe_user("default", "ann", "alerts")
        self.log_in({})
        (session,) = self.core.hub.sessions.values()
        self.core.node.subscribe(session, "tips")
        self.device.lose()

    def assert_returns_to(self, *topics):
        self.log_in({})
        (session,) = self.core.hub.sessions.values()
        self.assertEqual(set(session.subscriptions), set(topics))

    def test_restart_is_no_removal(self):
        self.restart()
        self.assert_returns_to("alerts", "tips")

    def test_it_can_be_removed_after_a_restart(self):
        self.restart()
        self.assertTrue(self.core.node.unsubscribe_user("default", "ann", "alerts"))
        self.assertFalse(self.core.node.unsubscribe_user("default", "ann", "tips"))
        self.assert_returns_to("tips")

    def test_it_ends_if_the_user_directory_lacks_it(self):
        self.restart()
        self.core.sessions.memberships.directory_realms.add("default")
        self.assert_returns_to("tips")

    def test_its_queued_messages_are_dropped(self):
        self.store_session("alerts", "news")
        self.log_in()
        self.device.lose()
        self.restart()
        self.core.sessions.memberships.directory_realms.add("default")
        self.publish("alerts", "news")
        self.log_in()
        self.assert_continues_with("news")

    def test_it_survives_an_outage_of_the_directory(self):
        self.restart()
        self.core.sessions.memberships.directory_realms.add("default")
        self.core.sessions.memberships.unread_users.add(("default", "ann"))
        self.log_in({})
        (session,) = self.core.hub.sessions.values()
        self.assertIsNone(session.peer)
        self.assertIn("alerts", session.subscriptions)

    def test_directory_of_another_realm_does_not_decide(self):
        self.restart()
        self.core.sessions.memberships.directory_realms.add("other")
        self.assert_returns_to("alerts", "tips")


class AdoptedMembershipTests(Qos2Case):
    """The node of a member's session has failed, so that the session exists only in storage."""

    def setUp(self):
        super().setUp()
        for node, core in self.all.cores.items():
            self.all.share_journal(node)
            core.sessions.memberships.join("default", "ann", "alerts", "")
        self.exchange(self.connected(1, "ann", user="ann", clean=False), subscribe(1, "plain/a", options=2))
        self.all.kill(1)
        self.memberships = self.all.cores[3].sessions.memberships

    def subscriptions_after_login(self):
        self.reconnect(user="ann")
        (session,) = self.all.cores[3].hub.realms["default"].users["ann"]
        return set(session.subscriptions)

    def test_membership_continues(self):
        self.assertEqual(self.subscriptions_after_login(), {"alerts", "plain.a"})

    def test_removed_membership_ends(self):
        for core in self.all.cores.values():
            core.sessions.memberships.leave("default", "ann", "alerts")
        self.assertEqual(self.subscriptions_after_login(), {"plain.a"})

    def test_node_catches_up_before_it_decides(self):
        async def catch_up():
            self.memberships.join("default", "ann", "alerts", "")

        self.memberships.leave("default", "ann", "alerts")
        self.patch(self.all.cores[3].hub.shared_tables, "synchronize", catch_up)
        self.assertEqual(self.subscriptions_after_login(), {"alerts", "plain.a"})
