"""Tests for the ``room.*`` operations."""

import msgspec
from click.testing import CliRunner
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.grpc.convert import ProtobufConverter
from relay.admin.grpc.schema import build_proto_file
from relay.admin.handlers.rooms import RoomOperations
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.rooms import CreateRoomRequest
from relay.cli import admin
from relay.config.auth import Permit
from relay.core.permissions import permissions_for
from relay.core.rooms.room_types import RoomType
from relay.rooms import backend_method
from relay.test.support.fixtures.api import ApiCase
from relay.test.support.fixtures.rooms import Game, RoomCase
from relay.wire.protobuf import GeneratedClasses

BACK_END = Caller(name="shop", realm="default")
RESTRICTED = Caller(name="shop", realm="default", name_permissions=permissions_for(Permit(call=("game.a",)), ""))


class OperationsCase(RoomCase):
    def begin(self, node, name, caller=BACK_END, **fields):
        dispatcher = AdminDispatcher(self.clock)
        RoomOperations(dispatcher, node.core.hub, node.rooms)
        operation = OPERATIONS[name]
        return Deferred.fromCoroutine(dispatcher.execute(operation, msgspec.convert(fields, operation.request), caller))

    def execute(self, name, caller=BACK_END, **fields):
        result = self.begin(self.nodes[-1], name, caller, **fields)
        self.wait(0.1)
        return self.successResultOf(result)

    def assert_fails(self, error_class, name, caller=BACK_END, **fields):
        self.failureResultOf(self.begin(self.nodes[-1], name, caller, **fields), error_class)


class CreateTests(OperationsCase):
    count = 3

    def test_player_is_matched_with_the_room(self):
        created = self.execute("room.create", room="game.*", properties={"map": "ice"})
        self.wait(1)
        self.assertEqual(self.player("ann").join(properties={"map": "ice"}), created.room)

    def test_private_room_needs_the_returned_code(self):
        created = self.execute("room.create", room="game.a", private=True)
        ann = self.player("ann")
        self.assertRaises(errors.Denied, ann.join, created.room)
        self.assertEqual(ann.join(created.room, code=created.code), created.room)

    def test_code_for_the_requested_name_creates_no_public_room(self):
        created = self.execute("room.create", room="game.a", private=True)
        self.assertRaises(errors.NotFound, self.player("ann").join, "game.a", code=created.code)

    def test_generated_name_is_never_reused(self):
        for wish in ({"room": "game.*"}, {"room": "game.a", "private": True}):
            name = self.execute("room.create", **wish).room
            self.execute("room.close", room=name)
            self.assertRaises(errors.NotFound, self.player("eve").join, name)
            self.assertNotEqual(self.execute("room.create", **wish).room, name)

    def test_simultaneous_requests_create_one_room(self):
        conflicts = []
        for node in self.nodes:
            self.begin(node, "room.create", room="game.a").addErrback(conflicts.append)
        self.wait(0.3)
        self.assertEqual([failure.type for failure in conflicts], [errors.Conflict] * 2)
        self.assertEqual(len(self.homes()), 1)

    def test_unused_room_closes_on_time_despite_a_migration(self):
        self.execute("room.create", room="game.a", wait_s=2)
        self.migrate_room()
        self.wait(1.5)
        self.assertEqual(Game.heard, [])
        self.wait(0.5)
        self.assertEqual(Game.heard, ["closed"])

    def test_room_stops_waiting_once_a_player_has_joined(self):
        self.execute("room.create", room="game.a")
        ann = self.player("ann")
        ann.join("game.a")
        ann.call("leave", room="game.a", member=ann.seat["member"])
        self.wait(0.2)
        self.assertEqual(self.homes(), [])

    def test_only_the_nodes_limit_applies(self):
        self.start(rooms_per_creator_max=1, rooms_max=2)
        for _ in range(2 * self.count):
            self.execute("room.create", room="game.*")
        surplus = self.begin(self.nodes[0], "room.create", room="game.*")
        self.wait(0.1)
        self.failureResultOf(surplus, errors.Unavailable)

    def test_invalid_requests(self):
        self.assert_fails(errors.NotFound, "room.create", room="other.a")
        self.assert_fails(errors.BadName, "room.create", room="game.**")
        self.assert_fails(errors.BadBody, "room.create", room="game.a", properties={"teams": []})
        self.assert_fails(errors.BadBody, "room.create", room="game.a", properties={"level": 10**30})
        self.assert_fails(errors.LimitExceeded, "room.create", room="game.a", properties={"map": "x" * 9000})


class SingleNodeTests(OperationsCase):
    def setUp(self):
        self.start()
        self.execute("room.create", room="game.a", properties={"map": "ice"})
        self.player("ann").join("game.b")

    def list_names(self, caller=BACK_END, **fields):
        return [row.room for row in self.execute("room.list", caller, **fields).rooms]

    def test_list_describes_private_rooms_too(self):
        name = self.execute("room.create", room="game.c", private=True, properties={"map": "ice"}).room
        (row,) = self.execute("room.list", pattern=name).rooms
        self.assertEqual((row.players, row.seats, row.private, row.properties), (0, 2, True, {"map": "ice"}))

    def test_list_is_sorted_and_paginated(self):
        page = self.execute("room.list", order="players", limit=1)
        self.assertEqual([row.room for row in page.rooms], ["game.b"])
        self.assertEqual(self.list_names(order="players", after=page.next), ["game.a"])

    def test_key_is_limited_to_its_names(self):
        self.assertEqual(self.list_names(RESTRICTED), ["game.a"])
        self.assert_fails(errors.Denied, "room.create", RESTRICTED, room="game.*")
        self.assert_fails(errors.Denied, "room.reload", RESTRICTED, room="game.b")

    def test_key_is_limited_to_its_realm(self):
        caller = Caller(name="tenant", realm="other")
        self.execute("room.create", caller, room="game.c")
        self.assertEqual(self.list_names(caller), ["game.c"])
        self.assert_fails(errors.NotFound, "room.reload", caller, room="game.b")

    def test_properties_from_grpc_are_decoded(self):
        classes = GeneratedClasses(build_proto_file())
        message = classes["CreateRoomRequest"](room="game.c", properties={"level": "2"})
        request = ProtobufConverter(classes).make_decoder(CreateRoomRequest)(message.SerializeToString())
        self.execute("room.create", **msgspec.structs.asdict(request))
        self.assertEqual(self.player("bob").join(properties={"level": 2}), "game.c")


class Refereed(Game):
    @backend_method
    def award(self, user: str, points: int = 1):
        if points < 0:
            raise errors.Conflict("no penalties")
        self.state.points[user] += points
        return self.state.points

    @backend_method
    def replay(self):
        return "x" * 20_000_000


class CallAndCloseTests(OperationsCase):
    count = 3

    def setUp(self):
        self.start(Refereed)
        self.nodes[-1].draining = True
        self.ann = self.player("ann")
        self.ann.join("game.a")

    def error_of(self, name, caller=BACK_END, room="game.a", **fields):
        result = self.begin(self.nodes[-1], name, caller, room=room, **fields)
        self.wait(0.1)
        return self.failureResultOf(result, errors.RelayError).value

    def test_calls_follow_a_migration_and_run_once_each(self):
        home = self.nodes[self.homes()[0] - 1]
        home.draining = True
        calls = []
        for number in range(12):
            calls.append(
                self.begin(self.nodes[-1], "room.call", room="game.a", method="award", arguments={"user": "ann"})
            )
            if number == 3:
                home.rooms.move()
            self.wait(0.01)
        self.wait(0.3)
        self.assertEqual(home.rooms.host.moved, 1)
        self.assertCountEqual([self.successResultOf(call).result["ann"] for call in calls], range(1, 13))

    def test_unmarked_methods_are_refused(self):
        for method in ("close", "save", "__init__", "missing"):
            self.assertIsInstance(self.error_of("room.call", method=method), errors.NoProvider)

    def test_invalid_arguments_are_refused(self):
        for arguments in ({}, {"user": 1}, {"user": "ann", "self": 1}, {"user": object()}):
            error = self.error_of("room.call", method="award", arguments=arguments)
            self.assertEqual((type(error), error.outcome), (errors.BadBody, "not_done"))

    def test_arguments_are_limited(self):
        error = self.error_of("room.call", method="award", arguments={"user": "x" * 9000})
        self.assertIn("rooms.request_bytes_max", str(error))

    def test_oversized_result_does_not_deny_that_the_method_ran(self):
        self.assertEqual(self.error_of("room.call", method="replay").outcome, "unknown")

    def test_method_can_refuse(self):
        error = self.error_of("room.call", method="award", arguments={"user": "ann", "points": -1})
        self.assertEqual((type(error), str(error)), (errors.Conflict, "no penalties"))

    def test_bug_in_a_method_is_logged(self):
        error = self.error_of("room.call", method="award", arguments={"user": "nobody"})
        self.assertIsInstance(error, errors.InternalError)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_close_tells_the_room_and_its_players(self):
        self.execute("room.close", room="game.a")
        self.ann.read()
        self.assertEqual(self.ann.events[-1], ("closed", {"interruption": "operator"}))
        self.assertEqual(Game.heard, ["closed"])

    def test_pattern_is_refused(self):
        self.assertRaises(msgspec.ValidationError, self.execute, "room.close", room="game.*")

    def test_key_is_limited_to_its_names(self):
        self.assertIsInstance(self.error_of("room.call", RESTRICTED, "game.b", method="award"), errors.Denied)
        self.assertIsInstance(self.error_of("room.close", RESTRICTED, "game.b"), errors.Denied)

    def test_key_is_limited_to_its_realm(self):
        caller = Caller(name="tenant", realm="other")
        self.assertIsInstance(self.error_of("room.call", caller, method="award"), errors.NotFound)
        self.assertIsInstance(self.error_of("room.close", caller), errors.NotFound)

    def test_unsuitable_methods_are_refused_at_the_start(self):
        async def waits(self):
            pass

        for method in (waits, lambda self, *values: None, staticmethod(lambda: None)):
            room_class = type("Bad", (Game,), {"pause": backend_method(method)})
            self.assertIn("@backend_method pause", str(self.assertRaises(errors.ConfigError, RoomType, room_class)))


class WithoutRoomsTests(ApiCase):
    def test_creation_names_the_missing_setting(self):
        RoomOperations(self.dispatcher, self.core.hub, manager=None)
        self.assertIn("rooms.classes", self.problem(404, "room.create", b'{"room": "game.a"}')["detail"])


class CommandTests(SynchronousTestCase):
    def test_properties_are_parsed_as_json(self):
        context = admin.room.commands["create"].make_context("create", ["game.a", "--properties", '{"level": 2}'])
        self.assertEqual(context.params["properties"], {"level": 2})

    def test_properties_must_be_a_json_object(self):
        for text in ("level=2", "[]"):
            result = CliRunner().invoke(admin.room, ["create", "game.a", "--properties", text])
            self.assertIn("Invalid value for '--properties'", result.output)
