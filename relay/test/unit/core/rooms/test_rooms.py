"""Tests for rooms with a fake clock, on one node and on three nodes with in-memory links."""

from __future__ import annotations

import copy
import math
from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client.room_snapshots import SnapshotBuffer
from relay.config.auth import Permit
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.state_deltas import compute_delta
from relay.rooms import Grid, Member, Room
from relay.test.support.fixtures.rooms import Game, RoomCase
from relay.wire import kinds
from relay.wire.rooms import (
    STATE,
    UNCONFIRMED_MAX,
    UNFINISHED_MAX,
    Reassembler,
    StateUpdate,
    apply_delta,
    pieces,
)

KEYS = st.sampled_from("abc")
STATES = st.dictionaries(
    KEYS,
    st.recursive(
        st.none() | st.integers(0, 2),
        lambda inner: st.dictionaries(KEYS, inner) | st.lists(inner, max_size=2),
        max_leaves=8,
    ),
)
RESUME: dict[str, Any] = {"features": ["resume"]}


class PureTests(SynchronousTestCase):
    @settings(max_examples=150, database=None)
    @given(STATES, STATES)
    def test_applying_changes_yields_new_state(self, old, new):
        before = copy.deepcopy(old)
        gone = list[tuple[str, ...]]()
        delta = compute_delta(old, new, gone)
        self.assertEqual((apply_delta(old, delta, gone), old, bool(delta or gone)), (new, before, old != new))

    @settings(max_examples=50, database=None)
    @given(st.lists(st.tuples(st.integers(-30, 30), st.integers(-30, 30)), min_size=1), st.integers(0, 20))
    @example([(3, 4), (3, 4), (3, 5)], 0)
    def test_grid_matches_brute_force_search(self, places, radius):
        things = {number: {"x": x, "y": y} for number, (x, y) in enumerate(places)}
        wanted = {number for number, place in enumerate(places) if math.dist(place, places[0]) <= radius}
        self.assertEqual(set(Grid(things, radius).around(*places[0])), wanted)

    def test_fragments_reassemble_in_any_order(self):
        body = bytes(range(250))
        joined = Reassembler()
        first, second, third = pieces(body, True, 100)
        self.assertEqual(
            [joined.add(fragment) for fragment in (third, first, first, second)], [None] * 3 + [(STATE, body)]
        )
        joined.add(first)
        joined.add(second)
        for number in range(UNFINISHED_MAX):
            joined.add(next(pieces(bytes((number, 0)), True, 1)))
        self.assertIsNone(joined.add(third))

    def test_room_time_follows_fastest_snapshot(self):
        pictures = SnapshotBuffer()
        for tick, arrives in ((1, 101.3), (2, 102.1), (4, 104.1), (3, 104.2)):
            pictures.apply(StateUpdate("r", "m", tick, tick, {"at": tick}), arrives)
        self.assertFalse(pictures.apply(StateUpdate("r", "m", 5, 5, {}, base=3), 105))
        self.assertAlmostEqual(pictures.time(104.6), 4.5)
        samples = [pictures.around(time) for time in (0, 2.5, 9)]
        self.assertEqual([(a["at"], b["at"], part) for a, b, part in samples], [(1, 1, 0), (2, 4, 0.25), (4, 4, 0)])

    def test_invalid_room_class_aborts_startup(self):
        async def step(self, tick, now):
            pass

        for attributes, words in (
            ({"pattern": "game"}, "pattern"),
            ({"pattern": "{user}.*"}, "pattern"),
            ({"rate": 0}, "rate"),
            ({"seats": 0}, "seats"),
            ({"step": step}, "must not wait"),
            ({"input": lambda self: None}, "types"),
            ({}, "two classes"),
        ):
            self.assertIn(
                words, str(self.assertRaises(errors.ConfigError, RoomTypes, [Game, type("Other", (Game,), attributes)]))
            )
        self.assertRaises(errors.ConfigError, RoomTypes, [dict])


class MatchTests(RoomCase):
    def test_concurrent_joins_fill_rooms(self):
        players = [self.player(f"u{number}", number % self.count + 1) for number in range(5)]
        seqs = [player.client.send(kinds.PULL, "$room.join", {"room": "game.*", "create": True}) for player in players]
        names = [player.answer(seq)["room"] for player, seq in zip(players, seqs, strict=True)]
        self.assertEqual(sorted(map(names.count, set(names))), [1, 2, 2])
        self.assertEqual(len(set(self.homes())), self.count)

        ann, bob = self.player("ann"), self.player("bob", 1)
        self.assertNotIn(ann.join(properties={"map": "ice", "level": 2}), names)
        self.assertEqual(bob.join(properties={"map": "ice"}), ann.seat["room"])
        self.assertEqual([room["players"] for room in ann.call("list", room="game.*")], [2, 2, 2, 1])
        self.assertEqual(len(ann.call("list", room="game.*", properties={"level": 2})), 1)
        self.assertEqual(self.player("eve", realm="other").call("list", room="game.*"), [])

    def test_named_room_is_unique(self):
        ann, bob, cat = self.player("ann"), self.player("bob", 1), self.player("cat")
        self.assertRaises(errors.NotFound, ann.join, "game.a", create=False)
        ann.join("game.a")
        bob.join("game.a")
        self.assertRaises(errors.Full, cat.join, "game.a")
        self.assertRaises(errors.Conflict, cat.join, "game.a", join=False)
        self.assertRaises(errors.Conflict, ann.join, "game.a")

        bob.call("leave", room="game.a", member=bob.seat["member"])
        ann.ask("lock")
        self.assertIn("locked", str(self.assertRaises(errors.Full, cat.join, "game.a")))
        self.assertNotEqual(cat.join(), "game.a")

    def test_private_room_needs_its_code(self):
        ann, bob = self.player("ann"), self.player("bob", 1)
        name = ann.join(join=False, private=True)
        self.assertEqual(bob.call("list", room="game.*"), [])
        self.assertRaises(errors.NotFound, bob.join, create=False)
        for options in ({}, {"code": "é"}, {"spectator": True}):
            self.assertRaises(errors.Denied, bob.join, name, **options)
        self.assertEqual(bob.join(name, code=ann.seat["code"]), name)

    def test_refused_join_leaves_no_room(self):
        ann = self.player("ann")
        error = self.assertRaises(errors.ApplicationError, ann.join, info="rude")
        self.assertEqual((error.app_code, error.data), (1007, {"why": "rude"}))
        for options, kind in (
            ({"room": "other.*"}, errors.NotFound),
            ({"room": "game.{user}"}, errors.BadName),
            ({"room": "game.**"}, errors.BadName),
            ({"key": "k"}, errors.BadBody),
            ({"private": True}, errors.BadBody),
            ({"spectator": True, "create": True}, errors.BadBody),
            ({"properties": {"a": []}}, errors.BadBody),
            ({"info": "x" * 9000}, errors.LimitExceeded),
        ):
            self.assertRaises(kind, ann.join, **options)
        self.assertEqual(self.homes(), [])

    def test_room_counts_are_limited(self):
        self.start(rooms_per_session_max=1, rooms_max=2, listed_max=1)
        for number in range(2 * self.count):
            ann = self.player("ann")
            ann.join(f"game.{number}")
        self.assertRaises(errors.LimitExceeded, ann.join)
        self.assertRaises(errors.Unavailable, self.player("bob").join, "game.more")
        self.assertEqual(len(ann.call("list", room="game.*")), 1)


class PlayTests(RoomCase):
    """Ann and Bob are in one room, which is hosted on the first node."""

    def setUp(self) -> None:
        self.start_room()

    def start_room(self, *classes: type[Room], **more: Any) -> None:
        properties = more.pop("properties", {})
        self.start(*classes, **more)
        self.ann = self.player("ann", **RESUME)
        self.bob = self.player("bob", 1, **RESUME)
        for node in self.nodes[1:]:
            node.draining = True
        self.ann.join("game.a", properties=properties)
        self.bob.join("game.a")
        for node in self.nodes:
            node.draining = False

    def test_late_joiner_gets_full_state_then_deltas(self):
        self.assertEqual((self.bob.read()["points"], self.bob.updates[0].base), ({"ann": 0, "bob": 0}, 0))
        self.assertEqual(self.bob.events, [("hello", "bob")])
        self.wait(0.3)
        self.bob.read()
        last = self.bob.updates[-1]
        self.assertEqual((last.state, last.base > 0), ({"steps": last.tick}, True))
        self.assertAlmostEqual(last.time, last.tick / 10, delta=0.011)

    def test_lost_updates_fall_back_to_full_state(self):
        self.bob.read()
        self.ann.call("leave", room="game.a", member=self.ann.seat["member"])
        self.wait(0.5)
        self.bob.client.inbox.clear()
        self.wait(0.1)
        self.assertEqual((self.bob.read()["points"], self.bob.updates[-1].gone), ({"bob": 0}, [["points", "ann"]]))

        self.wait(UNCONFIRMED_MAX / 10 + 0.3)
        self.bob.send(tick=10**9)
        self.assertEqual((self.bob.read()["points"], self.bob.updates[-1].base), ({"bob": 0}, 0))

    def test_room_can_always_send_full_state(self):
        self.start_room(type("Whole", (Game,), {"changes": False}))
        self.ann.read()
        self.wait(0.3)
        self.ann.read()
        self.assertEqual({update.base for update in self.ann.updates}, {0})

    def test_unchanged_state_is_not_resent(self):
        self.start_room(properties={"still": True})
        self.ann.read()
        self.wait(0.2)
        self.ann.client.inbox.clear()
        self.wait(15)
        self.assertEqual(self.ann.client.receive(kinds.PUSH), [])

    def test_change_from_zero_to_false_alone_is_sent(self):
        self.start_room(properties={"still": True})
        self.ann.read()
        self.wait(0.2)
        [runner] = [runner for node in self.nodes for runner in node.rooms.host.runners.values()]
        runner.room.state.points["ann"] = False
        self.wait(0.2)
        self.assertIs(self.ann.read()["points"]["ann"], False)

    def test_only_newest_input_counts(self):
        for seq, value in ((1, 1), (3, 4), (2, 2)):
            self.ann.send(seq=seq, value=value)
        self.wait(0.2)
        self.ann.send(seq=3, value=4)
        self.wait(0.2)
        self.assertEqual((self.ann.read()["points"]["ann"], self.ann.pictures.input), (4, 3))

    def test_bad_input_does_not_affect_others(self):
        self.ann.send(seq=1, value="many")
        self.bob.send(seq=1, value=0)
        self.wait(0.2)
        self.assertEqual((self.ann.read()["points"], self.ann.events[-1][0]), ({"ann": 0, "bob": 0}, "$bad_input"))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

        guest = self.ann.client
        for name, body, error in (
            ("$room.input", b"\xff", errors.BadBody),
            ("$room.input", {"room": "game.a", "seq": -1}, errors.BadBody),
            ("$room.input", b" " * 1025, errors.LimitExceeded),
            ("$room.state", {}, errors.Denied),
        ):
            self.assertRaises(error, self.ann.answer, guest.send(kinds.PUSH, name, body, user="bob"))

    def test_each_member_gets_own_view(self):
        class Hidden(Game):
            def view(self, member: Member) -> Any:
                return {"own": self.state.points[member.user], "part": 1 // (self.state.points[member.user] - 5)}

        self.start_room(Hidden)
        self.ann.send(seq=1, value=5)
        self.bob.send(seq=1, value=4)
        self.wait(0.3)
        self.assertEqual((self.ann.read()["own"], self.bob.read()), (0, {"own": 4, "part": -1}))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_spectator_has_no_seat_or_input(self):
        cat = self.player("cat")
        cat.join(spectator=True)
        cat.send(seq=1, value=1)
        self.wait(2)
        self.assertEqual((cat.read()["points"], cat.seat["rate"]), ({"ann": 0, "bob": 0}, 2))
        on_joining, *later = cat.updates
        self.assertLess(on_joining.tick, 5)
        self.assertEqual({update.tick % 5 for update in later}, {0})
        self.assertRaises(errors.Full, self.player("dan").join, "game.a", spectator=True)

    def test_seat_is_held_during_disconnect(self):
        """The seat can be reclaimed by resuming, or by the same user with its key, until ``hold_s`` is over."""
        self.ann.client.disconnect()
        self.wait(2)
        resume = {"session": self.ann.welcome.session, "secret": self.ann.welcome.secret, "received": 0}
        resumed = self.player("ann", resume=resume, **RESUME)
        self.assertTrue(resumed.welcome.resumed)
        self.wait(0.2)

        resumed.client.disconnect()
        self.wait(2)
        self.assertRaises(errors.Full, self.player("cat").join, "game.a")
        self.assertRaises(errors.Gone, self.player("cat").join, "game.a", key=self.ann.seat["key"])
        again = self.player("ann", 1, **RESUME)
        self.assertRaises(errors.Gone, again.join, "game.a", key="guessed")

        again.join("game.a", key=self.ann.seat["key"])
        self.assertEqual(
            (again.seat["member"], again.read()["points"]), (self.ann.seat["member"], {"ann": 0, "bob": 0})
        )

        again.client.disconnect()
        self.wait(5.2)
        self.assertEqual(Game.heard, ["away ann", "back ann", "away ann", "back ann", "away ann", "expired ann"])

    def test_kick_and_close_notify_members(self):
        self.bob.ask("kick", self.ann.seat["member"])
        self.bob.ask("close")
        self.wait(0.2)
        self.ann.read()
        self.assertEqual(
            (self.bob.read()["steps"], self.ann.events[-1][0], self.bob.events[-1][0]), (-1, "kicked", "closed")
        )
        self.assertEqual((Game.heard, self.homes()), (["kicked ann", "closed"], []))
        self.assertRaises(errors.NotFound, self.ann.ask, "anything")

    def test_empty_room_closes_after_delay(self):
        self.start_room(type("Patient", (Game,), {"empty_s": 2, "hold_s": 1}))
        for player in (self.ann, self.bob):
            player.client.connection.session.close(kinds.REVOKED)
        self.wait(2.8)
        self.assertEqual(sorted(Game.heard), ["away ann", "away bob", "expired ann", "expired bob"])
        self.wait(0.5)
        self.assertEqual(
            (Game.heard[-1], [node.rooms.gateway.locations for node in self.nodes]), ("closed", [{}] * self.count)
        )

    def test_room_placeholder_follows_membership(self):
        own = ("{room}.chat",)
        self.start_room(permit=Permit(call=("game.a",), publish=own, subscribe=own, register=own, bind=("**",)))
        ann = self.ann
        guest = self.ann.client
        self.assertRaises(errors.Denied, ann.join)
        ann.answer(guest.send(kinds.BIND, "", {"user": "{room}"}))
        for name in ("game.a.chat", "$group.g.game.a.chat"):
            ann.answer(guest.send(kinds.SUBSCRIBE, name))
        ann.answer(guest.send(kinds.PUBLISH, "game.a.chat"))
        for kind, name in ((kinds.PUBLISH, "game.b.chat"), (kinds.PUBLISH, own[0]), (kinds.REGISTER, "game.a.chat")):
            self.assertRaises(errors.Denied, ann.answer, guest.send(kind, name))

        ann.call("leave", room="game.a", member=ann.seat["member"])
        self.assertEqual(
            [message.name for message in guest.receive(kinds.UNSUBSCRIBE)], ["game.a.chat", "$group.g.game.a.chat"]
        )
        self.assertRaises(errors.Denied, ann.answer, guest.send(kinds.PUBLISH, "game.a.chat"))


class FarMatchTests(MatchTests):
    """Repeats the matchmaking tests on three nodes."""

    count = 3

    def test_huge_number_cannot_cross_nodes(self):
        self.assertRaises(errors.BadBody, self.player("ann").join, properties={"level": 10**30})

    def test_pending_joins_are_limited(self):
        self.start(joins_waiting_max=1)
        players = [self.player("ann"), self.player("bob")]
        seqs = [player.client.send(kinds.PULL, "$room.join", {"room": "game.*", "create": True}) for player in players]
        players[0].answer(seqs[0])
        self.assertRaises(errors.LimitExceeded, players[1].answer, seqs[1])


class FarPlayTests(PlayTests):
    """Repeats the tests with Ann on a different node from her room, and adds migration and node failure."""

    count = 3

    def test_room_migrates_with_its_state_and_seats(self):
        self.ann.send(seq=1, value=5)
        self.bob.client.disconnect()
        self.wait(0.3)

        self.nodes[0].draining = True
        self.nodes[0].rooms.move()
        self.wait(0.02)
        self.assertEqual((self.ann.ask("secret"), self.homes()), ("made, moved", [2]))

        self.ann.send(seq=1, value=5)
        self.wait(0.3)
        self.assertEqual(self.ann.read()["points"], {"ann": 5, "bob": 0})
        ticks, times = ([getattr(update, name) for update in self.ann.updates] for name in ("tick", "time"))
        self.assertEqual((ticks, times), (list(range(1, len(ticks) + 1)), sorted(times)))
        self.assertEqual(self.ann.updates[-1].tick, self.ann.read()["steps"])
        self.wait(5)
        self.assertEqual(Game.heard, ["away bob", "expired bob"])

    def test_named_room_stays_unique_during_migration(self):
        for moment in range(-3, 8):
            self.start_room(type("Large", (Game,), {"seats": 3}))
            cat = self.player("cat", 2)
            self.nodes[0].draining = True
            self.clock.callLater(0.03, self.nodes[0].rooms.move)
            self.wait(0.03 + moment / 100)
            cat.join("game.a")
            self.wait(0.2)
            self.assertEqual((len(self.homes()), len(cat.read()["points"])), (1, 3), moment)

    def test_room_stays_when_it_cannot_migrate(self):
        for options, silent in (({"move_bytes_max": 10}, False), ({"nodes_timeout_s": 0.2}, True)):
            self.start_room(**options)
            self.nodes[0].draining = True
            self.nodes[0].rooms.move()
            self.wait(0.01)  # they have said that they would
            self.nodes[1].links.silent = self.nodes[2].links.silent = silent
            self.wait(2)
            before = self.bob.read()["steps"]
            self.wait(0.5)
            self.assertEqual((self.homes(), self.bob.read()["steps"]), ([1], before + 5))

    def test_node_is_lost(self):
        """The room sees the node's players as disconnected, and they see the room as lost."""
        self.nodes[2].links.lost = True
        self.wait(12)
        self.ann.read()
        self.assertEqual((Game.heard, self.ann.events[-1][0]), (["away ann", "expired ann"], "lost"))

    def test_node_is_silent(self):
        """The silent node may host a room with that name, so none is created."""
        self.nodes[0].links.silent = True
        self.assertRaises(errors.DeadlineExceeded, self.player("cat").join, "game.a")
        self.assertEqual(self.homes(), [1])
