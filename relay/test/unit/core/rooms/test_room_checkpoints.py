"""Tests for checkpointed rooms on two hosts and a gate, with the real key-value state machine behind faulty links."""

import msgspec
from pydantic import BaseModel, Field, SecretStr
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import capturedLogs, formatEvent

from relay import errors
from relay.admin.dispatcher import ALL_PERMISSIONS, AdminDispatcher, Caller
from relay.admin.handlers.rooms import RoomOperations
from relay.admin.schema.catalog import OPERATIONS
from relay.cluster.raft.types import Entry
from relay.config.auth import EVERYTHING, Permit
from relay.core.permissions import permissions_for
from relay.core.queues.crashes.guard import CRASHES_MAX as JOB_CRASHES_MAX
from relay.core.rooms import runner
from relay.core.rooms.checkpoints import ownership, set_aside
from relay.core.rooms.checkpoints import runner as checkpointed_runner
from relay.core.rooms.checkpoints.crashes import RECOVERIES_MAX
from relay.core.rooms.checkpoints.ownership import FULL_SHOWN_S, WRITE_S
from relay.core.rooms.checkpoints.requests import RESUMABLE_S, SILENT_S, Claim, Heartbeat, SeatLookup, Stamp, Write
from relay.core.rooms.checkpoints.set_aside import RESTORE_AGAIN_S, UNRESTORABLE_S_MAX
from relay.core.rooms.gateway import INFO_DEPTH_MAX
from relay.core.rooms.messages import BackendCall, CloseRequest, CommitMigration
from relay.core.rooms.migration import serialize_room
from relay.core.rooms.room_types import RoomType
from relay.keys.kv.commands import Delete, Put, Txn
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.node.room_checkpoints import HOSTS, OWNERS, STATES, CheckpointStore
from relay.rooms import Room, backend_method, checkpointed
from relay.test.support.fixtures.rooms import LINK_S, Node, RoomCase
from relay.wire import kinds

EVERY_S = 10
RECOVERY_S = SILENT_S + 3
ROOM = "game.one"


class Moves(msgspec.Struct):
    moves: list[str] = []


@checkpointed(every_s=EVERY_S)
class Match(Room):
    pattern = "game.*"
    rate = 10
    hold_s = 1
    state: Moves
    case = None

    def created(self):
        self.state = Moves()

    def asked(self, member, name, value):
        self.state.moves.append(name * (value or 1))
        self.case.during_move()
        if name == "win":
            self.send("won")
            self.close()

    def closed(self):
        return self.case.store_result((self.interruption, self.state.moves))

    @backend_method
    def count_moves(self):
        return len(self.state.moves)


class Levels(Moves, kw_only=True):
    level: int


class IncompatibleMatch(Match):
    state: Levels


class NamedCards(BaseModel):
    deck: list[str] = Field([], exclude=True)


class NumberedCards(BaseModel):
    deck: list[int] = Field([], exclude=True)


class CardMatch(Match):
    state: NamedCards

    def created(self):
        self.state = NamedCards(deck=["ace"])


class IncompatibleCardMatch(Match):
    state: NumberedCards


class Log:
    """Applies each command after a moment."""

    def __init__(self, machine, clock):
        self._machine = machine
        self._clock = clock
        self._index = 0

    def propose(self, data, done):
        self._index += 1
        entry = Entry(term=1, index=self._index, data=data)
        self._clock.callLater(LINK_S, lambda: done(self._machine.apply([entry])[0], None))

    def read_index(self, done):
        done(None, None)


class CheckpointCase(RoomCase):
    """Ann plays through the gate, in a room on ``home``. The requests of the nodes in ``cut`` go to ``delayed``."""

    count = 3

    def setUp(self):
        self.keys = None
        self.cut = set()
        self.delayed = []
        self.results = []
        self.patch(Match, "case", self)
        self.start(Match)
        for node in self.nodes:  # Otherwise, the collector ends the pending saves during a later test.
            self.addCleanup(node.rooms.stop)
        self.nodes[-1].draining = True
        self.ann = self.player("ann")
        self.ann.join(ROOM)
        self.spare, self.home = sorted(self.nodes[:2], key=lambda node: len(node.rooms.host.runners))

    def connect_to_checkpoints(self, number, core):
        if self.keys is None:
            machine = KeyValueMachine()
            self.keys = KeyValueClient(machine, Log(machine, self.clock), self.clock)
        store = self.store = CheckpointStore(lambda: self.keys, self.clock)

        async def send(request):
            if number in self.cut:
                self.delayed.append(request)
                await Deferred()
            return await store.answer(request)

        return send

    def during_move(self):
        pass

    def store_result(self, result):
        self.results.append(result)

    def kill(self, node):
        node.links.disconnect()
        node.rooms.stop()

    def deliver(self, request):
        response = Deferred.fromCoroutine(self.store.answer(request))
        self.wait(0.05)
        return self.successResultOf(response)

    def stored(self, prefix=STATES):
        return list(self.keys.state.keys.with_prefix(prefix))

    def set_limits(self, **limits):
        self.keys.state.limits = msgspec.structs.replace(self.keys.state.limits, **limits)

    def moves(self, player=None):
        self.wait(0.2)
        return (player or self.ann).read()["moves"]

    def events(self):
        self.ann.read()
        return self.ann.events

    def problems(self, node):
        return " ".join(problem.message for problem in node.rooms.problems.current())

    def allow_rejoin_by_user(self):
        for node in self.nodes:
            node.rooms._room_types.of(ROOM).rejoin_by_user = True

    def age_checkpoints(self, seconds):
        for node in self.nodes:
            node.core.set_clock(seconds)


class DamageTests(CheckpointCase):
    def crash_with(self, prefix, damage):
        self.kill(self.home)
        self.wait(0.1)
        (pair,) = self.stored(prefix)
        self.keys.state.keys.put(pair.key, damage(pair.value), 0)
        self.wait(RECOVERY_S)

    def assert_is_set_aside(self):
        self.assertIn(ROOM, self.problems(self.spare))
        self.assertEqual(len(self.stored()), 1)
        self.allow_rejoin_by_user()
        bob = self.player("bob")
        bob.join("game.*")
        self.assertEqual(self.moves(bob), [])

    def test_undecodable_checkpoint_stops_only_its_room(self):
        self.crash_with(STATES, lambda _: b"\xc1")
        self.assert_is_set_aside()

    def test_undecodable_member_stops_only_its_room(self):
        self.crash_with(STATES, lambda encoded: encoded.replace(b"\xa4user\xa3ann", b"\xa4user\xa3\xff\xff\xff"))
        self.assert_is_set_aside()

    def test_room_with_an_undecodable_stamp_is_recovered(self):
        self.crash_with(OWNERS, lambda _: b"\xff")
        self.assertEqual(len(self.spare.rooms.host.runners), 1)


class BackendAndSeatTests(CheckpointCase):
    def send(self, request):
        result = Deferred.fromCoroutine(self.nodes[-1].rooms.send_backend_request("default", request))
        self.wait(0.3)
        return result

    def test_call_is_unavailable_until_the_room_is_recovered(self):
        call = BackendCall(ROOM, "count_moves", b"{}")
        self.kill(self.home)
        self.failureResultOf(self.send(call), errors.Unavailable)
        self.wait(RECOVERY_S)
        self.assertEqual(self.successResultOf(self.send(call)), b"0")

    def test_closed_room_leaves_its_result_and_no_checkpoint(self):
        self.successResultOf(self.send(CloseRequest(ROOM)))
        self.assertEqual(self.results, [("operator", [])])
        self.assertEqual(self.stored(), [])

    def test_user_regains_the_seat_in_a_recovered_room(self):
        self.allow_rejoin_by_user()
        self.kill(self.home)
        self.ann.client.send(kinds.GOODBYE, seq=0)
        self.wait(RECOVERY_S + 1)
        returned = self.player("ann")
        returned.join()
        self.assertEqual(returned.seat["member"], self.ann.seat["member"])


class ReturningUserTests(CheckpointCase):
    def setUp(self):
        self.patch(Match, "_relay_rejoin_by_user", True)
        super().setUp()

    def test_user_gets_no_second_match_while_the_first_is_between_nodes(self):
        self.kill(self.home)
        self.ann.client.send(kinds.GOODBYE, seq=0)
        returned = self.player("ann")
        self.assertRaises(errors.Unavailable, returned.join)
        for _ in range(round(RECOVERY_S / LINK_S)):
            if not self.homes():
                self.wait(LINK_S)
        returned.join()
        self.assertEqual(returned.seat["member"], self.ann.seat["member"])

    def test_user_gets_no_second_match_while_the_first_is_paused(self):
        (paused,) = self.home.rooms.host.runners.values()
        paused.standing.saved_until = 0
        self.ann.client.send(kinds.GOODBYE, seq=0)
        self.assertRaises(errors.Unavailable, self.player("ann").join)

    def test_other_users_get_a_match_meanwhile(self):
        self.kill(self.home)
        self.assertNotEqual(self.player("bob").join(), ROOM)

    def test_seat_in_a_running_room_does_not_block_a_second_tab(self):
        second = self.player("ann")
        second.join()
        self.assertNotEqual(second.seat["member"], self.ann.seat["member"])

    def test_seat_is_found_only_for_another_session_in_its_realm(self):
        self.assertEqual(self.deliver(SeatLookup("default", "game.*", "ann", "new")), [ROOM])
        self.assertEqual(self.deliver(SeatLookup("other", "game.*", "ann", "new")), [])
        self.assertEqual(self.deliver(SeatLookup("default", "game.*", "ann", self.ann.welcome.session)), [])


class CrashTests(CheckpointCase):
    def test_play_goes_back_to_the_checkpoint_and_the_player_is_told(self):
        self.ann.ask("kept")
        self.wait(EVERY_S + 2)
        self.ann.ask("undone")
        self.assertEqual(self.moves(), ["kept", "undone"])
        self.kill(self.home)
        self.wait(RECOVERY_S)
        self.ann.ask("new")
        self.assertEqual(self.moves(), ["kept", "new"])
        self.assertEqual(self.events(), [("$rollback", 1)])
        self.assertEqual(self.ann.updates[-1].tick >> 32, 1)

    def test_player_is_told_before_the_first_move_after_a_rollback(self):
        self.kill(self.home)
        self.patch(Match, "rate", 0.1)
        self.wait(RECOVERY_S)
        self.ann.ask("new")
        self.assertEqual(self.events(), [("$rollback", 1)])

    def test_player_is_told_although_the_link_to_the_gate_was_failing(self):
        self.kill(self.home)
        self.nodes[-1].links.silent = True
        self.wait(RECOVERY_S)
        self.nodes[-1].links.silent = False
        self.wait(1)
        self.assertEqual(self.events(), [("$rollback", 1)])

    def test_move_is_unavailable_while_the_room_has_no_node(self):
        self.kill(self.home)
        self.assertEqual(self.assertRaises(errors.Unavailable, self.ann.ask, "refused").outcome, "not_done")

    def test_clock_of_the_room_includes_the_outage(self):
        self.kill(self.home)
        self.wait(RECOVERY_S)
        self.ann.read()
        self.assertGreater(self.ann.updates[-1].time, RECOVERY_S)

    def test_player_of_the_dead_node_regains_a_seat_that_was_just_confirmed(self):
        bob = self.player("bob", self.home.links.node_id)
        key = bob.call("join", room=ROOM)["key"]
        self.kill(self.home)
        bob = self.player("bob")
        self.assertRaises(errors.Unavailable, bob.join, ROOM, key=key)
        self.wait(RECOVERY_S + 5 * Match.hold_s)
        bob.join(ROOM, key=key)
        bob.read()
        self.assertEqual(bob.events, [("$rollback", 1)])

    def test_player_who_returns_after_the_end_is_told_of_the_rollback(self):
        bob = self.player("bob", self.home.links.node_id)
        seat = bob.call("join", room=ROOM)
        self.kill(self.home)
        self.wait(RECOVERY_S)
        self.ann.ask("win")
        self.wait(0.5)

        bob = self.player("bob")
        bob.seat = seat
        self.assertRaises(errors.NotFound, bob.join, ROOM, key=seat["key"])
        bob.read()

        self.assertEqual(bob.events, [("$rollback", 1), ("closed", None)])

    def test_name_of_an_orphan_is_not_given_away(self):
        self.kill(self.home)
        self.assertRaises(errors.Unavailable, self.player("bob").join, ROOM)

    def test_room_that_never_existed_is_not_found(self):
        self.assertRaises(errors.NotFound, self.player("bob").join, "game.other", create=False)

    def test_gate_waits_until_a_host_has_capacity(self):
        self.spare.draining = True
        self.kill(self.home)
        self.wait(20)
        self.assertEqual(self.homes(), [])
        self.spare.draining = False
        self.wait(2)
        self.assertEqual(self.events(), [("$rollback", 1)])

    def test_gate_reports_a_room_that_has_left_the_store(self):
        self.kill(self.home)
        self.keys.state.delete([pair.key for pair in self.stored(OWNERS) + self.stored()])
        self.wait(15)
        self.assertEqual(self.events(), [("lost", None)])

    def test_old_match_is_closed_instead_of_resumed(self):
        self.kill(self.home)
        self.age_checkpoints(RESUMABLE_S)
        self.wait(RECOVERY_S)
        self.assertEqual(self.results, [("expired", [])])
        self.assertEqual((self.stored(), len(self.stored(HOSTS))), ([], 2))


class LongDrainTests(CheckpointCase):
    DRAIN_S = 1800

    def setUp(self):
        super().setUp()
        self.ann.ask("kept")
        hub = self.home.core.hub
        rooms = msgspec.structs.replace(hub.config.rooms, drain_s=self.DRAIN_S)
        hub.config = msgspec.structs.replace(hub.config, rooms=rooms)
        self.spare.draining = True
        self.home.rooms.checkpoints.release_all()
        self.wait(0.1)

    def resume_after(self, seconds):
        self.age_checkpoints(seconds)
        self.spare.draining = False
        self.wait(RECOVERY_S)

    def test_drain_does_not_count_towards_expiry(self):
        self.resume_after(self.DRAIN_S + RESUMABLE_S - 60)
        self.assertEqual((self.results, self.homes()), ([], [self.spare.links.node_id]))

    def test_room_still_expires_after_the_drain(self):
        self.resume_after(self.DRAIN_S + RESUMABLE_S)
        self.assertEqual(self.results, [("expired", ["kept"])])

    def test_members_keep_waiting_during_the_drain(self):
        lookups = self.home.rooms.checkpoints.lookups
        self.assertTrue(lookups.may_return("default", ROOM, "session", silent_s=self.DRAIN_S))


class FencingTests(CheckpointCase):
    def test_host_without_the_store_pauses_before_another_takes_over(self):
        self.cut.add(self.home.links.node_id)
        self.wait(SILENT_S - 0.4)
        self.assertRaises(errors.Unavailable, self.ann.ask, "refused")
        (stale,) = self.home.rooms.host.runners.values()
        self.assertEqual((self.spare.rooms.host.runners, stale.room.state.moves), ({}, []))

        self.wait(3)
        self.home.rooms.host.send_heartbeats(include_all=True)  # The paused copy must not attract the gate.
        self.clock.advance(LINK_S)
        self.ann.ask("new")
        self.cut.clear()
        self.wait(6)
        self.assertEqual((self.homes(), self.results), ([self.spare.links.node_id], []))

    def test_move_is_not_confirmed_if_the_process_was_suspended_in_it(self):
        bob = self.player("bob", self.home.links.node_id)
        bob.join(ROOM)
        self.during_move = lambda: setattr(self.clock, "rightNow", self.clock.seconds() + SILENT_S)
        self.assertEqual(self.assertRaises(errors.Unavailable, bob.ask, "late").outcome, "unknown")

    def test_outage_of_the_store_loses_nothing(self):
        self.ann.ask("kept")
        self.cut.add(self.home.links.node_id)
        self.wait(1)
        self.cut.update((1, 2, 3))
        self.wait(20)
        self.cut.remove(self.spare.links.node_id)  # It must not count the outage against the owner.
        self.wait(2)
        self.cut.clear()
        self.wait(6)
        self.ann.ask("new")
        self.assertEqual((self.moves(), self.events()), (["kept", "new"], []))

    def test_room_of_a_living_host_cannot_be_claimed(self):
        self.assertIsNone(self.deliver(Claim(("default", ROOM), "another host", 1)))

    def test_only_one_of_two_simultaneous_claims_succeeds(self):
        self.spare.draining = True
        self.home.rooms.checkpoints.release_all()
        self.wait(0.1)
        first = Deferred.fromCoroutine(self.store.answer(Claim(("default", ROOM), "a first host", 1)))
        self.assertIsNone(self.deliver(Claim(("default", ROOM), "another host", 1)))
        self.assertIsNotNone(self.successResultOf(first))

    def test_other_hosts_can_neither_overwrite_nor_recreate_a_room(self):
        for host in ("!" * 12, "~" * 12):  # They sort before and after the owner.
            for action in ("create", "save", "release", "delete"):
                self.assertFalse(self.deliver(Write(("default", ROOM), action, Stamp(host, 1000), 0)))

    def test_heartbeat_that_overtakes_a_deposition_prevents_it(self):
        self.deliver(Heartbeat("a slow host."))
        execute = self.keys.execute

        async def overtake(operation):
            if operation.then == (Delete(HOSTS + "a slow host."),):
                await execute(Txn((Put(HOSTS + "a slow host.", b""),)))
            return await execute(operation)

        self.keys.execute = overtake
        self.wait(RECOVERY_S)
        self.assertGreater(self.keys.state.keys.get(HOSTS + "a slow host.").version, 1)

    def test_delayed_save_does_not_revive_a_finished_match(self):
        self.wait(EVERY_S - 0.5)
        self.cut.add(self.home.links.node_id)
        self.wait(1)
        self.cut.clear()
        self.wait(5)
        self.store_result = lambda result: Deferred()
        self.ann.ask("win")
        (save,) = [request for request in self.delayed if isinstance(request, Write)]
        self.assertFalse(self.deliver(save))


class ReleaseTests(CheckpointCase):
    def test_stop_loses_nothing(self):
        self.ann.ask("kept")
        self.home.rooms.checkpoints.release_all()
        self.wait(0.1)
        self.assertFalse(self.home.rooms.checkpoints.has_rooms())
        self.assertRaises(errors.Unavailable, self.ann.ask, "refused")
        self.kill(self.home)
        self.wait(1.5)
        self.ann.ask("new")
        self.assertEqual((self.moves(), self.events(), self.results), (["kept", "new"], [], []))

    def test_room_accepts_no_move_while_it_is_being_released(self):
        self.cut.add(self.home.links.node_id)
        self.home.rooms.checkpoints.release_all()
        self.assertRaises(errors.Unavailable, self.ann.ask, "refused")

    def test_drain_moves_a_room_only_if_another_host_has_capacity(self):
        self.home.draining = self.spare.draining = True
        self.wait(3)
        self.ann.ask("kept")
        self.spare.draining = False
        self.wait(3)
        self.assertEqual((self.homes(), self.moves()), ([self.spare.links.node_id], ["kept"]))

    def test_reloaded_room_is_still_saved(self):
        self.assertEqual(self.home.rooms.host.reload("default", ROOM), [])
        self.ann.ask("kept")
        self.wait(EVERY_S)
        self.assertIn(b"kept", self.stored()[0].value)

    def test_room_of_a_release_without_checkpoints_gets_them_when_it_migrates(self):
        plain = type("Plain", (Match,), {"_relay_checkpoint_s": None})
        self.spare.rooms._room_types.by_pattern["game.*"] = RoomType(plain)
        bob = self.player("bob")
        bob.join("game.two")
        self.assertEqual(len(self.stored()), 1)
        self.spare.draining = True
        self.wait(2.5)
        bob.ask("new")
        self.assertEqual(len(self.stored()), 2)

    def test_room_that_arrives_during_a_stop_is_released_too(self):
        transfer = serialize_room(self.home.rooms.host.runners["default", ROOM])
        self.spare.rooms.host.prepare_migration("default", msgspec.structs.replace(transfer, room="game.two"))
        self.spare.rooms.checkpoints.release_all()
        self.spare.rooms.host.commit_migration("default", CommitMigration("game.two"))
        self.wait(2)
        self.assertEqual(self.homes(), [self.home.links.node_id] * 2)

    def deploy_incompatible_release(self):
        self.spare.rooms._room_types.by_pattern["game.*"] = RoomType(IncompatibleMatch)
        self.ann.ask("kept")
        self.home.rooms.checkpoints.release_all()
        self.wait(5)
        self.assertEqual(len(self.flushLoggedErrors(msgspec.ValidationError)), 1)

    def test_checkpoint_waits_for_a_release_that_can_restore_it(self):
        self.deploy_incompatible_release()
        self.assertIn("`level`", self.problems(self.spare))
        self.spare.rooms._room_types.by_pattern["game.*"] = RoomType(Match)
        self.wait(RESTORE_AGAIN_S)
        self.ann.ask("new")
        self.assertEqual((self.moves(), self.events()), (["kept", "new"], []))

    def test_problems_name_a_room_and_count_them(self):
        self.spare.draining = True
        self.player("bob").join("game.two")
        self.spare.draining = False
        self.deploy_incompatible_release()
        self.assertRegex(self.problems(self.spare), r"cannot be restored: game\.\w+: .* game\.\w+ \(2 in all\)")

    def test_log_does_not_blame_restore_for_an_invalid_state(self):
        with capturedLogs() as events:
            self.deploy_incompatible_release()
        self.assertIn("restoring the room IncompatibleMatch failed", " ".join(map(formatEvent, events)))

    def test_checkpoint_is_not_resumed_without_its_hidden_fields(self):
        self.spare.rooms._room_types.by_pattern["game.*"] = RoomType(CardMatch)
        self.home.rooms._room_types.by_pattern["game.*"] = RoomType(IncompatibleCardMatch)
        self.player("bob").join("game.two")
        self.spare.rooms.checkpoints.release_all()
        self.wait(2)
        self.assertIn(b'["ace"]', self.stored(STATES + "game.two")[0].value)
        self.assertIn("deck", self.problems(self.home))
        self.assertEqual(len(self.flushLoggedErrors(msgspec.ValidationError)), 1)

    def test_invalid_property_is_a_problem(self):
        self.home.rooms.host.runners["default", ROOM].room.properties["teams"] = []
        self.home.rooms.checkpoints.release_all()
        self.wait(2)
        self.assertIn("properties", self.problems(self.spare))

    def test_checkpoint_that_nobody_can_restore_expires(self):
        self.patch(set_aside, "UNRESTORABLE_S_MAX", 2 * RESTORE_AGAIN_S)
        self.deploy_incompatible_release()
        self.wait(RESTORE_AGAIN_S)
        self.assertEqual(len(self.stored()), 1)
        self.wait(RESTORE_AGAIN_S)
        self.flushLoggedErrors(msgspec.ValidationError)
        self.assertEqual(self.stored(), [])

    def test_failures_of_an_earlier_checkpoint_do_not_count(self):
        self.patch(set_aside, "UNRESTORABLE_S_MAX", RESTORE_AGAIN_S)
        self.deploy_incompatible_release()
        gate = self.nodes[-1]
        gate.draining = False
        self.wait(2)
        self.ann.ask("new")
        gate.rooms.checkpoints.release_all()
        self.wait(RESTORE_AGAIN_S)
        self.assertEqual(len(self.flushLoggedErrors(msgspec.ValidationError)), 1)
        self.assertEqual(len(self.stored()), 1)

    def test_result_waits_for_a_fix_even_after_a_long_outage(self):
        self.spare.rooms._room_types.by_pattern["game.*"] = RoomType(IncompatibleMatch)
        self.store_result = lambda result: Deferred()
        self.ann.ask("win")
        del self.store_result
        self.kill(self.home)
        self.age_checkpoints(2 * UNRESTORABLE_S_MAX)
        self.wait(RECOVERY_S)
        self.assertTrue(self.flushLoggedErrors(msgspec.ValidationError))

        self.spare.rooms._room_types.by_pattern["game.*"] = RoomType(Match)
        self.wait(RESTORE_AGAIN_S + 1)
        self.assertEqual(self.results, [("", ["win"])])


class FinishTests(CheckpointCase):
    def test_finished_match_is_deleted_and_its_name_is_free(self):
        self.ann.ask("win")
        self.assertEqual((self.moves(), self.events()), (["win"], [("won", None), ("closed", None)]))
        self.assertEqual((self.results, self.stored(), self.stored(OWNERS)), ([("", ["win"])], [], []))
        self.ann.join(ROOM)

    def test_player_who_still_counts_as_away_gets_the_final_state(self):
        runner = self.home.rooms.host.runners["default", ROOM]
        (occupant,) = runner.occupants.values()
        runner.set_connected(occupant, connected=False)
        runner.room.asked(occupant.member, "win", None)
        self.assertEqual(self.moves(), ["win"])

    def return_with_key(self, error_class):
        return self.assertRaises(error_class, self.player("ann").call, "join", room=ROOM, key=self.ann.seat["key"])

    def test_player_with_a_new_session_learns_the_result(self):
        self.ann.ask("win")
        self.wait(Match.hold_s / 2)
        self.assertEqual(self.return_with_key(errors.NotFound).data["state"], {"moves": ["win"]})

    def test_player_whose_gate_missed_the_end_learns_the_result(self):
        self.patch(Match, "hold_s", 120)
        bob = self.player("bob", self.home.links.node_id)
        bob.join(ROOM)
        self.nodes[-1].links.silent = True
        bob.ask("win")
        self.wait(1)
        self.nodes[-1].links.silent = False
        self.wait(15)
        self.assertEqual((self.events(), self.moves()), ([("closed", None)], ["win"]))

    def test_returning_player_waits_for_a_result_that_only_closed_can_store(self):
        stored = Deferred()
        self.store_result = lambda result: stored
        room = self.home.rooms.host.runners["default", ROOM].room
        room.save = lambda: 1 / 0
        room.asked(None, "win", None)
        self.wait(0.5)
        self.return_with_key(errors.Unavailable)
        stored.callback(None)
        self.assertEqual(self.return_with_key(errors.NotFound).data["state"], {"moves": ["win"]})
        self.flushLoggedErrors(ZeroDivisionError)

    def test_nobody_learns_of_an_end_that_is_not_stored(self):
        self.cut.add(self.home.links.node_id)
        self.assertEqual(self.assertRaises(errors.Unavailable, self.ann.ask, "win").outcome, "unknown")
        self.assertEqual((self.moves(), self.events(), self.results), ([], [], []))

    def test_final_state_of_a_step_is_not_shown_before_it_is_stored(self):
        room = self.home.rooms.host.runners["default", ROOM].room
        room.step = lambda tick, now: room.asked(None, "win", None)
        self.cut.add(self.home.links.node_id)
        self.assertEqual((self.moves(), self.events()), ([], []))

    def send_join_that_ends_a_slow_match(self):
        room = self.home.rooms.host.runners["default", ROOM].room
        room.rate = 1
        room.joined = lambda player: room.asked(player, "win", None)
        bob = self.player("bob")
        bob.client.send(kinds.PULL, "$room.join", {"room": ROOM})
        self.wait(1)
        return [message.name for message in bob.client.receive(kinds.PUSH)]

    def test_join_does_not_show_an_end_that_is_not_stored(self):
        self.during_move = lambda: self.cut.add(self.home.links.node_id)
        self.assertEqual(self.send_join_that_ends_a_slow_match(), [])

    def test_join_shows_the_end_once_it_is_stored(self):
        self.assertEqual(self.send_join_that_ends_a_slow_match(), ["$room.event", "$room.state", "$room.left"])

    def test_another_host_repeats_an_unfinished_closed(self):
        self.store_result = lambda result: Deferred()
        self.ann.ask("win")
        del self.store_result
        self.kill(self.home)
        self.wait(RECOVERY_S)
        self.assertEqual((self.results, self.homes(), self.stored()), ([("", ["win"])], [], []))

    def test_closed_is_repeated_until_it_returns(self):
        self.store_result = lambda result: 1 / 0
        self.ann.ask("win")
        self.assertTrue(self.flushLoggedErrors(ZeroDivisionError))
        del self.store_result
        self.wait(3)
        self.assertEqual((self.results, self.stored()), ([("", ["win"])], []))

    def test_closed_that_never_returns_is_repeated_and_then_given_up(self):
        self.patch(runner, "CLOSED_S_MAX", 4)
        self.patch(ownership, "RESUMABLE_S", 8)
        self.store_result = lambda result: Deferred()
        self.ann.ask("win")
        self.wait(13)
        self.assertEqual(len(self.flushLoggedErrors(errors.DeadlineExceeded)), 2)
        self.assertEqual((self.stored(), self.home.rooms.checkpoints.idle_count), ([], 0))
        self.ann.join(ROOM)


class SpaceTests(CheckpointCase):
    def fill_store(self):
        self.set_limits(bytes_max=self.keys.state.keys.bytes)

    def test_room_pauses_while_its_checkpoint_is_overdue(self):
        self.fill_store()
        self.ann.ask("kept")
        self.wait(EVERY_S + WRITE_S)
        self.assertRaises(errors.Unavailable, self.ann.ask, "refused")
        self.assertIn("rooms.key_group", self.problems(self.home))
        self.set_limits(bytes_max=1_000_000)
        self.wait(1)
        self.ann.ask("new")
        self.assertEqual(self.moves(), ["kept", "new"])
        self.wait(FULL_SHOWN_S)
        self.assertEqual(self.problems(self.home), "")

    def test_match_finishes_in_a_full_store_once_its_result_is_stored(self):
        self.fill_store()
        storing = Deferred()
        self.store_result = lambda result: storing
        self.ann.client.send(kinds.PULL, "$room.ask", {"room": ROOM, "name": "win"})
        self.assertEqual((self.moves(), self.events()), ([], []))
        storing.callback(None)
        self.assertEqual((self.moves(), self.events()[-1], self.stored()), (["win"], ("closed", None), []))

    def test_no_room_is_created_in_a_store_that_is_nearly_full(self):
        self.ann.ask("x", 9000)
        self.wait(EVERY_S)
        self.set_limits(bytes_max=11_000)
        self.assertRaises(errors.Unavailable, self.player("bob").join, "game.two")
        self.wait(1)
        self.assertEqual((len(self.homes()), self.results), (1, []))

    def test_room_that_outgrows_a_key_is_closed(self):
        self.set_limits(value_bytes_max=1000)
        self.ann.ask("x", 1000)
        self.wait(EVERY_S + 1)
        self.assertEqual(self.results, [("unsaved", ["x" * 1000])])
        self.assertEqual(self.events(), [("closed", {"interruption": "unsaved"})])

    def test_room_that_would_lose_a_secret_is_closed(self):
        secret = SecretStr("undeclared")
        self.home.rooms.host.runners["default", ROOM].room.state.moves.append(secret)
        self.wait(EVERY_S + 1)
        self.assertEqual(self.results, [("unsaved", [secret])])

    def test_deepest_info_is_saved_and_restored(self):
        self.player("bob").join(ROOM, info=msgspec.json.decode("[" * INFO_DEPTH_MAX + "]" * INFO_DEPTH_MAX))
        self.home.rooms.checkpoints.release_all()
        self.wait(2)
        self.assertEqual(self.homes(), [self.spare.links.node_id])

    def test_deeper_info_is_refused(self):
        info = [msgspec.json.decode("[" * INFO_DEPTH_MAX + "]" * INFO_DEPTH_MAX)]
        self.assertRaises(errors.BadBody, self.player("bob").join, ROOM, info=info)

    def test_info_of_the_members_is_limited(self):
        for number in range(4):
            self.player(f"p{number}").join(ROOM, info="x" * 8000)
        self.assertRaises(errors.LimitExceeded, self.player("bob").join, ROOM, info="x" * 8000)

    def test_return_that_cannot_be_saved_keeps_the_seat_and_is_not_confirmed(self):
        self.fill_store()
        self.ann.ask("x", 100)
        again = self.player("ann")
        for _ in range(2):
            self.assertRaises(errors.Unavailable, again.join, ROOM, key=self.ann.seat["key"])
        self.set_limits(bytes_max=1_000_000)
        self.wait(1)
        again.join(ROOM, key=self.ann.seat["key"])
        self.assertEqual((again.seat["member"], self.moves(again)), (self.ann.seat["member"], ["x" * 100]))

    def test_client_whose_return_has_failed_gets_nothing_that_makes_it_give_up_the_seat(self):
        self.fill_store()
        self.ann.ask("x", 100)
        again = self.player("ann")
        self.assertRaises(errors.Unavailable, again.join, ROOM, key=self.ann.seat["key"])
        again.client.inbox.clear()
        self.wait(15)
        self.set_limits(bytes_max=1_000_000)
        self.wait(2)
        self.assertEqual([message.name for message in again.client.receive(kinds.PUSH)], [])
        again.join(ROOM, key=self.ann.seat["key"])

    def test_user_whose_return_has_failed_can_try_again_without_the_key(self):
        self.allow_rejoin_by_user()
        self.fill_store()
        self.ann.ask("x", 100)
        self.ann.client.send(kinds.GOODBYE, seq=0)
        again = self.player("ann")
        self.assertRaises(errors.Unavailable, again.join, ROOM)
        self.set_limits(bytes_max=1_000_000)
        again.join(ROOM)
        self.assertEqual(again.seat["member"], self.ann.seat["member"])

    def test_second_attempt_does_not_confirm_a_return_that_is_being_saved(self):
        self.cut.add(self.home.links.node_id)
        again = self.player("ann")
        again.client.send(kinds.PULL, "$room.join", {"room": ROOM, "key": self.ann.seat["key"]})
        self.wait(0.3)
        self.assertRaises(errors.Unavailable, again.join, ROOM, key=self.ann.seat["key"])

    def crash_host_while_saving_a_return(self):
        self.cut.add(self.home.links.node_id)
        again = self.player("ann")
        again.client.send(kinds.PULL, "$room.join", {"room": ROOM, "key": self.ann.seat["key"]})
        self.wait(0.3)
        self.kill(self.home)
        self.wait(0.1)
        again.client.inbox.clear()
        return again

    def test_client_keeps_its_seat_if_the_host_crashes_while_saving_its_return(self):
        again = self.crash_host_while_saving_a_return()
        self.wait(RECOVERY_S + 10)
        self.assertEqual([message.body for message in again.client.receive(kinds.PUSH)], [])
        again.join(ROOM, key=self.ann.seat["key"])
        self.assertEqual(again.seat["member"], self.ann.seat["member"])

    def test_returning_client_is_told_if_the_room_has_left_the_store(self):
        again = self.crash_host_while_saving_a_return()
        self.keys.state.delete([pair.key for pair in self.stored(OWNERS) + self.stored()])
        self.wait(RECOVERY_S + 10)
        [push] = again.client.receive(kinds.PUSH)
        self.assertEqual((push.name, msgspec.json.decode(push.body)["name"]), ("$room.left", "lost"))

    def test_join_that_does_not_fit_fails_and_spares_the_match(self):
        self.set_limits(value_bytes_max=1000)
        self.assertRaises(errors.Unavailable, self.player("bob").join, ROOM, info="x" * 1000)
        self.wait(EVERY_S + 2)
        self.ann.ask("new")


class SetAsideCase(CheckpointCase):
    """The room has one host at a time, ``home``, which a supervisor replaces."""

    def setUp(self):
        super().setUp()
        self.gate = self.nodes[-1]
        self.spare.draining = True
        self.ann.ask("kept")
        self.restart()

    def replace_home(self, room_class=Match):
        self.kill(self.home)
        number = self.home.links.node_id
        self.home = self.nodes[number - 1] = Node(
            self, number, [room_class], EVERYTHING, self.gate.core.hub.config.rooms
        )
        self.addCleanup(self.home.rooms.stop)
        self.wait(1.2)

    def connect_to_checkpoints(self, number, core):
        core.rng.seed(f"{number} {self.clock.seconds()}")  # Each run of a node is another host.
        return super().connect_to_checkpoints(number, core)

    def restart(self, room_class=Match):
        self.home.rooms.checkpoints.release_all()
        self.wait(0.1)
        self.replace_home(room_class)

    def crash(self, times=1):
        for _ in range(times):
            # Deposing the host at once spares the test the wait.
            deposition = Txn((Delete(HOSTS + self.home.rooms.checkpoints._store.host),))
            ensureDeferred(self.keys.execute(deposition))
            self.replace_home()

    def operate(self, node, name, names=EVERYTHING, realm="default", permissions=ALL_PERMISSIONS, **fields):
        dispatcher = AdminDispatcher(self.clock)
        RoomOperations(dispatcher, node.core.hub, node.rooms)
        operation = OPERATIONS[name]
        caller = Caller(
            name="operator", realm=realm, permissions=permissions, name_permissions=permissions_for(names, "")
        )
        result = Deferred.fromCoroutine(
            dispatcher.execute(operation, msgspec.convert(fields, operation.request), caller)
        )
        self.wait(0.3)
        return result

    def listed(self, node=None, **options):
        page = self.successResultOf(self.operate(node or self.home, "room.list", **options))
        return {row.room: row.set_aside for row in page.rooms}

    def close(self):
        self.successResultOf(self.operate(self.gate, "room.close", room=ROOM))

    def hang(self, *arguments):
        """Block the process until a stop interrupts the callback."""
        self.clock.rightNow += SILENT_S
        raise TimeoutError


class CrashCountTests(SetAsideCase):
    def test_room_outlasts_a_job_that_keeps_crashing_its_process(self):
        self.crash(JOB_CRASHES_MAX + 1)
        self.assertEqual(self.listed(), {ROOM: ""})

    def test_orderly_restarts_do_not_count(self):
        self.crash(RECOVERIES_MAX)
        self.restart()
        self.assertEqual(self.listed(), {ROOM: ""})

    def test_crashes_are_forgotten_once_the_room_has_run_for_a_while(self):
        self.patch(checkpointed_runner, "STABLE_S", EVERY_S - 1)
        self.crash(RECOVERIES_MAX)
        self.wait(EVERY_S)
        self.crash(RECOVERIES_MAX)
        self.assertEqual(self.listed(), {ROOM: ""})

    def test_hang_that_a_stop_interrupts_counts(self):
        self.crash(RECOVERIES_MAX)
        self.home.rooms.host.runners["default", ROOM].notify("step", function=self.hang)
        self.restart()
        self.assertEqual(self.listed(), {ROOM: "crashes"})
        self.flushLoggedErrors(TimeoutError)

    def test_interrupted_restoration_counts(self):
        self.crash(RECOVERIES_MAX)
        self.patch(Match, "restore", self.hang)
        self.restart()
        self.wait(1)
        self.assertEqual(self.listed(), {ROOM: "crashes"})
        self.flushLoggedErrors(TimeoutError)

    def test_crashes_in_closed_count_and_the_result_is_kept(self):
        self.store_result = lambda result: Deferred()
        self.ann.ask("win")
        self.crash(RECOVERIES_MAX + 1)
        self.assertEqual(self.listed(), {ROOM: "crashes"})
        del self.store_result
        self.close()
        self.assertEqual(self.results, [("", ["kept", "win"])])


class HeldRoomTests(SetAsideCase):
    def setUp(self):
        super().setUp()
        self.crash(RECOVERIES_MAX + 1)

    def test_no_host_runs_it(self):
        self.spare.draining = False
        self.wait(RECOVERY_S)
        self.assertEqual(self.homes(), [])
        self.assertEqual(self.listed(), {ROOM: "crashes"})

    def test_problem_names_it_only_in_private(self):
        (problem,) = self.home.rooms.checkpoints.set_aside.problems()
        self.assertIn(ROOM, problem.message)
        self.assertNotIn(ROOM, problem.public_message)

    def test_only_permitted_callers_see_it(self):
        self.assertEqual(self.listed(names=Permit(call=("game.other",))), {})
        self.assertEqual(self.listed(realm="other"), {})

    def test_listing_it_needs_the_permission_to_read(self):
        self.assertEqual(self.listed(permissions={"read"}, names=Permit(call=(ROOM,))), {ROOM: "crashes"})
        self.failureResultOf(self.operate(self.home, "room.list", permissions=set()), errors.Denied)

    def test_other_callers_can_neither_close_nor_resume_it(self):
        refusals = [
            ({"permissions": {"read", "publish"}}, errors.Denied),
            ({"names": Permit(call=("game.other",))}, errors.Denied),
            ({"realm": "other"}, errors.NotFound),
        ]
        for caller, error in refusals:
            for node, operation in ((self.gate, "room.close"), (self.home, "room.close"), (self.home, "room.reload")):
                self.failureResultOf(self.operate(node, operation, room=ROOM, **caller), error)
        self.assertEqual(self.listed(), {ROOM: "crashes"})

    def test_operator_of_only_this_room_closes_it(self):
        closing = self.operate(self.gate, "room.close", Permit(call=(ROOM,)), permissions={"operate"}, room=ROOM)
        self.successResultOf(closing)
        self.assertEqual(self.stored(), [])

    def test_its_name_stays_taken(self):
        self.assertRaises(errors.Unavailable, self.player("bob").join, ROOM)

    def test_returning_player_learns_why_on_every_node(self):
        for node in range(1, self.count + 1):
            self.assertRaises(errors.RoomSetAside, self.player("ann", node).join, ROOM, key=self.ann.seat["key"])

    def test_other_rooms_play(self):
        bob = self.player("bob")
        bob.join()
        bob.ask("move")
        self.assertEqual(self.moves(bob), ["move"])

    def test_reload_resumes_it(self):
        self.successResultOf(self.operate(self.home, "room.reload", room=ROOM))
        self.ann.ask("new")
        self.assertEqual(self.moves(), ["kept", "new"])

    def test_orderly_restart_resumes_it_until_the_next_crash(self):
        self.restart()
        self.assertEqual(self.listed(), {ROOM: ""})
        self.crash()
        self.assertEqual(self.listed(), {ROOM: "crashes"})

    def test_crash_of_its_holder_does_not_resume_it(self):
        self.crash()
        self.assertEqual(self.listed(), {ROOM: "crashes"})

    def test_rolling_restart_resumes_it_only_on_a_restarted_node(self):
        self.spare.draining = False
        self.home.rooms.checkpoints.release_all()
        self.wait(1.2)
        self.assertEqual(self.listed(self.spare), {ROOM: "crashes"})
        self.replace_home()
        self.spare.rooms.checkpoints.release_all()
        self.wait(1.2)
        self.assertEqual(self.listed(), {ROOM: ""})

    def test_deposed_holder_stops_listing_it(self):
        self.spare.draining = False
        self.cut.add(self.home.links.node_id)
        self.wait(RECOVERY_S)
        self.cut.clear()
        self.wait(1.2)
        self.assertEqual(self.listed(), {})
        self.assertEqual(self.listed(self.spare), {ROOM: "crashes"})

    def test_close_calls_closed_but_neither_step_nor_view(self):
        self.patch(Match, "step", self.hang)
        self.patch(Match, "view", self.hang)
        self.home.rooms._room_types.by_pattern["game.*"] = RoomType(Match)
        self.close()
        self.assertEqual(self.results, [("operator", ["kept"])])
        self.assertEqual(self.events()[-1], ("closed", {"interruption": "operator"}))
        self.assertEqual(self.stored(), [])

    def test_crash_while_closing_deletes_it(self):
        self.store_result = lambda result: Deferred()
        self.close()
        self.crash()
        self.assertEqual(self.stored(), [])

    def test_close_works_in_a_full_store(self):
        self.set_limits(bytes_max=self.keys.usage()[2])
        self.close()
        self.assertEqual(self.stored(), [])

    def test_it_expires(self):
        self.patch(set_aside, "HELD_S_MAX", 2)
        self.crash()
        self.wait(4)
        self.assertEqual(self.results, [("expired", ["kept"])])
        self.assertEqual(self.stored(), [])


class UnrestorableRoomTests(SetAsideCase):
    def setUp(self):
        super().setUp()
        self.restart(IncompatibleMatch)
        self.flushLoggedErrors(msgspec.ValidationError)

    def test_it_is_listed(self):
        self.assertEqual(self.listed(), {ROOM: "unrestorable"})

    def test_returning_player_keeps_waiting_for_another_host(self):
        error = self.assertRaises(errors.Unavailable, self.player("ann").join, ROOM, key=self.ann.seat["key"])
        self.assertNotIsInstance(error, errors.RoomSetAside)

    def test_reload_says_why_it_cannot_resume(self):
        reply = self.successResultOf(self.operate(self.home, "room.reload", room=ROOM))
        self.assertIn("cannot be restored", reply.problems[0])

    def test_close_ends_its_problems_on_every_host(self):
        self.spare.rooms._room_types.by_pattern["game.*"] = RoomType(IncompatibleMatch)
        self.spare.draining = False
        self.wait(2)
        self.flushLoggedErrors(msgspec.ValidationError)
        self.assertIn(ROOM, self.problems(self.spare))
        self.close()
        self.wait(2)
        self.assertEqual((self.problems(self.home), self.problems(self.spare)), ("", ""))

    def test_close_keeps_the_same_problem_of_another_room(self):
        for name in ("game.other", ROOM):
            self.home.rooms.problems.report("broken", name, room=("default", name))
        self.close()
        self.assertEqual(self.problems(self.home), "broken: game.other")

    def test_close_deletes_it(self):
        self.close()
        self.assertEqual(self.stored(), [])
        self.assertEqual(self.listed(), {})

    def test_it_is_no_longer_listed_once_another_host_runs_it(self):
        self.spare.draining = False
        self.wait(2.2)
        self.assertEqual(self.listed(), {})
