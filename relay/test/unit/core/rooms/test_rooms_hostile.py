"""Tests for rooms with greedy clients, buggy games and race conditions."""

from __future__ import annotations

from typing import Any

import msgspec

from relay import errors
from relay.rooms import Member, Room
from relay.test.support.fixtures.rooms import LINK_S, Game, Player, RoomCase
from relay.wire import kinds, rooms


class Plain(Room):
    """A room that sends nothing before its first step, and stays open after its players leave."""

    pattern = "game.*"
    empty_s = 2

    def asked(self, member: Member, name: str, value: Any) -> str:
        return "yes"


class Share(msgspec.Struct):
    """An input type whose own validation can raise an exception."""

    parts: int

    def __post_init__(self) -> None:
        self.parts = 100 // self.parts


def create(player: Player, room: str = "game.*") -> int:
    """Request a new room, and return the request's sequence number."""
    return player.client.send(kinds.PULL, rooms.JOIN, {"room": room, "create": True, "join": False})


class AloneTests(RoomCase):
    def test_seat_counts_at_once(self):
        """A seat takes effect before the first snapshot is sent."""
        self.start(Plain, rooms_per_session_max=2)
        ann = self.player("ann")
        asked = [create(ann) for _ in range(3)]
        ann.seat = ann.answer(asked[0])
        self.assertRaises(errors.LimitExceeded, ann.answer, asked[2])
        self.assertEqual((len(self.homes()), ann.ask("there?")), (2, "yes"))

    def test_rooms_of_one_user(self):
        """Abandoned rooms count against their creator, or against the session if it has no user."""
        self.start(Plain, rooms_per_creator_max=1)
        for user in ("ann", "", ""):
            player = self.player(user)
            player.call("leave", room=player.join(join=False), member=player.seat["member"])
            again = self.player(user) if user else player
            error = self.assertRaises(errors.LimitExceeded, again.join, join=False)
            self.assertIn("rooms.rooms_per_creator_max", str(error))
        self.wait(2.1)
        self.player("ann").join(join=False)

    def test_huge_number_is_refused_on_one_node(self):
        """Otherwise, the room could neither be listed for other nodes nor migrate."""
        for options in ({"properties": {"level": 10**30}}, {"info": [10**30]}):
            self.assertRaises(errors.BadBody, self.player("ann").join, **options)

    def test_error_in_input_type_does_not_affect_others(self):
        class Sharing(Game):
            def input(self, player: Member, share: Share) -> None:  # type: ignore[override]  # of another game
                self.state.points[player.user] = share.parts

        self.start(Sharing)
        ann, bob = self.player("ann"), self.player("bob")
        ann.join()
        bob.join()
        steps = bob.read()["steps"]
        ann.send(seq=1, value={"parts": 0})
        bob.send(seq=1, value={"parts": 4})
        self.wait(0.1)
        self.assertEqual(bob.read(), {"points": {"ann": 0, "bob": 25}, "steps": steps + 1})
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_kicked_member_does_not_regain_permissions(self):
        """The kick happens in the middle of a round of snapshots or heartbeats."""

        class Viewing(Game):
            def view(self, member: Member) -> Any:
                for other in [other for other in self.players.values() if other.user == "bob"]:
                    self.kick(other)
                return self.state

        class Missing(Game):
            def away(self, player: Member) -> None:
                self.kick(next(other for other in self.players.values() if other.user == "bob"))

        for kind in (Viewing, Missing):
            self.start(kind)
            ann, bob = self.player("ann"), self.player("bob")
            ann.join()
            bob.join()
            hub = self.nodes[0].core.hub
            if kind is Missing:
                del hub.sessions[ann.welcome.session]  # as when its node is lost
            self.wait(1)
            self.assertEqual(Game.heard, ["kicked bob"])
            self.assertNotIn(hub.sessions[bob.welcome.session], self.nodes[0].rooms.gateway.locations)

    def test_name_of_a_closing_room(self):
        """The name can be reused at once, and the old room's players still get its final state."""
        ann, bob = self.player("ann"), self.player("bob")
        ann.join("game.a")
        ann.ask("close")
        bob.join("game.a")
        self.assertEqual((ann.read()["steps"], ann.events[-1][0], bob.read()["points"]), (-1, "closed", {"bob": 0}))

    def test_snapshot_is_repeated_only_on_lossy_transports(self):
        ann, bob = self.player("ann"), self.player("bob")
        ann.join()
        bob.join()
        loose: list[bytes] = []
        ann.client.peer.apart = kinds.UNRELIABLE
        ann.client.peer.loose = lambda frame, key: loose.append(frame)
        self.nodes[0].core.hub.has_out_of_band = True
        self.wait(0.05)
        loose.clear()
        bob.client.receive()
        self.wait(0.3)
        self.assertEqual((len(loose), len(set(loose)), len(bob.client.receive())), (6, 3, 3))

    def test_other_reserved_names_accept_no_pushes(self):
        ann = self.player("ann")
        self.assertRaises(errors.Denied, ann.answer, ann.client.send(kinds.PUSH, rooms.JOIN, {"room": "game.*"}, seq=9))


class FarTests(RoomCase):
    count = 3

    def test_cancelled_joins_count_until_finished(self):
        self.start(Plain, rooms_per_session_max=2)
        for node in (1, 2, 3):
            player = self.player(f"u{node}", node)
            for _ in range(5):
                player.client.send(kinds.CANCEL, seq=create(player))
        self.wait(1)
        self.assertEqual(len(self.homes()), 6)

    def test_room_counts_once_while_its_join_finishes(self):
        """A room's first message can arrive before the matchmaker's reply. The session then has both."""
        for first_room in ("game.*", "game.first"):
            for links_crossed in range(12):
                self.start(Plain, rooms_per_session_max=2)
                for node in (1, 2, 3):
                    player = self.player(f"u{node}", node)
                    first = create(player, first_room.replace("first", f"first{node}"))
                    self.wait(links_crossed * LINK_S)
                    second, third = create(player), create(player)
                    self.assertNotEqual(player.answer(first)["room"], player.answer(second)["room"])
                    self.assertRaises(errors.LimitExceeded, player.answer, third)

    def test_repeated_join_is_not_another_room(self):
        """A client repeats its join with the key if it missed the reply, and takes only a conflict for success."""
        self.start(Plain, rooms_per_session_max=1)
        ann = self.player("ann")
        room = ann.join()
        self.assertRaises(errors.Conflict, ann.join, room, key=ann.seat["key"])

    def test_node_begins_to_drain(self):
        """Whenever the drain starts during a join, another node creates the room."""
        for moment in range(6):
            self.start(Plain)
            self.player("bob").join(join=False)
            for node in self.nodes:
                self.clock.callLater(moment / 100 + 0.001, setattr, node, "draining", not node.rooms.host.runners)
            self.player("ann").join(join=False)
            self.assertEqual(len(self.homes()), 2)

    def test_drain_waits_once_for_silent_node(self):
        for silent_after_s in (0, 0.015):
            self.start(Plain, nodes_timeout_s=1)
            self.nodes[1].draining = self.nodes[2].draining = True
            for number in range(4):
                self.player(f"u{number}").join(join=False)
            for node in self.nodes:
                node.draining = not node.draining
            self.clock.callLater(silent_after_s, setattr, self.nodes[1].links, "silent", True)
            self.clock.callLater(0.001, self.nodes[0].rooms.move)
            self.wait(1.5)
            self.assertEqual(self.homes(), [3] * 4)

    def test_drain_spreads_rooms_evenly(self):
        self.nodes[1].draining = self.nodes[2].draining = True
        for number in range(4):
            self.player(f"u{number}").join(join=False)
        for node in self.nodes:
            node.draining = not node.draining
        self.nodes[0].rooms.move()
        self.wait(0.5)
        self.assertEqual(self.homes(), [2, 2, 3, 3])
