"""Tests for races with session migration and node start-up. ``relay.test.sim.moves`` covers many more."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from relay import errors
from relay.cluster.routing.codec import TARGETED
from relay.config import Config, Limits, Timing
from relay.core.sessions import admission
from relay.core.sessions.migration.barrier import MigrationBarrier
from relay.test.support.clusters.migration import KEPT, RaceTestCase, Traveller, moves
from relay.test.support.fixtures.core import Guest
from relay.wire import kinds
from relay.wire.handshake import Welcome
from relay.wire.message import Message


class StartTests(RaceTestCase):
    """Node 4 has just started."""

    def setUp(self):
        super().setUp()
        self.all.begin(4)
        self.meeting = self.all.messages[4].delivery.meeting
        self.meeting.begin(lambda: (1, 2, 3), 3.0)

    def test_early_client_waits_for_links(self):
        """A client that comes before the links has its session, and what it says reaches the others."""
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        self.ann.leave()
        guest = self.knock(4)
        guest.send(kinds.PUBLISH, "room", b"early", seq=0)
        self.all.settle(1.0)
        self.assertEqual((guest.got, guest.peer.pauses), ([], {"meeting"}))
        self.all.join(4)
        self.all.settle(0.2)
        self.assertEqual((self.resumed(guest), guest.peer.pauses), ([True], set()))
        self.assertEqual(self.bodies(self.eve, kinds.EVENT), [b"early"])

    def test_wait_for_unresponsive_nodes_is_limited(self):
        """Nodes that do not answer are not waited for any longer; who has left meanwhile is passed over."""
        gone, guest = Guest(self.all.cores[4]), Guest(self.all.cores[4])
        for each in (gone, guest):
            each.send(kinds.HELLO, "", {}, seq=0)
        gone.vanish()
        self.all.settle(2.9)
        self.assertFalse(self.meeting.over)
        self.all.settle(0.2)
        self.assertEqual((self.resumed(gone), self.resumed(guest)), ([], [False]))

    def test_own_startup_time_does_not_count_against_peers(self):
        """While it opens its files it hears nobody: that is not held against them."""
        self.all.clock.advance(5.0)
        self.all.settle(1.0)
        self.assertFalse(self.meeting.over)

    def test_slow_node_gets_longer_but_limited_wait(self):
        """A node that says something is waited for longer, but not for ever."""
        self.all.transports[4].held.add(1)
        self.all.join(4)
        self.all.settle(8.8)
        self.assertFalse(self.meeting.over)
        self.all.settle(0.4)
        self.assertTrue(self.meeting.over)

    def test_hook_runs_for_clients_that_waited(self):
        """A plugin is asked about those that have waited, too."""

        def refuse(peer: Any) -> None:
            raise errors.Denied("not you")

        self.all.cores[4].hooks.accept = refuse
        guest = Guest(self.all.cores[4])
        guest.send(kinds.HELLO, "", {}, seq=0)
        self.all.join(4)
        self.all.settle(0.2)
        self.assertEqual((self.resumed(guest), guest.goodbye().reason), ([], kinds.UNAUTHORIZED))

    def test_starting_node_waits_for_running_migrations(self):
        """It serves nobody before the sessions have arrived that were moving: they would miss what its clients say."""
        self.ann.leave()
        release = self.hold(3, 2)
        guest = self.knock(2)
        self.all.join(4)
        self.all.settle(0.3)
        self.assertFalse(self.meeting.over)
        release()
        self.all.settle(0.2)
        self.assertEqual((self.resumed(guest), self.meeting.over), ([True], True))


class StopTests(RaceTestCase):
    """Node 1 stops, and its sessions are slow to go."""

    def leave_slowly(self, within_s: float) -> int:
        """One of nine goes each 0.4 s; how many are left at the end."""
        others = [self.ann, *(Traveller(self.all, 1, f"user{number}") for number in range(8))]
        for each in others:
            each.leave()
        left = moves(self.all.cores[1]).hand_over(1.0, within_s)
        for each in others:
            self.all.settle(0.3)
            self.assertTrue(each.come(2).resumed)
        self.all.settle(1.0)
        count: int = self.successResultOf(left)
        return count

    def test_stopping_node_stays_while_sessions_migrate(self):
        """It stays as long as sessions go."""
        self.assertEqual(self.leave_slowly(10.0), 0)

    def test_wait_at_shutdown_is_limited(self):
        """But not beyond its limit."""
        self.assertEqual(self.leave_slowly(1.8), 5)

    def test_goodbyes_are_paced_by_migration_speed(self):
        """Clients are sent away no faster than their sessions can move, as far as ``handover_max_s`` allows."""
        self.patch(admission, "GOODBYES_PER_S", 1)
        guests = [Guest(self.all.cores[1]) for _ in range(40)]
        for each in guests:
            each.send(kinds.HELLO, "", {"features": ["resume"], "heartbeat_s": 60}, seq=0)
        self.all.cores[1].gate.drain()
        self.all.settle(8.0)
        self.assertApproximates(sum(each.peer.closed is not None for each in guests), 20, 2)
        self.all.settle(8.2)
        self.assertEqual({each.goodbye().reconnect_after_ms for each in guests}, {0})

    def test_dead_nodes_take_over_no_sessions(self):
        """Nodes that have died take nothing, though they are still remembered."""
        self.assertTrue(moves(self.all.cores[1]).has_successors())
        self.all.kill(2)
        self.all.kill(3)
        self.all.settle(0.1)
        self.assertFalse(moves(self.all.cores[1]).has_successors())

    def test_migration_backlog_delays_further_disconnects(self):
        """While too many wait to leave the others keep their connections, but not for longer than it can spare."""
        self.patch(admission, "GOODBYES_PER_S", 10)
        core = self.all.cores[1]
        limits, timing = Limits(moving_sessions_max=1), Timing(handover_s=10, handover_max_s=1)
        self.patch(admission, "GOODBYES_S_MAX", 1.5)
        core.hub.reconfigure(Config(channels=(KEPT,), limits=limits, timing=timing))
        others = [Traveller(self.all, 1, f"user{number}").guest for number in range(4)]
        core.gate.drain()
        self.hold(3, 1)
        self.knock(2)
        self.all.settle(1.0)
        self.assertEqual([each.peer.closed is not None for each in others], [True, False, False, False])
        self.all.settle(0.7)
        self.assertTrue(all(each.peer.closed is not None for each in others))


class MeanwhileTests(RaceTestCase):
    """Messages, while their sender or their receiver moves."""

    def test_barrier_requests_are_rate_limited(self):
        """A node that is slow to mark the moment is not asked for that at each look."""
        self.ann.leave()
        release = self.hold(3, 2)
        self.knock(2)
        self.all.settle(0.3)
        told = self.all.transports[2].ops[3, TARGETED]
        self.all.settle(1.0)
        self.assertIn(self.all.transports[2].ops[3, TARGETED] - told, range(2, 6))
        release()
        self.assertEqual(self.resumed(self.ann.guest), [True])

    def test_new_node_does_not_overtake_slow_link(self):
        """What it said over a slow link comes before what it says at the new node."""
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        release = self.hold(1, 3)
        self.ann.guest.send(kinds.PUBLISH, "room", b"1", seq=0)
        self.ann.leave()
        self.knock(2).send(kinds.PUBLISH, "room", b"2", seq=0)
        self.all.settle(0.5)
        release()
        self.assertEqual(self.bodies(self.eve, kinds.EVENT), [b"1", b"2"])

    def test_waiting_covers_only_started_migrations(self):
        """Who waits for the moves of a node waits for those that had begun, and for no later one."""
        in_flight = MigrationBarrier()
        first, second = in_flight.begin(), in_flight.begin()
        over = in_flight.when_finished()
        in_flight.begin()
        in_flight.end(second)
        self.assertNoResult(over)
        in_flight.end(first)
        self.assertEqual(self.successResultOf(over), 1)

    def late(self, kind: int, name: str, **more: Any) -> list[Message]:
        """Ann, whom her node has sent away, moves; eve sends her something that comes there too late. What ann gets."""
        self.ann.read()
        self.ann.guest.connection.close(kinds.DRAIN, "the node is stopping")
        release = self.hold(3, 1)
        self.knock(2)  # node 3 marks the moment
        marks = len(self.all.transports[3].links[1])
        self.eve.send(kind, name, b"x", **more)
        self.all.settle()
        frames = self.all.transports[3].links[1]
        behind, frames[marks:] = frames[marks:], []
        self.assertTrue(behind)
        release()
        self.assertNotIn(self.ann.welcome.session, self.all.cores[1].hub.sessions)
        for frame in behind:
            self.all.transports[1].receiver.received(3, frame)
        self.all.settle(0.2)
        return [each for each in self.ann.read() if each.body == b"x"]

    def test_push_to_procedure_is_forwarded(self):
        """It is passed on."""
        self.ask(self.ann.guest, kinds.REGISTER, "work")
        self.assertEqual(len(self.late(kinds.PUSH, "work")), 1)
        self.assertEqual(self.eve.answer(self.eve.seq).get(kinds.REACHED), 1)

    def test_shared_subscription_event_is_forwarded(self):
        """Likewise."""
        self.ask(self.ann.guest, kinds.SUBSCRIBE, "$group.all.jobs")
        self.assertEqual(len(self.late(kinds.PUBLISH, "jobs")), 1)

    def test_call_to_user_reaches_new_node(self):
        """The new node is asked."""
        self.assertEqual(len(self.late(kinds.PULL, "work", user="ann")), 1)

    def test_push_to_a_session_that_goes_home(self):
        """No node says that it has a session whose id names it; the push finds it nevertheless."""
        self.assertTrue(self.ann.go(2).resumed)
        self.ann.leave()
        release = self.hold(2, 3)
        self.knock(1)
        self.eve.send(kinds.PUSH, "hi", b"x", session=self.ann.welcome.session)
        self.all.settle(0.1)
        release()
        self.assertEqual(self.ann.bodies(), [b"x"])

    def test_call_numbers_stay_unique_across_migrations(self):
        """One that it has not answered two moves later has another number than those that it is asked on its way."""
        self.bob.send(kinds.PULL, "work", b"1", user="ann")
        self.all.settle()
        self.assertTrue(self.ann.go(2).resumed)
        numbers = {each.seq for each in self.ann.arrived}
        self.assertTrue(self.ann.go(3).resumed)
        self.assertGreater(self.ann.guest.connection.session.next_seq, max(numbers) + 1000)

    def test_second_subscriber_waits_for_announcement(self):
        """It is answered when the other nodes know of the first one's channel, no sooner."""
        release = self.hold(1, 2)
        zoe = self.all.guest(1)
        for guest in (self.ann.guest, zoe):
            guest.send(kinds.SUBSCRIBE, "room")
        self.all.settle(0.1)
        self.assertEqual(zoe.got, [])
        release()
        self.assertEqual(zoe.answer(zoe.seq).kind, kinds.REPLY)


class HistoryTests(RaceTestCase):
    """Histories that all nodes share."""

    def setUp(self):
        super().setUp()
        self.ann.guest.send(kinds.SUBSCRIBE, "kept")
        self.all.cores[1].store()
        self.all.settle(0.1)
        self.lagging: set[int] = set()
        for node, core in self.all.cores.items():
            moves(core).share(partial(self.catch_up, node))

    def catch_up(self, node: int, then: Callable[[bool], object]) -> None:
        then(node not in self.lagging)

    def test_waits_for_nodes_that_lag(self):
        """Neither the old nor the new node may: it would miss publications, or get them twice."""
        for node, lagging in ((2, 1), (3, 3)):
            self.lagging = {lagging}
            self.ann.leave()
            guest = self.knock(node)
            self.all.settle(1.5)
            self.assertEqual(self.resumed(guest), [])
            self.lagging = set()
            self.all.settle(0.2)
            self.assertEqual(self.resumed(guest), [True])

    def test_sessions_migrate_without_majority(self):
        """Without a majority sessions move, too."""
        self.lagging = {1, 2}
        self.ann.leave()
        guest = self.knock(2)
        self.all.settle(2.5)
        self.assertEqual(self.resumed(guest), [True])

    def test_a_call_behind_what_both_have(self):
        """The call knows its place among the frames: taken back, it is that frame that is not sent."""
        self.ann.leave()
        release = self.hold(3, 1)
        guest = self.knock(2)
        event = Message(kinds.EVENT, "kept", b"x", fields={kinds.OFFSET: 1, kinds.EPOCH: "e"})
        for node in (1, 2):
            hub = self.all.cores[node].hub
            hub.deliver(event, [hub.sessions[self.ann.welcome.session]])
        self.bob.send(kinds.PULL, "work", b"?", user="ann")
        release()
        session = guest.connection.session
        self.assertEqual([each.kind for each in self.ann.read()], [kinds.EVENT, kinds.PULL])
        self.assertEqual([each.index for each in session.pending.values()], [session.sent])


class FailureTests(RaceTestCase):
    """Nodes that die, and connections that are given up."""

    def dies_meanwhile(self, body: bytes) -> Welcome:
        """Node 2 was to take the session, and had begun to collect what bob publishes."""
        self.ask(self.ann.guest, kinds.SUBSCRIBE, "room")
        self.ann.leave()
        release = self.hold(3, 1)
        self.knock(2)
        for _ in range(2):
            self.bob.send(kinds.PUBLISH, "room", body, seq=0)
        self.all.settle()
        self.all.kill(2)
        release()
        return self.ann.come(1)

    def test_the_new_node_dies(self):
        """The old one has kept that, too."""
        self.assertTrue(self.dies_meanwhile(b"x").resumed)
        self.assertEqual(self.ann.bodies(), [b"x", b"x"])

    def test_buffer_during_migration_is_limited(self):
        """Not more than a session may keep."""
        self.assertFalse(self.dies_meanwhile(bytes(60_000)).resumed)

    def test_call_is_unknown_if_new_node_dies_later(self):
        """A call that came while the client was away may have been carried out there."""
        self.ann.leave()
        seq = self.eve.send(kinds.PULL, "work", b"?", user="ann")
        self.all.settle()
        self.assertTrue(self.ann.come(2).resumed)
        self.all.kill(2)
        self.all.settle()
        self.assertEqual(self.eve.answer(seq).get(kinds.OUTCOME), "unknown")

    def test_it_dies_with_a_call_of_its_own(self):
        """The end of the move ends the call, too, which that node asked for later; nothing is left of either."""
        self.ann.leave()
        release = self.hold(1, 2)
        self.knock(2)
        self.bob.send(kinds.PULL, "work", b"?", user="ann")
        self.all.settle()
        release()
        self.all.kill(2)
        self.assertEqual(len(self.all.messages[1].delivery.calls), 0)

    def test_earlier_hello_does_not_take_session(self):
        """It does not take the session from the client's later connection."""
        self.ann.leave()
        release = self.hold(2, 1)
        earlier = self.knock(2)
        later = self.knock(1)
        release()
        earlier.vanish()
        self.all.settle(1.0)
        self.assertEqual((self.resumed(later), later.peer.closed), ([True], None))

    def test_an_earlier_hello_that_has_waited(self):
        """Nor when its node takes the connection for alive: that is closed, and may be made again."""
        self.ann.leave()
        moves(self.all.cores[2]).arriving[self.ann.welcome.session] = busy = object()  # type: ignore[assignment]
        earlier = self.knock(2)
        self.all.settle(0.2)
        later = self.knock(1)
        self.assertIs(moves(self.all.cores[2]).arriving.pop(self.ann.welcome.session), busy)
        self.all.settle(1.0)
        self.assertEqual((earlier.goodbye().reason, later.peer.closed), (kinds.UNAVAILABLE, None))

    def test_drain_disconnects_client_waiting_for_migration(self):
        """A node that is drained sends away who waits for it, too."""
        self.hold(3, 2)
        self.ann.leave()
        guest = self.knock(2)
        self.all.cores[2].gate.draining.start(0.0)
        self.assertEqual(guest.goodbye().reason, kinds.DRAIN)
