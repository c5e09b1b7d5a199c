"""Tests for nodes that connect players to rooms, but host none."""

import msgspec

from relay import errors
from relay.config.auth import EVERYTHING
from relay.config.rooms import Rooms
from relay.test.support.fixtures.rooms import Game, Node, RoomCase


class GateTests(RoomCase):
    def setUp(self):
        self.start()
        self.nodes.append(Node(self, 2, (Game,), EVERYTHING, msgspec.convert({"rooms_max": 0}, Rooms)))

    def test_players_of_a_gate_play_on_the_other_node(self):
        for user in ("ann", "bob", "cyd"):
            player = self.player(user, node=2)
            player.join(f"game.{user}")
            self.assertEqual(player.ask("secret"), "made")
        self.assertEqual(self.homes(), [1, 1, 1])

    def test_room_does_not_migrate_to_a_gate(self):
        self.player("ann").join()
        self.nodes[0].draining = True
        self.wait(2)
        self.assertEqual(self.homes(), [1])

    def test_gate_alone_names_the_setting(self):
        self.nodes[0].links.disconnect()
        error = self.assertRaises(errors.Unavailable, self.player("ann").join)
        self.assertIn("rooms.rooms_max", str(error))
