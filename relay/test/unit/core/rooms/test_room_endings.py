"""Tests for how matches end and players are refused, mostly on a whole node."""

import asyncio

import msgspec
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent

from relay import errors
from relay.app import use_asyncio
from relay.core.rooms import runner
from relay.core.rooms.problems import SHOWN_S
from relay.core.rooms.room_types import RoomType
from relay.hosting.asyncio_tasks import describe_unfinished_tasks
from relay.node.restart_wait import RestartWaitService
from relay.rooms import Room, state_converter
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedLoopClock
from relay.test.support.fixtures.rooms import Game, RoomCase

RESULTS = []


@use_asyncio
class Duel(Room):
    pattern = "duel.*"

    def step(self, tick, now):
        if now >= self.properties.get("length_s", 1000):
            self.close()

    def asked(self, member, name, value):
        self.close()

    async def closed(self):
        await asyncio.sleep(self.properties.get("write_s", 1))
        RESULTS.append((self.interruption, [player.user for player in self.players.values()]))


class Guarded(Room):
    """Each callback returns the property that has its name."""

    pattern = "guarded.*"

    def created(self):
        return self.properties.get("created")

    def admit(self, member):
        if "later" in self.properties:
            return deferLater(self.runner.environment.hub.clock, 0.1, self.properties.get, "later")
        return self.properties.get("admit")

    def joined(self, player):
        return self.properties.get("joined")


class NodeCase(InProcessCase):
    def create_clock(self):
        return ThreadedLoopClock()

    def start_node(self, rooms=None, **settings):
        RESULTS.clear()
        self.events = self.enterContext(capturedLogs())
        self.start(rooms={"classes": [f"{__name__}:Duel", f"{__name__}:Guarded"], **(rooms or {})}, **settings)
        self.client = self.connect(user="ann")

    def create_room(self, pattern="duel.*", **properties):
        return self.wait(self.client.rooms.create(pattern, properties))

    def logged(self, text):
        return sum(text in formatEvent(event) for event in self.events)


class EndingTests(NodeCase):
    def test_stop_waits_for_the_result_of_a_match_that_it_interrupts(self):
        self.start_node()
        room = self.create_room()
        self.stop()
        self.assertEqual(RESULTS, [("shutdown", ["ann"])])
        self.assertEqual((room.reason, room.interruption), ("closed", "shutdown"))

    def test_match_that_finishes_just_before_a_stop_is_not_interrupted(self):
        self.start_node()
        room = self.create_room()
        self.wait(room.ask("finish"))
        self.stop()
        self.assertEqual(RESULTS, [("", ["ann"])])
        self.assertEqual((room.reason, room.interruption), ("closed", ""))

    def test_match_that_everybody_leaves_is_abandoned(self):
        self.start_node()
        self.wait(self.create_room().leave())
        self.pass_time(2)
        self.assertEqual(RESULTS, [("abandoned", [])])

    def test_operation_that_closes_a_room_during_its_step_stores_one_result(self):
        def step(room, tick, now):
            if tick == 10:
                ensureDeferred(room.node.operate("room.close", {"room": room.name}))

        self.patch(Duel, "step", step)
        self.start_node()
        self.create_room()
        self.pass_time(3)
        self.assertEqual(RESULTS, [("operator", ["ann"])])

    def test_stop_gives_up_on_closed_at_its_deadline(self):
        self.start_node(timing={"stop_max_s": 9})
        self.create_room(write_s=100)
        self.stop()
        self.assertLess(self.service.parts.stop_deadline.elapsed_s, 9)
        self.assertEqual(self.logged("no longer waiting for the rooms'"), 1)

    def test_room_counts_towards_the_limit_until_closed_returns(self):
        self.start_node({"rooms_max": 1})
        room = self.create_room(length_s=0.2)
        self.wait_until(lambda: room.reason)
        self.assertRaises(errors.Unavailable, self.create_room)
        self.pass_time(2)
        self.create_room()

    def test_closed_that_takes_too_long_is_cancelled_and_frees_the_capacity(self):
        self.patch(runner, "CLOSED_S_MAX", 2)
        self.start_node({"rooms_max": 1})
        self.create_room(length_s=0.2, write_s=1000)
        self.pass_time(5)
        self.assertEqual(len(self.flushLoggedErrors(errors.DeadlineExceeded)), 1)
        self.create_room()
        self.assertEqual(describe_unfinished_tasks(self.clock), "")

    def test_stop_waits_for_a_plain_closed(self):
        self.patch(Guarded, "closed", lambda room: deferLater(self.clock, 10, RESULTS.append, "stored"))
        self.start_node()
        self.create_room("guarded.*")
        self.stop()
        self.assertEqual(RESULTS, ["stored"])

    def test_stop_can_wait_for_a_match(self):
        self.start_node({"drain_s": 60})
        self.create_room(length_s=10)
        self.stop()
        self.assertEqual(RESULTS, [("", ["ann"])])
        self.assertLess(self.service.parts.stop_deadline.elapsed_s, 15)

    def test_long_match_leaves_time_for_its_result(self):
        self.start_node({"drain_s": 60}, timing={"stop_max_s": 9})
        self.create_room()
        self.stop()
        self.assertEqual(RESULTS, [("shutdown", ["ann"])])

    def test_restart_waits_for_each_match_only_once(self):
        self.start_node({"drain_s": 10})
        short = self.create_room(length_s=5)
        long = self.create_room(length_s=15)
        self.wait(self.service.parts[RestartWaitService].wait())
        self.assertEqual((short.reason, long.reason), ("closed", ""))
        self.stop()
        self.assertEqual(long.interruption, "shutdown")

    def test_unfinished_tasks_are_named(self):
        self.start_node()
        room = self.create_room(length_s=0.2)
        self.assertEqual(describe_unfinished_tasks(self.clock), "")
        self.wait_until(lambda: room.reason)
        self.assertEqual(describe_unfinished_tasks(self.clock), "1 of Duel.closed()")

    def test_game_may_have_its_own_attribute_named_interruption(self):
        room = Duel()
        room.interruption = "half-time"
        self.assertEqual(room.interruption, "half-time")

    def test_mixin_may_have_an_attribute_named_interruption(self):
        class Breaks:
            interruption = "half-time"

        class Football(Room, Breaks):
            pass

        self.assertEqual(Football().interruption, "half-time")


class VerdictTests(NodeCase):
    def test_false_refuses(self):
        self.start_node()
        for callback in ("created", "admit", "later", "joined"):
            self.assertRaises(errors.Denied, self.create_room, "guarded.*", **{callback: False})

    def test_result_of_a_lookup_is_an_error(self):
        self.start_node()
        for callback in ("created", "admit", "later", "joined"):
            for verdict in ("row 1", 0, ""):
                self.assertRaises(errors.InternalError, self.create_room, "guarded.*", **{callback: verdict})
        self.assertIn("return True or False", str(self.flushLoggedErrors(TypeError)[0].value))

    def test_true_and_none_admit(self):
        self.start_node()
        for verdict in (True, None):
            self.assertEqual(self.create_room("guarded.*", admit=verdict).reason, "")


class NewScore(msgspec.Struct):
    points: dict[str, int]
    steps: int
    level: int


class NewGame(Game):
    state: NewScore


class ConvertingGame(NewGame):
    @state_converter
    def add_level(self, state):
        return {"level": 1, **state}


class NewReleaseTests(RoomCase):
    count = 2

    def deploy(self, room_class):
        """Give the idle node another class, drain the other one, and return the idle one."""
        self.ann = self.player("ann")
        self.ann.join()
        new, old = sorted(self.nodes, key=lambda node: len(node.rooms.host.runners))
        new.rooms._room_types.by_pattern["game.*"] = RoomType(room_class)
        old.draining = True
        self.wait(1.5)
        old.draining = False
        return new

    def test_state_is_converted_before_it_is_validated(self):
        self.deploy(ConvertingGame)
        self.assertEqual(self.ann.read()["level"], 1)

    def test_subclass_can_override_the_converter(self):
        class Harder(ConvertingGame):
            def add_level(self, state):
                return {"level": 2, **state}

        self.deploy(Harder)
        self.assertEqual(self.ann.read()["level"], 2)

    def test_method_without_the_mark_is_the_games_own(self):
        class Older(Game):
            async def convert_saved_state(self):
                pass

        self.assertEqual(len(self.deploy(Older).rooms.host.runners), 1)

    def test_second_converter_is_refused(self):
        class Ambiguous(ConvertingGame):
            keep = state_converter(lambda room, state: state)

        self.assertRaises(errors.ConfigError, RoomType, Ambiguous)

    def test_converter_that_waits_is_refused(self):
        class Waiting(ConvertingGame):
            async def add_level(self, state):
                return state

        self.assertRaises(errors.ConfigError, RoomType, Waiting)

    def test_state_that_cannot_be_restored_is_a_problem_that_names_the_field(self):
        problems = self.deploy(NewGame).rooms.problems
        self.assertTrue(self.flushLoggedErrors(msgspec.ValidationError))
        (problem,) = problems.current()
        self.assertIn("`level`", problem.message)
        self.assertNotIn("level", problem.public_message)
        self.clock.advance(SHOWN_S)
        self.assertEqual(problems.current(), [])
