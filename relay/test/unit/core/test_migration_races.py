"""Tests for races with session migration and node start-up. ``relay.test.sim.moves`` covers many more."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from relay import errors
from relay.config import Config, Limits, Timing
from relay.core.sessions import admission
from relay.core.sessions.migration.barrier import MigrationBarrier
from relay.internode.codec import PEER_REQUEST
from relay.test.support.clusters.migration import KEPT, MigratingClient, RaceTestCase, migrations_of
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import Welcome
from relay.wire.message import Message


class StartTests(RaceTestCase):
    """Node 4 has just started."""

    def setUp(self):
        super().setUp()
        self.all.begin(4)
        self.meeting = self.all.messages[4].remote_nodes.startup
        self.meeting.begin(lambda: (1, 2, 3), 3.0)

    def test_early_client_waits_for_links(self):
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        self.ann.disconnect()
        guest = self.start_resume(4)
        guest.send(kinds.PUBLISH, "room", b"early", seq=0)
        self.all.settle(1.0)
        self.assertEqual((guest.inbox, guest.peer.pauses), ([], {"meeting"}))

        self.all.join(4)
        self.all.settle(0.2)
        self.assertEqual((self.resumed(guest), guest.peer.pauses), ([True], set()))
        self.assertEqual(self.bodies(self.eve, kinds.EVENT), [b"early"])

    def test_wait_for_unresponsive_nodes_is_limited(self):
        gone, guest = FakeClient(self.all.cores[4]), FakeClient(self.all.cores[4])
        for client in (gone, guest):
            client.send(kinds.HELLO, "", {}, seq=0)
        gone.disconnect()
        self.all.settle(2.9)
        self.assertFalse(self.meeting.is_finished)
        self.all.settle(0.2)
        self.assertEqual((self.resumed(gone), self.resumed(guest)), ([], [False]))

    def test_own_startup_time_does_not_count_against_peers(self):
        self.all.clock.advance(5.0)
        self.all.settle(1.0)
        self.assertFalse(self.meeting.is_finished)

    def test_slow_node_gets_longer_but_limited_wait(self):
        self.all.transports[4].held.add(1)
        self.all.join(4)
        self.all.settle(8.8)
        self.assertFalse(self.meeting.is_finished)
        self.all.settle(0.4)
        self.assertTrue(self.meeting.is_finished)

    def test_hook_runs_for_clients_that_waited(self):
        def refuse(peer: Any) -> None:
            raise errors.Denied("not you")

        self.all.cores[4].hooks.accept = refuse
        guest = FakeClient(self.all.cores[4])
        guest.send(kinds.HELLO, "", {}, seq=0)
        self.all.join(4)
        self.all.settle(0.2)
        self.assertEqual((self.resumed(guest), guest.goodbye().reason), ([], kinds.UNAUTHORIZED))

    def test_starting_node_waits_for_running_migrations(self):
        """Otherwise, the migrating sessions would miss what its clients publish."""
        self.ann.disconnect()
        release = self.stall_link(3, 2)
        guest = self.start_resume(2)
        self.all.join(4)
        self.all.settle(0.3)
        self.assertFalse(self.meeting.is_finished)

        release()
        self.all.settle(0.2)
        self.assertEqual((self.resumed(guest), self.meeting.is_finished), ([True], True))


class StopTests(RaceTestCase):
    """Node 1 is stopping, and its sessions migrate slowly."""

    def leave_slowly(self, within_s: float) -> int:
        """Migrate one of nine sessions every 0.4 s, and return how many remained when the handover ended."""
        others = [self.ann, *(MigratingClient(self.all, 1, f"user{number}") for number in range(8))]
        for client in others:
            client.disconnect()
        left = migrations_of(self.all.cores[1]).hand_over(1.0, within_s)
        for client in others:
            self.all.settle(0.3)
            self.assertTrue(client.resume_on(2).resumed)
        self.all.settle(1.0)
        count: int = self.successResultOf(left)
        return count

    def test_stopping_node_stays_while_sessions_migrate(self):
        self.assertEqual(self.leave_slowly(10.0), 0)

    def test_wait_at_shutdown_is_limited(self):
        self.assertEqual(self.leave_slowly(1.8), 5)

    def test_node_that_does_not_answer_is_not_taken_for_stopping(self):
        self.ann.disconnect()
        self.stall_link(2, 1)
        self.stall_link(3, 1)
        left = migrations_of(self.all.cores[1]).hand_over(4.0)
        self.all.settle(2.0)
        self.assertNoResult(left)

    def test_stopping_node_declines_an_offer(self):
        self.ann.disconnect()
        migrations_of(self.all.cores[2]).hand_over(4.0)
        migrations_of(self.all.cores[1]).hand_over(4.0)
        self.all.settle(3.0)
        self.assertEqual([migrations_of(self.all.cores[node]).migrated_in for node in (2, 3)], [0, 1])

    def test_goodbyes_are_paced_by_migration_speed(self):
        self.patch(admission, "GOODBYES_PER_S", 1)
        guests = [FakeClient(self.all.cores[1]) for _ in range(40)]
        for client in guests:
            client.send(kinds.HELLO, "", {"features": ["resume"], "heartbeat_s": 60}, seq=0)

        self.all.cores[1].gate.drain()
        self.all.settle(8.0)
        self.assertApproximates(sum(client.peer.closed is not None for client in guests), 20, 2)
        self.all.settle(8.2)
        self.assertEqual({client.goodbye().reconnect_after_ms for client in guests}, {0})

    def test_dead_nodes_take_over_no_sessions(self):
        self.assertTrue(migrations_of(self.all.cores[1]).has_successors())
        self.all.kill(2)
        self.all.kill(3)
        self.all.settle(0.1)
        self.assertFalse(migrations_of(self.all.cores[1]).has_successors())

    def test_migration_backlog_delays_further_disconnects(self):
        self.patch(admission, "GOODBYES_PER_S", 10)
        core = self.all.cores[1]
        limits = Limits(moving_sessions_max=1)
        timing = Timing(handover_s=10, handover_max_s=1)
        self.patch(admission, "GOODBYES_S_MAX", 1.5)
        core.hub.reconfigure(Config(channels=(KEPT,), limits=limits, timing=timing))
        others = [MigratingClient(self.all, 1, f"user{number}").client for number in range(4)]

        core.gate.drain()
        self.stall_link(3, 1)
        self.start_resume(2)
        self.all.settle(1.0)
        self.assertEqual([client.peer.closed is not None for client in others], [True, False, False, False])
        self.all.settle(0.7)
        self.assertTrue(all(client.peer.closed is not None for client in others))


class MeanwhileTests(RaceTestCase):
    """Messages that are sent while their sender or receiver migrates."""

    def test_barrier_requests_are_rate_limited(self):
        self.ann.disconnect()
        release = self.stall_link(3, 2)
        self.start_resume(2)
        self.all.settle(0.3)
        requests_before = self.all.transports[2].ops[3, PEER_REQUEST]
        self.all.settle(1.0)
        self.assertIn(self.all.transports[2].ops[3, PEER_REQUEST] - requests_before, range(2, 6))
        release()
        self.assertEqual(self.resumed(self.ann.client), [True])

    def test_new_node_does_not_overtake_slow_link(self):
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        release = self.stall_link(1, 3)
        self.ann.client.send(kinds.PUBLISH, "room", b"1", seq=0)
        self.ann.disconnect()
        self.start_resume(2).send(kinds.PUBLISH, "room", b"2", seq=0)
        self.all.settle(0.5)
        release()
        self.assertEqual(self.bodies(self.eve, kinds.EVENT), [b"1", b"2"])

    def test_delivery_is_not_confirmed_while_a_node_is_lost(self):
        self.all.partition(3)
        confirmations = []
        migrations_of(self.all.cores[1]).confirm_delivery(confirmations.append)
        self.all.settle(0.1)
        self.assertEqual(confirmations, [False])

    def test_waiting_covers_only_started_migrations(self):
        in_flight = MigrationBarrier()
        first, second = in_flight.begin(), in_flight.begin()
        over = in_flight.when_finished()
        in_flight.begin()
        in_flight.end(second)
        self.assertNoResult(over)
        in_flight.end(first)
        self.successResultOf(over)

    def late(self, kind: int, name: str, **more: Any) -> list[Message]:
        """Send a message from Eve that reaches Ann's old node after she has migrated. Return Ann's copies."""
        self.ann.read()
        self.ann.client.connection.close(kinds.DRAIN, "the node is stopping")
        release = self.stall_link(3, 1)
        self.start_resume(2)  # node 3 sends its barrier
        barrier_end = len(self.all.transports[3].links[1])
        self.eve.send(kind, name, b"x", **more)
        self.all.settle()

        frames = self.all.transports[3].links[1]
        late_frames = frames[barrier_end:]
        frames[barrier_end:] = []
        self.assertTrue(late_frames)
        release()
        self.assertNotIn(self.ann.welcome.session, self.all.cores[1].hub.sessions)

        for frame in late_frames:
            self.all.transports[1].receiver.received(3, frame)
        self.all.settle(0.2)
        return [message for message in self.ann.read() if message.body == b"x"]

    def test_push_to_procedure_is_forwarded(self):
        self.ask(self.ann.client, kinds.REGISTER, "work")
        self.assertEqual(len(self.late(kinds.PUSH, "work")), 1)
        self.assertEqual(self.eve.reply_to(self.eve.seq).get(kinds.REACHED), 1)

    def test_shared_subscription_event_is_forwarded(self):
        self.ask(self.ann.client, kinds.SUBSCRIBE, "$group.all.jobs")
        self.assertEqual(len(self.late(kinds.PUBLISH, "jobs")), 1)

    def test_call_to_user_reaches_new_node(self):
        self.assertEqual(len(self.late(kinds.PULL, "work", user="ann")), 1)

    def test_push_to_a_session_that_goes_home(self):
        """A session on the node that created it is not announced, but the push must still find it."""
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.ann.disconnect()
        release = self.stall_link(2, 3)
        self.start_resume(1)
        self.eve.send(kinds.PUSH, "hi", b"x", session=self.ann.welcome.session)
        self.all.settle(0.1)
        release()
        self.assertEqual(self.ann.bodies(), [b"x"])

    def test_call_numbers_stay_unique_across_migrations(self):
        self.bob.send(kinds.PULL, "work", b"1", user="ann")
        self.all.settle()
        self.assertTrue(self.ann.migrate_to(2).resumed)
        numbers = {message.seq for message in self.ann.arrived}
        self.assertTrue(self.ann.migrate_to(3).resumed)
        self.assertGreater(self.ann.client.connection.session.next_seq, max(numbers) + 1000)

    def test_second_subscriber_waits_for_announcement(self):
        """Its reply waits until the other nodes know of the first subscriber's channel."""
        release = self.stall_link(1, 2)
        zoe = self.all.connect(1)
        for guest in (self.ann.client, zoe):
            guest.send(kinds.SUBSCRIBE, "room")
        self.all.settle(0.1)
        self.assertEqual(zoe.inbox, [])
        release()
        self.assertEqual(zoe.reply_to(zoe.seq).kind, kinds.REPLY)


class RevocationTests(RaceTestCase):
    """Only the old node revokes a subscription, which it has already described to the new one."""

    def assert_stays_revoked(self, name):
        self.ask(self.ann.client, kinds.SUBSCRIBE, name)
        self.ask(self.ann.client, kinds.SUBSCRIBE, "other")
        self.ann.disconnect()
        release = self.stall_link(3, 1)
        guest = self.start_resume(2)
        self.bob.send(kinds.PUBLISH, "other", b"during", seq=0)
        self.all.settle()

        old = self.all.cores[1]
        old.sessions.end_subscription(old.hub.sessions[self.ann.welcome.session], name, errors.Denied("removed"))
        release()
        self.all.settle(0.5)
        self.assertEqual(self.resumed(guest), [True])
        self.assertEqual([message.name for message in guest.inbox if message.kind == kinds.UNSUBSCRIBE], [name])

        self.bob.send(kinds.PUBLISH, "room", b"secret", seq=0)
        self.bob.send(kinds.PUBLISH, "other", b"after", seq=0)
        self.all.settle()
        self.assertEqual(self.bodies(guest, kinds.EVENT), [b"during", b"after"])

    def test_subscription(self):
        self.assert_stays_revoked("room")

    def test_shared_subscription(self):
        self.assert_stays_revoked("$group.workers.room")


class HistoryTests(RaceTestCase):
    def setUp(self):
        super().setUp()
        self.ann.client.send(kinds.SUBSCRIBE, "kept")
        self.all.cores[1].store()
        self.all.settle(0.1)
        self.lagging: set[int] = set()
        for node, core in self.all.cores.items():
            migrations_of(core).set_catch_up(partial(self.catch_up, node))

    def catch_up(self, node: int, then: Callable[[bool], object]) -> None:
        then(node not in self.lagging)

    def test_waits_for_nodes_that_lag(self):
        """If either node lagged, the session would miss publications or get them twice."""
        for node, lagging in ((2, 1), (3, 3)):
            self.lagging = {lagging}
            self.ann.disconnect()
            guest = self.start_resume(node)
            self.all.settle(1.5)
            self.assertEqual(self.resumed(guest), [])

            self.lagging = set()
            self.all.settle(0.2)
            self.assertEqual(self.resumed(guest), [True])

    def test_sessions_migrate_without_majority(self):
        self.lagging = {1, 2}
        self.ann.disconnect()
        guest = self.start_resume(2)
        self.all.settle(2.5)
        self.assertEqual(self.resumed(guest), [True])

    def test_a_call_behind_what_both_have(self):
        """Both nodes buffered the same event. The call's frame index must allow for the dropped duplicate."""
        self.ann.disconnect()
        release = self.stall_link(3, 1)
        guest = self.start_resume(2)

        event = Message(kinds.EVENT, "kept", b"x", fields={kinds.OFFSET: 1, kinds.EPOCH: "e"})
        for node in (1, 2):
            hub = self.all.cores[node].hub
            hub.deliver(event, [hub.sessions[self.ann.welcome.session]])
        self.bob.send(kinds.PULL, "work", b"?", user="ann")
        release()

        session = guest.connection.session
        self.assertEqual([message.kind for message in self.ann.read()], [kinds.EVENT, kinds.PULL])
        self.assertEqual([call.frame_number for call in session.incoming_calls.values()], [session.sent])


class SeparateHistoryTests(RaceTestCase):
    """Each node stores its own copy of Eve's publications, while Ann migrates from node 1 to node 2."""

    def setUp(self):
        super().setUp()
        # Give the new node's copy other offsets, so that they do not reveal duplicates.
        self.all.cores[2].router.channels.publish_in_realm("default", Message(kinds.PUBLISH, "kept"), arrived=True)
        self.ann.client.send(kinds.SUBSCRIBE, "kept")
        self.complete_writes(1, 2)
        self.ann.disconnect()

    def complete_writes(self, *nodes):
        for node in nodes:
            self.all.cores[node].store()
            self.all.settle(0.1)

    def publish(self, body):
        self.eve.send(kinds.PUBLISH, "kept", body, seq=0)
        self.complete_writes(3)

    def test_old_node_waits_for_its_store(self):
        self.publish(b"1")
        self.complete_writes(2)
        self.start_resume(2)
        self.complete_writes(3, 1)
        self.assertEqual(self.ann.bodies(), [b"1"])

    def test_new_node_drops_a_publication_that_the_marker_has_overtaken(self):
        release_marker_request = self.stall_link(2, 3)
        self.start_resume(2)
        self.publish(b"1")
        self.complete_writes(1)
        release_marker_request()
        self.complete_writes(2)
        self.assertEqual(self.ann.bodies(), [b"1"])

    def test_publications_on_both_sides_of_the_marker_stay_in_order(self):
        self.publish(b"1")
        self.complete_writes(2)
        self.start_resume(2)
        self.all.settle(0.1)
        self.publish(b"2")
        self.complete_writes(2, 1)
        self.assertEqual(self.ann.bodies(), [b"1", b"2"])

    def test_backlog_of_a_stalled_link_is_not_repeated(self):
        release = self.stall_link(3, 2)
        self.publish(b"1")
        self.complete_writes(1)
        guest = self.start_resume(2)
        self.all.settle(2.7)
        self.assertEqual(self.resumed(guest), [True])

        release()
        self.complete_writes(2)
        self.publish(b"2")
        self.complete_writes(2)
        self.assertEqual(self.ann.bodies(), [b"1", b"2"])


class FailureTests(RaceTestCase):
    def resume_after_new_node_dies(self, body: bytes) -> Welcome:
        """Kill node 2 while it is taking over the session, and resume on node 1."""
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ann.disconnect()
        release = self.stall_link(3, 1)
        self.start_resume(2)
        for _ in range(2):
            self.bob.send(kinds.PUBLISH, "room", body, seq=0)
        self.all.settle()
        self.all.kill(2)
        release()
        return self.ann.resume_on(1)

    def test_the_new_node_dies(self):
        """The old node has also buffered what was published during the migration."""
        self.assertTrue(self.resume_after_new_node_dies(b"x").resumed)
        self.assertEqual(self.ann.bodies(), [b"x", b"x"])

    def test_buffer_during_migration_is_limited(self):
        self.assertFalse(self.resume_after_new_node_dies(bytes(60_000)).resumed)

    def test_call_is_unknown_if_new_node_dies_later(self):
        self.ann.disconnect()
        seq = self.eve.send(kinds.PULL, "work", b"?", user="ann")
        self.all.settle()
        self.assertTrue(self.ann.resume_on(2).resumed)
        self.all.kill(2)
        self.all.settle()
        self.assertEqual(self.eve.reply_to(seq).get(kinds.OUTCOME), "unknown")

    def test_it_dies_with_a_call_of_its_own(self):
        """The new node dies while it has a call to the session. The old node must clean up that call."""
        self.ann.disconnect()
        release = self.stall_link(1, 2)
        self.start_resume(2)
        self.bob.send(kinds.PULL, "work", b"?", user="ann")
        self.all.settle()
        release()
        self.all.kill(2)
        self.assertEqual(len(self.all.messages[1].remote_nodes.calls), 0)

    def test_earlier_hello_does_not_take_session(self):
        self.ann.disconnect()
        release = self.stall_link(2, 1)
        earlier = self.start_resume(2)
        later = self.start_resume(1)
        release()
        earlier.disconnect()
        self.all.settle(1.0)
        self.assertEqual((self.resumed(later), later.peer.closed), ([True], None))

    def test_an_earlier_hello_that_has_waited(self):
        """The older connection is closed, and does not take the session from the newer one."""
        self.ann.disconnect()
        migrations_of(self.all.cores[2]).arriving[self.ann.welcome.session] = busy = object()  # type: ignore[assignment]
        earlier = self.start_resume(2)
        self.all.settle(0.2)
        later = self.start_resume(1)
        self.assertIs(migrations_of(self.all.cores[2]).arriving.pop(self.ann.welcome.session), busy)
        self.all.settle(1.0)
        self.assertEqual((earlier.goodbye().reason, later.peer.closed), (kinds.UNAVAILABLE, None))

    def test_drain_disconnects_client_waiting_for_migration(self):
        self.stall_link(3, 2)
        self.ann.disconnect()
        guest = self.start_resume(2)
        self.all.cores[2].gate.draining.start(0.0)
        self.assertEqual(guest.goodbye().reason, kinds.DRAIN)
