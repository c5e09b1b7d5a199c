"""Tests for moves on a whole node: from a client that reconnects, and through due's protocol as in the guide."""

import json
import struct
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import ensureDeferred, gatherResults
from twisted.protocols.basic import Int32StringReceiver

from relay import errors
from relay.client.options import ClientOptions
from relay.core.rooms.runner import RoomRunner
from relay.rooms import Room
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.paths import ROOT
from relay.wire import kinds

ROOMS = {"classes": [f"{__name__}:Race"]}
JOIN, ASK, LEAVE, INPUT, STATE, EVENT, LEFT = range(1, 8)
HEADER = struct.Struct(">Bhh")


class Race(Room):
    pattern = "race.*"
    empty_s = 60

    def created(self):
        self.state = {"moves": [], "speed": 0}

    def input(self, player, speed: int):
        self.state["speed"] = speed

    def asked(self, member, name, value):
        self.state["moves"].append(value)
        self.send(name)
        self.after_move()
        return len(self.state["moves"])

    def after_move(self):
        pass


class ReconnectTests(InProcessCase):
    def setUp(self):
        self.start(rooms=ROOMS)
        self.client = self.connect_outside(ClientOptions(request_timeout_s=10, pending_max=5), user="ann")
        self.room = self.wait(self.client.rooms.create("race.a"))
        self.race = self.hub.rooms.host.runners["default", "race.a"].room

    def dial(self, protocol):
        super().dial(protocol)
        self.node_end = protocol.transport.other

    def lose_session(self):
        session = self.session_of(self.client)
        self.node_end.abortConnection()
        session.close(kinds.KICKED)

    def disconnect(self):
        self.lose_session()
        self.settle()

    def wait_for_new_session(self):
        self.wait_until(lambda: self.client.welcome.session in self.hub.sessions)

    def move(self, value):
        return ensureDeferred(self.room.ask("move", value))

    def refuse_rejoins(self, error_class=errors.Unavailable):
        def refuse(runner, match):
            raise error_class("the room is paused")

        return self.patch(RoomRunner, "reclaim_seat", refuse)

    def test_list_is_incomplete_only_while_a_node_is_unreachable(self):
        self.assertFalse(self.wait(self.client.rooms.list("race.*")).incomplete)
        patch = self.patch(self.hub, "reachability", SimpleNamespace(count_unreachable=lambda: 1, unreachable_count=1))
        rooms = self.wait(self.client.rooms.list("race.*"))
        patch.restore()
        self.assertEqual(([listing.room for listing in rooms], rooms.incomplete), (["race.a"], True))

    def test_publications_to_the_channel_of_the_room_wait_for_the_seat(self):
        received = []
        node_end = self.node_end
        self.wait(self.connect_outside(ClientOptions(), user="bob").subscribe("*.*.chat", received.append).confirmed())
        self.node_end = node_end
        refusal = self.refuse_rejoins()
        self.disconnect()
        for name, value in (("race.a.chat", 1), ("lobby.a.chat", 2), ("race.a.chat", 3)):
            ensureDeferred(self.client.publish(name, value))
        self.wait_until(lambda: received)
        self.assertEqual([event.value for event in received], [2])

        refusal.restore()
        self.wait_until(lambda: [event.value for event in received] == [2, 1, 3])

    def test_rate_follows_a_change(self):
        self.race.rate = 10
        self.wait_until(lambda: self.room.rate == 10)

    def test_rate_follows_a_change_between_two_sessions(self):
        self.disconnect()
        self.race.rate = 10
        self.wait_until(lambda: self.room.rate == 10)

    def test_player_who_was_away_gets_the_final_state_and_the_reason(self):
        self.disconnect()
        self.race.state["speed"] = 9
        self.race.runner.close("operator")
        self.race.runner.step()
        self.wait_until(lambda: self.room.reason)
        self.assertEqual(
            (self.room.reason, self.room.interruption, self.room.state["speed"]), ("closed", "operator", 9)
        )

    def test_moves_wait_for_the_seat_and_keep_their_order_and_values(self):
        self.disconnect()
        value = [1]
        moves = [self.move(value), self.move([2])]
        value[0] = 3
        self.wait_for_new_session()
        moves.append(self.move(value))
        self.assertEqual(self.wait(gatherResults(moves)), [1, 2, 3])
        self.assertEqual(self.race.state["moves"], [[1], [2], [3]])

    def test_seat_that_was_given_up_is_freed_in_spite_of_failed_leaves(self):
        call_node = self.client.rooms.pull
        failures = [errors.DeadlineExceeded(), errors.Unavailable()]

        async def fail_twice(*arguments):
            if failures:
                raise failures.pop()
            return await call_node(*arguments)

        self.patch(self.client.rooms, "pull", fail_twice)
        self.assertRaises(errors.Unavailable, self.wait, self.room.leave())
        self.wait_until(lambda: not self.race.players)

    def test_move_whose_reply_is_lost_is_not_repeated(self):
        patch = self.patch(Race, "after_move", self.lose_session)
        error = self.assertRaises(errors.RelayError, self.wait, self.move(1))
        self.assertEqual(error.outcome, "unknown")
        patch.restore()
        self.assertEqual(self.wait(self.move(2)), 2)

    def test_move_fails_if_the_seat_is_gone(self):
        self.disconnect()
        self.race.kick(self.race.players[self.room.member])
        self.assertRaises(errors.NotFound, self.wait, self.move(1))
        self.assertEqual(self.room.reason, "expired")

    def test_move_after_the_end_says_that_the_room_has_closed(self):
        self.race.close()
        self.wait_until(lambda: self.room.reason)
        error = self.assertRaises(errors.NotFound, self.wait, self.move(1))
        self.assertIn("has ended (closed)", str(error))
        self.assertEqual(error.outcome, "not_done")

    def test_move_that_has_timed_out_is_never_made(self):
        patch = self.refuse_rejoins()
        self.disconnect()
        error = self.assertRaises(errors.DeadlineExceeded, self.wait, self.move(1))
        self.assertEqual(error.outcome, "not_done")
        patch.restore()
        self.assertEqual(self.wait(self.move(2)), 1)

    def test_move_fails_while_the_room_is_set_aside_but_the_seat_is_kept(self):
        patch = self.refuse_rejoins(errors.RoomSetAside)
        self.disconnect()
        error = self.assertRaises(errors.Unavailable, self.wait, self.move(1))
        self.assertEqual(error.outcome, "not_done")
        patch.restore()
        self.assertEqual(self.wait(self.move(2)), 1)

    def test_waiting_moves_are_limited(self):
        patch = self.refuse_rejoins()
        self.disconnect()
        self.wait_for_new_session()
        moves = [self.move(number) for number in range(5)]
        self.failureResultOf(self.move(5), errors.LimitExceeded)
        patch.restore()
        self.wait(gatherResults(moves))

    def test_leaving_meanwhile_frees_the_seat(self):
        self.disconnect()
        self.wait(self.room.leave())
        self.assertEqual(self.race.players, {})


class Engine(Int32StringReceiver):
    """A game that knows only the guide's frame layout. ``latest`` has the last body for each route and seq."""

    def __init__(self):
        self.latest = {}

    def send(self, route, body, seq=0):
        self.sendString(HEADER.pack(0, route, seq) + json.dumps(body).encode())

    def stringReceived(self, frame):  # noqa: N802 - Twisted's name
        _, route, seq = HEADER.unpack_from(frame)
        self.latest[route, seq] = json.loads(frame[HEADER.size :] or "null")


class DueRecipeTests(InProcessCase):
    def setUp(self):
        section = (ROOT / "docs/guides/games.md").read_text("utf-8").split("## Unity and Godot")[1]
        (listener,) = msgspec.yaml.decode(section.split("```")[1].removeprefix("yaml"))["listeners"]
        listener.update(name="clients", address="external")
        self.start(auth={}, rooms=ROOMS, listeners=[listener])
        self.connect_engine()
        self.seat = self.call(JOIN, room="race.*", create=True)
        self.name = self.seat["room"]

    def connect_engine(self):
        self.engine = Engine()
        self.dial(self.engine)

    def receive(self, route, seq=0):
        self.pass_time(0.2)
        return self.engine.latest.pop((route, seq))

    def call(self, route, **body):
        self.engine.send(route, body, seq=9)
        return self.receive(route, seq=9)

    def test_input_and_moves_reach_the_room(self):
        self.engine.send(INPUT, {"room": self.name, "seq": 1, "value": 50})
        self.assertEqual(self.call(ASK, room=self.name, name="honk", value=2), 1)
        self.assertEqual(self.receive(EVENT)["name"], "honk")
        self.assertEqual(self.receive(STATE)["state"], {"moves": [2], "speed": 50})

    def test_player_stays_present_with_one_frame_a_second(self):
        for _ in range(40):
            self.engine.send(INPUT, {"room": self.name})
            self.pass_time(0.8)
            self.engine.latest.clear()
            self.assertEqual(self.receive(STATE)["state"], {"moves": [], "speed": 0})

    def test_player_returns_with_the_key(self):
        self.engine.transport.abortConnection()
        self.connect_engine()
        self.assertEqual(self.call(JOIN, room=self.name, key=self.seat["key"]), self.seat)

    def test_player_leaves(self):
        self.call(LEAVE, room=self.name, member=self.seat["member"])
        self.assertEqual(self.receive(LEFT)["name"], "left")
