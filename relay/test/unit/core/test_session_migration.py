"""Tests that sessions migrate between nodes without losing or duplicating messages, and that calls complete."""

from __future__ import annotations

import gc
from typing import Any

import attrs

from relay import errors
from relay.config import ChannelRule, Config
from relay.config.auth import Permit
from relay.config.history import ChannelHistory
from relay.config.queues import QueueRule
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.presence import batches as presence_batches
from relay.core.rpc.remote_calls import OutboundRemoteCall
from relay.core.sessions.migration import handover, presence
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.core.sessions.migration.outgoing import OutgoingMigration
from relay.core.sessions.migration.pending_calls import LINGER_S
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.clusters.migration import MigratingClient, migrations_of
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.links import capture_log_lines
from relay.test.support.fixtures.mqtt import (
    CONFIG,
    PUBREC,
    PUBREL,
    MqttClient,
    MqttNode,
    Published,
    ack,
    publish,
    subscribe,
)
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import internode, kinds
from relay.wire.handshake import Member, Members, Resume, Welcome, read, write
from relay.wire.message import Message


class MoveTests(MessageTestCase):
    """Three nodes. Ann starts on node 1 and migrates; Bob stays on node 2, and Eve on node 3."""

    def setUp(self):
        self.cluster()
        self.ann = MigratingClient(self.all, 1, "ann")
        self.bob = self.all.connect(2, "bob")
        self.eve = self.all.connect(3, "eve")

    def sessions(self) -> list[int]:
        """Return the number of sessions on each node."""
        return [len(core.hub.sessions) for core in self.all.cores.values()]

    def test_migration_leaves_no_cycles_or_cached_targets(self):
        """A node runs its garbage collector too rarely to rely on it."""
        gc.collect()
        gc.freeze()
        self.addCleanup(gc.unfreeze)
        self.addCleanup(gc.enable)
        gc.disable()

        self.ask(self.eve, kinds.REGISTER, "p")
        targets = []
        for node in (2, 1, 2, 1, 2, 1):
            self.assertTrue(self.ann.migrate_to(node).resumed)
            seq = self.ann.client.send(kinds.PULL, "p")
            self.all.settle()
            self.eve.send(kinds.REPLY, seq=self.eve.receive(kinds.PULL)[0].seq)
            self.all.settle()
            self.assertEqual(self.ann.client.reply_to(seq).kind, kinds.REPLY)
            targets.append(sum(len(node.inbound._targets) for node in self.all.messages.values()))

        self.all.settle(3 * LINGER_S)
        self.assertEqual(
            [
                instance
                for instance in gc.get_objects()
                if issubclass(type(instance), OutboundRemoteCall | IncomingMigration | OutgoingMigration)
            ],
            [],
        )
        self.assertEqual(targets[-1], targets[2])

    def test_migrated_session_keeps_subscriptions_and_messages(self):
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ann.disconnect()
        self.ask(self.bob, kinds.PUBLISH, "room", b"1")
        welcome = self.ann.resume_on(2)
        self.assertTrue(welcome.resumed)
        self.assertEqual((welcome.session, welcome.user), (self.ann.welcome.session, "ann"))
        self.assertEqual(self.sessions(), [0, 2, 1])

        for number, guest in enumerate((self.bob, self.eve), 2):
            answer = self.ask(guest, kinds.PUBLISH, "room", b"%d" % number)
            self.assertEqual(answer.get(kinds.REACHED), 1)
        self.assertEqual(self.ann.bodies(), [b"1", b"2", b"3"])

    def test_migration_waits_for_pending_subscriptions(self):
        core = self.all.cores[1]
        self.ask(self.all.connect(1, "zoe"), kinds.PUBLISH, "room", b"old", flags=kinds.RETAINED)
        callbacks: list[Any] = []
        self.patch(core.router.presence, "query_other_nodes", lambda *args, done, **more: callbacks.append(done))
        self.ann.client.send(kinds.SUBSCRIBE, "room", {"presence": True, "retained": True})
        self.ann.client.send(kinds.SUBSCRIBE, "other")
        self.all.settle(0.1)
        self.assertEqual(len(callbacks), 1)

        self.ann.disconnect()
        self.all.clock.callLater(0.5, lambda: callbacks[0](tuple, 0))
        self.assertTrue(self.ann.resume_on(2).resumed)
        self.assertEqual(self.ann.bodies(), [b"old"])

    def test_session_migrates_from_unnoticed_disconnect(self):
        self.assertTrue(self.ann.migrate_to(3, noticed=False).resumed)
        self.assertEqual(self.ann.old.goodbye().reason, kinds.REPLACED)
        self.assertEqual(self.sessions(), [0, 1, 2])

    def test_repeated_migrations_lose_nothing(self):
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ask(self.ann.client, kinds.SUBSCRIBE, "other.*")
        home = self.all.connect(1, "zoe")
        sent: dict[bytes, int] = {}

        def publish() -> None:
            for name, guest in ((b"bob", self.bob), (b"eve", self.eve), (b"zoe", home)):
                sent[name] = number = sent.get(name, 0) + 1
                if number % 3 == 0:
                    guest.send(kinds.PUSH, "hi", b"%b %d" % (name, number), seq=0, user="ann")
                else:
                    guest.send(kinds.PUBLISH, ("room", "other.1")[number % 3 - 1], b"%b %d" % (name, number), seq=0)
            if sum(sent.values()) < 3000:
                self.all.clock.callLater(0, publish)

        self.all.clock.callLater(0, publish)
        for node in (2, 3, 1, 2, 1, 3):
            self.assertTrue(self.ann.migrate_to(node).resumed)
        self.all.settle(20.0)

        self.assertEqual(sent[b"bob"], 1000)
        got: dict[bytes, list[int]] = {name: [] for name in sent}
        for body in self.ann.bodies():
            name, number = body.split()
            got[name].append(int(number))
        for name, numbers in got.items():
            self.assertEqual(numbers, list(range(1, 1001)), name)

    def test_outgoing_calls_complete_after_migration(self):
        self.ask(self.bob, kinds.REGISTER, "work")
        calls = [self.ann.client.send(kinds.PULL, "work", b"%d" % number) for number in range(3)]
        self.all.settle()
        received_calls = self.bob.receive(kinds.PULL)

        self.ann.disconnect()
        self.bob.send(kinds.REPLY, "", b"half", seq=received_calls[0].seq, flags=kinds.MORE)
        self.assertTrue(self.ann.resume_on(3).resumed)
        self.bob.send(kinds.REPLY, "", b"whole", seq=received_calls[0].seq)
        self.bob.send(kinds.ERROR, "", b"no", seq=received_calls[1].seq)
        self.all.settle()
        self.assertEqual(
            [(message.kind, message.seq, message.body) for message in self.ann.read()],
            [(kinds.REPLY, calls[0], b"half"), (kinds.REPLY, calls[0], b"whole"), (kinds.ERROR, calls[1], b"no")],
        )

        self.ann.client.send(kinds.CANCEL, seq=calls[2])
        self.all.settle()
        self.assertEqual([message.seq for message in self.bob.receive(kinds.CANCEL)], [received_calls[2].seq])
        self.assertEqual([(message.kind, message.seq) for message in self.ann.read()], [(kinds.ERROR, calls[2])])

        self.all.settle(6.0)
        self.assertEqual([len(migrations_of(core).departed) for core in self.all.cores.values()], [0, 0, 0])
        self.assertEqual([len(node.remote_nodes.calls) for node in self.all.messages.values()], [0, 0, 0])

    def test_incoming_calls_follow_session(self):
        self.ask(self.ann.client, kinds.REGISTER, "work")
        calls = [guest.send(kinds.PULL, "work", b"?") for guest in (self.bob, self.eve)]
        self.all.settle()
        received_calls = [message for message in self.ann.read() if message.kind == kinds.PULL]

        self.assertTrue(self.ann.migrate_to(2, noticed=False).resumed)
        for call in received_calls:
            self.ann.client.send(kinds.REPLY, "", b"!", seq=call.seq)
        self.all.settle()
        self.assertEqual([self.bob.reply_to(calls[0]).body, self.eve.reply_to(calls[1]).body], [b"!", b"!"])

        seq = self.eve.send(kinds.PULL, "work", b"again")
        self.all.settle()
        (again,) = self.ann.read()
        self.ann.client.send(kinds.REPLY, "", b"yes", seq=again.seq)
        self.all.settle()
        self.assertEqual(self.eve.reply_to(seq).body, b"yes")

    def test_session_survives_later_death_of_old_node(self):
        self.ask(self.eve, kinds.REGISTER, "work")
        seq = self.ann.client.send(kinds.PULL, "work", b"?")
        self.all.settle()
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.all.kill(1)
        self.all.settle()
        (lost,) = self.ann.read()
        self.assertEqual((lost.seq, lost.get(kinds.ERROR_CODE)), (seq, errors.ProviderLost.code))
        self.assertTrue(self.ann.migrate_to(3).resumed)  # by its id alone nobody would find it

    def test_dead_old_node_means_new_session(self):
        self.ann.disconnect()
        self.all.kill(1)
        welcome = self.ann.resume_on(2)
        self.assertEqual((welcome.resumed, welcome.session == self.ann.welcome.session), (False, False))

    def test_old_node_death_leaves_no_partial_state(self):
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ann.disconnect()
        self.all.transports[3].held.add(1)  # so it waits for a mark
        self.all.clock.callLater(0.02, self.all.kill, 1)
        welcome = self.ann.resume_on(2)
        self.assertFalse(welcome.resumed)
        self.assertEqual(len(self.all.cores[2].hub.sessions), 2)
        self.assertEqual(self.ask(self.bob, kinds.PUBLISH, "room", b"1").get(kinds.REACHED), 0)

    def test_client_returns_to_old_node_if_new_one_dies(self):
        self.ann.disconnect()
        self.all.transports[3].held.add(1)
        self.all.clock.callLater(0.02, self.all.kill, 2)
        self.ann.client = FakeClient(self.all.cores[2])
        resume = Resume(self.ann.welcome.session, self.ann.welcome.secret, self.ann.received)
        self.ann.client.send(kinds.HELLO, "", {"features": ["resume"], "resume": resume}, seq=0)
        self.all.settle(0.1)
        self.all.transports[3].held.clear()
        self.assertTrue(self.ann.resume_on(1).resumed)

    def test_wrong_secret_does_not_migrate_session(self):
        self.ann.disconnect()
        self.ann.welcome = Welcome(session=self.ann.welcome.session, secret="guessed", version="1", node="n")
        self.assertFalse(self.ann.resume_on(2).resumed)
        self.assertEqual(self.sessions(), [1, 2, 1])

    def test_watchers_see_no_leave_or_join(self):
        info = {"colour": "red"}
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room", {"info": info})
        before = self.ask(self.eve, kinds.SUBSCRIBE, "room", {"presence": True}).body
        self.ask(self.bob, kinds.SUBSCRIBE, "room", {"presence": True})
        for guest in (self.eve, self.bob):
            guest.inbox.clear()

        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.all.kill(1)
        self.all.settle(15.0)
        for guest in (self.eve, self.bob):
            self.assertEqual(guest.receive(kinds.JOINED, kinds.LEFT, kinds.VACATED, kinds.OCCUPIED), [])
        after = self.ask(self.eve, kinds.PRESENCE, "room").body
        member = next(entry for entry in read(Message(0, "", before, kinds.JSON), dict)["presence"] if "info" in entry)
        self.assertIn(member, read(Message(0, "", after, kinds.JSON), dict)["members"])

        self.ann.client.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL}, seq=0)
        self.all.settle(30.0)
        self.assertEqual([len(guest.receive(kinds.LEFT)) for guest in (self.eve, self.bob)], [1, 1])

    def test_migrating_watcher_sees_member_leave(self):
        phone = self.all.connect(2, "bob", device="phone")
        self.ask(phone, kinds.SUBSCRIBE, "room")
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room", {"presence": True})
        self.ann.disconnect()
        link = self.all.transports[2]
        clock = self.all.clock
        link.held.add(3)  # so that node 3 does not mark the moment yet

        def mark() -> None:
            link.held.clear()
            link.carry(3)

        hello = {"user": "bob", "device": "phone"}
        clock.callLater(0.01, lambda: FakeClient(self.all.cores[3]).send(kinds.HELLO, "", hello, seq=0))
        clock.callLater(0.03, mark)
        self.assertTrue(self.ann.resume_on(2).resumed)
        self.assertEqual(phone.goodbye().reason, kinds.REPLACED)
        self.ann.read()
        left = [message for message in self.ann.arrived if message.kind == kinds.LEFT]
        self.assertEqual([message.name for message in left], ["room"])

    def changes(self) -> set[tuple[int, str]]:
        """Return the joins and leaves that Ann has seen."""
        self.ann.read()
        events = [message for message in self.ann.arrived if message.kind in (kinds.JOINED, kinds.LEFT)]
        return {(message.kind, read(message, Member).user) for message in events}

    def test_watcher_catches_up_after_leaving_unlinked_node(self):
        zoe = self.all.connect(3, "zoe")
        self.ask(zoe, kinds.SUBSCRIBE, "room")
        self.ask(self.bob, kinds.SUBSCRIBE, "room")
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room", {"presence": True})

        self.all.transports[1].cut(3)
        self.all.transports[3].cut(1)
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        self.ask(zoe, kinds.UNSUBSCRIBE, "room")
        self.assertEqual(self.changes(), set())

        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.all.settle(0.1)
        self.assertEqual(self.changes(), {(kinds.JOINED, "eve"), (kinds.LEFT, "zoe")})

    def test_migrating_watcher_gets_each_batched_event_once(self):
        self.patch(presence_batches, "WATCHERS_MIN", 1)
        for client in (self.bob, self.eve, self.ann.client):
            self.ask(client, kinds.SUBSCRIBE, "room", {"presence": True})
        users = [f"u{number:02}" for number in range(60)]
        clients = [self.all.connect(1 + number % 3, user) for number, user in enumerate(users)]
        for number, client in enumerate(clients):
            self.all.clock.callLater(number / 200, client.send, kinds.SUBSCRIBE, "room")

        self.all.settle(0.02)
        for node in (3, 2, 1):
            self.assertTrue(self.ann.migrate_to(node).resumed)
        self.all.settle(1.0)
        self.ann.read()
        joined = [read(message, Member).user for message in self.ann.arrived if message.kind == kinds.JOINED]
        self.assertEqual(sorted(joined), users)

    def test_watchers_list_includes_changes_during_migration(self):
        ann, bob, eve = map(Member, ("ann", "bob", "eve"))
        own = [write(kinds.JOINED, eve, 0, "room"), write(kinds.LEFT, ann, 0, "room"), write(kinds.JOINED, bob, 0, "x")]
        seen = {"room": Members(2, (ann, bob)), "large": Members(2, (ann,))}
        known = presence.index_members(seen)
        for event in own:
            presence.apply_if_new(known, event)
        self.assertEqual(known, {"room": {"bob": bob, "eve": eve}})

    def test_a_member_dies_later(self):
        """The watcher learns that a member's node has died, although its new node had no watchers before."""
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room", {"presence": True})
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.all.settle(0.1)
        self.assertEqual(self.changes(), set())

        self.all.kill(3)
        self.all.settle(15.0)
        self.assertEqual(self.changes(), {(kinds.LEFT, "eve")})

    def test_shared_subscription_delivers_once_during_migration(self):
        self.ask(self.ann.client, kinds.SUBSCRIBE, "$group.all.jobs")
        for number in range(300):
            self.all.clock.callLater(number / 1000, self.bob.send, kinds.PUBLISH, "jobs", b"%d" % number, seq=0)
        for node in (3, 2, 1):
            self.assertTrue(self.ann.migrate_to(node).resumed)
        self.all.settle(1.0)
        self.assertEqual(sorted(map(int, self.ann.bodies())), list(range(300)))

    def test_pending_publications_are_acknowledged_on_new_node(self):
        self.cluster(config=Config(channels=(ChannelRule(pattern="kept.*", history=ChannelHistory(kind="durable")),)))
        ann = MigratingClient(self.all, 1, "ann")
        bob = self.all.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "kept.1")
        seq = ann.client.send(kinds.PUBLISH, "kept.1", b"x")
        self.assertTrue(ann.migrate_to(3).resumed)
        self.assertEqual(ann.read(), [])

        for _ in range(3):
            for core in self.all.cores.values():
                core.store()
            self.all.settle()
        (answer,) = ann.read()
        self.assertEqual((answer.kind, answer.seq, answer.get(kinds.REACHED)), (kinds.REPLY, seq, 1))
        self.assertEqual(self.bodies(bob, kinds.EVENT), [b"x"])

    def test_new_device_session_ends_migrated_one(self):
        phone = MigratingClient(self.all, 1, "zoe", device="phone")
        self.assertTrue(phone.migrate_to(2).resumed)
        MigratingClient(self.all, 3, "zoe", device="phone")
        self.assertEqual(phone.client.goodbye().reason, kinds.REPLACED)
        self.assertFalse(phone.resume_on(1).resumed)

    def test_all_session_state_is_migrated(self):
        core = self.all.cores[1]
        permit = Permit(publish=("a.*",), subscribe=("**",), register=("**",))
        identity = Identity(
            "zoe",
            "default",
            permissions_for(permit, "zoe"),
            "token",
            ("news",),
            core.hub.unix_time() + 30,
            "t1",
            "phone",
            True,
            5.0,
            "reader",
            "backend",
            {"a": [1]},
        )
        core.identify = lambda hello, peer: identity
        zoe = MigratingClient(self.all, 1, "zoe")
        self.ask(zoe.client, kinds.REGISTER, "work", {"policy": "weighted", "weight": 3, "concurrency": 2})
        before = core.hub.sessions[zoe.welcome.session]

        self.assertTrue(zoe.migrate_to(2).resumed)
        after = self.all.cores[2].hub.sessions[zoe.welcome.session]
        for field in attrs.fields(Identity):
            if field.name != "permissions":
                self.assertEqual(getattr(after.identity, field.name), getattr(identity, field.name), field.name)
        self.assertEqual(after.identity.permissions.permit, identity.permissions.permit)
        self.assertEqual((after.device, after.started_at), (before.device, before.started_at))
        offer = after.registrations["work"]
        self.assertEqual((offer.procedure.policy, offer.weight, offer.pending_max), ("weighted", 3, 2))

        self.all.settle(35.0)
        self.assertEqual(zoe.client.goodbye().reason, kinds.EXPIRED)

    def test_migrations_over_limit_wait_their_turn(self):
        clients = [MigratingClient(self.all, 1, f"user{number}") for number in range(5)]
        for node in self.all.cores.values():
            limits = node.config.limits.__class__(moving_sessions_max=2)
            node.hub.reconfigure(node.config.__class__(limits=limits))
        arriving = migrations_of(self.all.cores[2]).arriving
        concurrent: list[int] = []
        for number in range(100):
            self.all.clock.callLater(number / 1000, lambda: concurrent.append(len(arriving)))

        for client in clients:
            client.disconnect()
            client.client = FakeClient(self.all.cores[2])
            resume = Resume(client.welcome.session, client.welcome.secret, client.received)
            client.client.send(kinds.HELLO, "", {"features": ["resume"], "resume": resume}, seq=0)
        self.all.settle(1.0)
        self.assertEqual(max(concurrent), 2)
        for client in clients:
            self.assertTrue(read(client.client.inbox[0], Welcome).resumed)

    def test_stopping_node_hands_over_its_sessions(self):
        others = [MigratingClient(self.all, 1, f"user{number}") for number in range(4)]
        for client in (self.ann, *others):
            self.ask(client.client, kinds.SUBSCRIBE, "room")
            client.disconnect()

        left = migrations_of(self.all.cores[1]).hand_over(4.0)
        self.assertTrue(self.ann.resume_on(2).resumed)
        self.all.settle(0.4)
        self.assertEqual(self.sessions(), [4, 2, 1])
        self.all.settle(0.9)
        self.assertEqual(self.successResultOf(left), 0)
        self.assertEqual(self.sessions(), [0, 4, 3])

        self.all.kill(1)
        self.all.settle()
        self.ask(self.bob, kinds.PUBLISH, "room", b"x")
        for client in others:
            self.assertTrue(client.resume_on(2).resumed)
            self.assertEqual(client.bodies(), [b"x"])

    def test_slowly_returning_clients_do_not_use_up_the_time_for_a_handover(self):
        clients = [MigratingClient(self.all, 1, f"user{number}") for number in range(40)]
        for client in (self.ann, *clients):
            client.disconnect()

        left = migrations_of(self.all.cores[1]).hand_over(4.0, within_s=4.0)
        for client in clients[:20]:
            self.assertTrue(client.resume_on(2).resumed)
            self.all.settle(0.25)

        self.assertEqual(self.successResultOf(left), 0)

    def test_stopping_node_stays_while_forwarded_calls_are_finishing(self):
        providers = [MigratingClient(self.all, 1, f"user{number}") for number in range(4)]
        for number, provider in enumerate(providers):
            self.ask(provider.client, kinds.REGISTER, f"work{number}")
            self.bob.send(kinds.PULL, f"work{number}", b"?")
            self.all.settle()
            provider.migrate_to(2, noticed=False)
        self.ann.migrate_to(2)

        left = migrations_of(self.all.cores[1]).hand_over(1.0)
        for provider in providers:
            self.all.settle(0.6)
            self.assertNoResult(left)
            provider.client.send(kinds.REPLY, "", b"!", seq=provider.arrived[-1].seq)
        self.all.settle(0.6)

        self.assertEqual(self.successResultOf(left), 0)
        self.assertEqual(len(self.bob.receive(kinds.REPLY)), 4)

    def test_declined_offer_is_repeated_at_the_limit_of_offers(self):
        self.patch(handover, "OFFERED_MAX", 1)
        self.ann.disconnect()
        migrations_of(self.all.cores[2]).hand_over(4.0)  # A stopping node declines offers.

        left = migrations_of(self.all.cores[1]).hand_over(4.0)
        self.all.settle(5.0)

        self.assertEqual(self.successResultOf(left), 0)

    def test_calls_wait_for_drained_session(self):
        self.ask(self.ann.client, kinds.REGISTER, "work")
        calls = [self.bob.send(kinds.PULL, "work", b"1")]
        self.all.settle()
        first_call = self.ann.read()[-1]

        self.ann.client.connection.close(kinds.DRAIN, "the node is stopping")
        calls += [guest.send(kinds.PULL, "work", b"2") for guest in (self.bob, self.eve)]
        self.all.settle()
        self.assertTrue(self.ann.resume_on(2).resumed)
        for call in (first_call, *self.ann.read()):
            self.ann.client.send(kinds.REPLY, "", b"!", seq=call.seq)
        self.all.settle(0.3)
        self.assertEqual([self.bob.reply_to(calls[0]).body, self.bob.reply_to(calls[1]).body], [b"!", b"!"])
        self.assertEqual(self.eve.reply_to(calls[2]).body, b"!")

    def test_calls_fail_if_client_does_not_return(self):
        self.ask(self.ann.client, kinds.REGISTER, "work")
        calls = [self.bob.send(kinds.PULL, "work", b"1")]
        self.all.settle()
        self.ann.client.connection.close(kinds.DRAIN, "the node is stopping")
        calls.append(self.bob.send(kinds.PULL, "work", b"2"))
        self.all.settle(5.0)
        lost, refused = (self.bob.reply_to(call_seq) for call_seq in calls)
        self.assertEqual((lost.get(kinds.ERROR_CODE), lost.get(kinds.OUTCOME)), (errors.ProviderLost.code, "unknown"))
        self.assertEqual(refused.get(kinds.OUTCOME), "not_done")

        seq = self.bob.send(kinds.PULL, "work", b"3")
        self.all.settle()
        self.assertEqual(self.bob.reply_to(seq).get(kinds.ERROR_CODE), errors.NoProvider.code)

    def test_callers_wait_as_long(self):
        """Callers wait the usual ``provider_grace_s`` for a session that was handed over."""
        for core in self.all.cores.values():
            limits = core.config.limits.__class__(provider_grace_s=10.0)
            core.hub.reconfigure(core.config.__class__(limits=limits))
        zoe = MigratingClient(self.all, 1, "zoe")
        self.ask(self.ann.client, kinds.REGISTER, "work")
        self.ask(zoe.client, kinds.REGISTER, "play")
        calls = [self.bob.send(kinds.PULL, name, b"?") for name in ("work", "play")]
        self.all.settle()

        self.ann.client.connection.close(kinds.DRAIN, "the node is stopping")
        zoe.disconnect()
        migrations_of(self.all.cores[1]).hand_over(4.0)
        self.all.settle(8.0)
        self.assertEqual((self.sessions()[0], self.bob.receive(kinds.ERROR)), (0, []))
        self.all.settle(4.0)
        lost = [self.bob.reply_to(call_seq).get(kinds.ERROR_CODE) for call_seq in calls]
        self.assertEqual(lost, [errors.ProviderLost.code] * 2)

    def test_node_without_successor_stops_in_time(self):
        self.ann.disconnect()
        self.all.transports[1].held.update((2, 3))
        left = migrations_of(self.all.cores[1]).hand_over(2.0)
        self.all.settle(1.5)
        self.assertNoResult(left)
        self.all.settle(1.0)
        self.assertEqual(self.successResultOf(left), 1)
        self.all.partition(1)
        self.assertEqual(self.successResultOf(migrations_of(self.all.cores[1]).hand_over(2.0)), 1)

    def test_nodes_stopping_together_do_not_wait_forever(self):
        self.ann.disconnect()
        left = [migrations_of(core).hand_over(5.0) for core in self.all.cores.values()]
        self.all.settle(0.25)
        self.assertEqual([self.successResultOf(count) for count in left], [1, 0, 0])


class QueueTests(MessageTestCase):
    def setUp(self):
        rule = QueueRule(pattern="**", lease_s=5.0, backoff_s_min=0.0)
        self.queues = Cluster(3, rule, leader=2)
        self.cluster(made=[node.core for node in self.queues.nodes.values()])
        self.ann = MigratingClient(self.all, 1, "ann")
        self.bob = self.all.connect(3, "bob")

    def put(self, *bodies: bytes) -> None:
        for body in bodies:
            self.assertEqual(self.ask(self.bob, kinds.PUSH, "job", body, queue="jobs").kind, kinds.REPLY)

    def test_consumer_keeps_its_messages(self):
        self.ask(self.ann.client, kinds.CONSUME, "jobs", credits=10)
        self.put(b"1", b"2")

        for node in (3, 2, 1):
            self.assertTrue(self.ann.migrate_to(node).resumed)
        self.put(b"3")
        self.all.settle(0.2)
        self.assertEqual(self.ann.bodies(), [b"1", b"2", b"3"])

        self.ask(self.bob, kinds.CONSUME, "jobs", credits=10)
        for message in [message for message in self.ann.arrived if message.kind == kinds.PUSH]:
            answer = self.ask(self.ann.client, kinds.ACK, "jobs", offset=message.get(kinds.OFFSET))
            self.assertEqual(answer.kind, kinds.REPLY, answer.body)
        self.all.settle(20.0)
        self.assertEqual(self.bob.receive(kinds.PUSH), [])
        self.assertEqual([len(node.host._proxies) for node in self.queues.nodes.values()], [0, 2, 0])

    def test_messages_return_if_consumer_does_not(self):
        self.ask(self.ann.client, kinds.CONSUME, "jobs")
        self.put(b"1")
        self.assertTrue(self.ann.migrate_to(3).resumed)
        self.ask(self.bob, kinds.CONSUME, "jobs")
        self.ann.disconnect()
        self.all.settle(60.0)
        self.assertEqual(self.bodies(self.bob, kinds.PUSH), [b"1"])


class MqttTests(MessageTestCase):
    """MQTT clients find their sessions by client ID, on whichever node they connect to."""

    def setUp(self):
        self.cluster(config=CONFIG)
        self.disks = {node: FakeSessionStore() for node in self.all.cores}
        self.nodes = {node: MqttNode(self.disks[node], core=core) for node, core in self.all.cores.items()}
        self.bob = self.connected(2, "bob")

    def connected(self, node: int, name: str, within_s: float = 0.2, **more: Any) -> MqttClient:
        """Connect a client. The packets that followed its CONNACK are in its ``got``."""
        client = self.nodes[node].client(name, **more)
        client.send_raw(b"")
        self.all.settle(within_s)
        client.welcome, *client.inbox = client.receive()
        return client

    def exchange(self, client: MqttClient, *data: bytes) -> list[Any]:
        client.send_raw(*data)
        self.all.settle(0.1)
        return client.receive()

    def test_stopping_node_hands_a_stored_session_to_another_node(self):
        self.connected(1, "ann", clean=False).lose()
        left = migrations_of(self.all.cores[1]).hand_over(4.0)
        self.all.settle(5.0)
        self.assertEqual(self.successResultOf(left), 0)

    def test_first_worker_keeps_a_stored_session_from_workers_that_are_not_stopping_yet(self):
        self.patch(internode, "node_of", lambda process: 1)
        self.patch(handover, "worker_of", lambda process: process - 1)
        self.connected(1, "ann", clean=False).lose()

        left = migrations_of(self.all.cores[1]).hand_over(4.0)
        self.all.settle(5.0)

        self.assertEqual(self.successResultOf(left), 1)
        self.assertEqual(len(self.disks[1].sessions), 1)

    def test_lone_node_keeps_a_stored_session_from_its_other_workers(self):
        migrations = migrations_of(self.all.cores[1])
        migrations.has_only_siblings = True
        self.connected(1, "ann", clean=False).lose()

        left = migrations.hand_over(4.0)
        self.all.settle(5.0)

        self.assertEqual(self.successResultOf(left), 1)
        self.assertEqual(len(self.disks[1].sessions), 1)

    def test_stored_session_of_a_lone_node_is_not_reported_as_lost(self):
        lines = capture_log_lines(self)
        migrations = migrations_of(self.all.cores[1])
        migrations.has_only_siblings = True
        self.connected(1, "ann", clean=False).lose()

        left = migrations.hand_over(4.0)
        self.all.settle(5.0)

        self.assertEqual(self.successResultOf(left), 1)
        self.assertEqual([line for line in lines if "could not be handed over" in line], [])

    def test_migrated_sessions_share_a_broadcast(self):
        for name in ("ann", "eve"):
            client = self.connected(1, name, clean=False)
            self.exchange(client, subscribe(1, "t", options=1))
            client.lose()
        self.exchange(self.bob, publish("t", b"news", 1, 1))

        for name in ("ann", "eve"):
            self.connected(3, name, clean=False)
        ann, eve = self.all.cores[3].hub.sessions.values()
        self.assertEqual(ann.unacked[-1].body, b"news")
        self.assertIs(ann.unacked[-1], eve.unacked[-1])

    def test_session_migrates_with_in_flight_state(self):
        receiver = self.connected(3, "r")
        self.exchange(receiver, subscribe(1, "in"))
        ann = self.connected(1, "ann", clean=False)
        self.exchange(ann, subscribe(1, "t", options=2))
        for number, qos in enumerate((1, 2, 2), 1):
            self.exchange(self.bob, publish("t", b"%d" % number, qos, number))
        one, two, three = ann.receive()
        self.assertEqual(self.exchange(ann, ack(PUBREC, two.id)), [(PUBREL, two.id, 0)])
        self.assertEqual(self.exchange(ann, publish("in", b"x", 2, 7)), [(PUBREC, 7, 0)])

        ann.lose()
        self.exchange(self.bob, publish("t", b"4", 1, 9))
        ann = self.connected(3, "ann", clean=False)
        self.assertEqual(ann.welcome[1], 1)
        *again, new = ann.inbox
        self.assertEqual(
            again,
            [
                Published("t", b"1", 1, False, True, one.id),
                (PUBREL, two.id, 0),
                Published("t", b"3", 2, False, True, three.id),
            ],
        )
        self.assertEqual((new.payload, new.again), (b"4", False))

        self.assertEqual(self.exchange(ann, publish("in", b"x", 2, 7, again=True)), [(PUBREC, 7, 0)])
        self.assertEqual([message.payload for message in receiver.receive()], [b"x"])
        self.exchange(self.bob, publish("t", b"5", 1, 10))
        self.assertEqual([message.payload for message in ann.receive()], [b"5"])

    def test_session_is_stored_only_on_its_current_node(self):
        ann = self.connected(1, "ann", clean=False)
        self.exchange(ann, subscribe(1, "t", options=1))
        ann.lose()
        self.connected(2, "ann", clean=False).lose()
        self.all.settle(1.0)
        self.assertEqual([len(disk.take()) for disk in self.disks.values()], [0, 1, 0])

    def test_stored_until_it_has_arrived(self):
        """If the new node never completes the migration, the old node's store still has the whole session."""
        ann = self.connected(1, "ann", clean=False)
        self.exchange(ann, subscribe(1, "t", options=1))
        ann.lose()
        self.exchange(self.bob, publish("t", b"1", 1, 1))
        (before,) = self.disks[1].take()

        self.patch(IncomingMigration, "_arrive", lambda *arguments: None)
        self.nodes[2].client("ann", clean=False).send_raw(b"")  # it waits
        self.all.settle(1.0)
        (after,) = self.disks[1].take()
        self.assertEqual((after.parts, after.messages), (before.parts, before.messages))

    def test_clean_start_ends_remote_session(self):
        ann = self.connected(1, "ann", clean=False)
        self.assertEqual(self.connected(2, "ann", clean=True).welcome[1], 0)
        self.assertTrue(ann.ended)
        self.assertEqual(self.connected(3, "ann", clean=False).welcome[1], 0)

    def test_pending_qos2_is_acknowledged_on_new_node(self):
        receiver = self.connected(3, "r")
        self.exchange(receiver, subscribe(1, "disk/t"))
        self.store()
        ann = self.connected(1, "ann", clean=False)
        self.assertEqual(self.exchange(ann, publish("disk/t", b"x", 2, 7)), [])

        ann.lose()
        ann = self.connected(2, "ann", 3.0, clean=False)  # for so long the store is waited for
        self.assertEqual((ann.welcome[1], self.exchange(ann, publish("disk/t", b"x", 2, 7, again=True))), (1, []))
        self.store()
        self.assertEqual(ann.receive(), [(PUBREC, 7, 0)])
        self.assertEqual([message.payload for message in receiver.receive() if isinstance(message, Published)], [b"x"])

    def store(self) -> None:
        for _ in range(3):
            for core in self.all.cores.values():
                core.store()
            self.all.settle(0.1)
