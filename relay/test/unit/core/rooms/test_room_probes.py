"""Tests that a room soon learns of a player whose connection is dead, and of no other."""

from relay.test.support.fixtures.rooms import Game, RoomCase
from relay.wire import kinds


class ProbeTests(RoomCase):
    count = 2

    def join(self, **options):
        player = self.player("ann")
        player.join(**options)
        player.read()
        player.answers_pings = False
        return player

    def test_silent_player_is_away_within_six_seconds(self):
        self.join()
        self.wait(5.5)
        self.assertEqual(Game.heard, ["away ann"])

    def test_late_response_brings_the_player_back(self):
        player = self.join()
        self.wait(6)
        player.client.send(kinds.PONG)
        self.wait(0.5)
        self.assertEqual(Game.heard, ["away ann", "back ann"])

    def test_answering_pings_is_enough(self):
        self.player("ann").join()
        self.wait(15)
        self.assertEqual(Game.heard, [])

    def test_idle_player_is_not_pinged(self):
        player = self.join(properties={"still": True})
        self.wait(10)
        self.assertEqual(player.client.receive(kinds.PING), [])
        self.assertEqual(Game.heard, [])

    def test_input_delay_of_the_node_does_not_count(self):
        player = self.join()
        player.client.core.hub.overload.record_input_delay(delay_s=2, period_s=1)
        self.wait(10)
        self.assertEqual(Game.heard, [])

    def test_stall_of_the_node_does_not_count(self):
        self.join()
        self.wait(1.5)
        self.clock.advance(10)
        self.wait(0.5)
        self.assertEqual(Game.heard, [])
