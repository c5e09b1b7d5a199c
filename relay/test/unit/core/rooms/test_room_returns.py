"""Tests for players who return after their match has ended."""

from relay import errors
from relay.config.rooms import Rooms
from relay.core.rooms import endings
from relay.test.support.fixtures.rooms import Game, RoomCase
from relay.wire import kinds
from relay.wire.rooms import Seat

FINAL_STATE = {"points": {"ann": 0, "bob": 0}, "steps": -1}
LIMITS = Rooms()


class Cards(Game):
    def view(self, member):
        return {"hand": member.user, "is_over": self.state.steps < 0}


class LongGame(Game):
    hold_s = 120


class ReturnTests(RoomCase):
    count = 3

    def play(self):
        """Let a match end while Ann's session is gone."""
        self.ann = self.player("ann", 1)
        self.bob = self.player("bob", 2)
        self.room = self.ann.join("game.a")
        self.bob.join("game.a")
        self.nodes[0].core.hub.sessions[self.ann.welcome.session].close(kinds.KICKED)
        self.wait(0.2)
        self.bob.ask("close")
        self.wait(0.2)

    def come_back(self, user="ann", key=None, error_class=errors.NotFound):
        """Return the data of the join's error."""
        self.returned = self.player(user, 3)
        self.returned.seat = self.ann.seat
        error = self.assertRaises(
            error_class, self.returned.call, "join", room=self.room, key=key or self.ann.seat["key"]
        )
        return getattr(error, "data", None)

    def assert_learns_nothing(self, **identity):
        self.assertIsNone(self.come_back(**identity))
        self.assertEqual(self.returned.client.receive(kinds.PUSH), [])

    def test_new_session_gets_the_last_messages(self):
        self.play()
        self.come_back()
        self.assertEqual((self.returned.read(), self.returned.events), (FINAL_STATE, [("closed", None)]))

    def test_error_has_the_result_for_a_reloaded_page(self):
        self.play()
        self.assertEqual(self.come_back(), {"reason": "closed", "interruption": "", "state": FINAL_STATE})

    def test_member_gets_only_its_own_view(self):
        self.start(Cards)
        self.play()
        self.assertEqual(self.come_back()["state"], {"hand": "ann", "is_over": True})

    def test_member_who_seemed_connected_is_told_too(self):
        self.play()
        self.assertEqual(self.come_back("bob", self.bob.seat["key"])["state"], FINAL_STATE)

    def test_result_outlasts_a_new_room_of_the_same_name(self):
        self.play()
        self.bob.join("game.a")
        self.assertEqual(self.come_back(error_class=errors.Gone)["state"], FINAL_STATE)

    def test_session_that_may_yet_resume_is_sent_the_final_state(self):
        ann = self.player("ann")
        ann.join()
        [runner] = [runner for node in self.nodes for runner in node.rooms.host.runners.values()]
        runner.set_connected(runner.occupants[ann.welcome.session], connected=False)
        runner.room.asked(None, "close", None)
        runner.step()
        self.wait(0.1)
        self.assertEqual(ann.read()["steps"], -1)

    def test_other_user_learns_nothing(self):
        self.play()
        self.assert_learns_nothing(user="eve")

    def test_wrong_key_learns_nothing(self):
        self.play()
        self.assert_learns_nothing(key="guess")

    def test_result_is_forgotten_after_hold_s(self):
        self.play()
        self.wait(Game.hold_s + 1)
        self.assert_learns_nothing()
        self.assertEqual([node.rooms._endings._size for node in self.nodes], [0, 0, 0])

    def test_oldest_result_gives_way_when_memory_is_short(self):
        self.patch(endings, "BYTES_MAX", endings.SEAT_BYTES + 100)
        self.play()
        self.assert_learns_nothing()
        self.assertIsNotNone(self.come_back("bob", self.bob.seat["key"]))


class MissedEndingTests(RoomCase):
    """Bob stays connected to a node that hears nothing while Ann ends their match on another."""

    count = 3

    def setUp(self):
        self.start(LongGame)
        self.home, self.bystander, self.gate = self.nodes
        self.bystander.draining = self.gate.draining = True
        self.gateway = self.gate.rooms.gateway
        self.ann = self.player("ann", 1)
        self.bob = self.player("bob", 3)
        self.session = self.gate.core.hub.sessions[self.bob.welcome.session]
        self.ann.join("game.a")
        self.bob.join("game.a")
        self.new_events()

    def new_events(self):
        self.bob.events.clear()
        self.bob.read()
        return self.bob.events

    def miss_the_end(self):
        self.gate.links.silent = True
        self.ann.ask("close")
        self.wait(0.5)
        self.gate.links.silent = False

    def begin_slow_search(self):
        """Wait until the gateway has asked for the ending, which one node never answers."""
        self.bystander.links.silent = True
        self.wait(LIMITS.lost_s + 2)
        self.assertEqual(self.new_events(), [])

    def test_member_gets_the_final_state_and_the_reason(self):
        self.miss_the_end()
        self.wait(LIMITS.lost_s + 2)
        self.assertEqual((self.new_events(), self.bob.read()), ([("closed", None)], FINAL_STATE))
        self.assertFalse(self.gateway.has_session(self.session))

    def test_key_may_arrive_before_the_rooms_first_message(self):
        self.gateway.export_session(self.session)
        self.gateway.remember_key(self.session, Seat(**self.bob.seat))
        self.wait(0.2)
        self.test_member_gets_the_final_state_and_the_reason()

    def test_key_migrates_with_its_session(self):
        self.gateway.import_session(self.session, self.gateway.export_session(self.session))
        self.test_member_gets_the_final_state_and_the_reason()

    def test_frozen_node_delays_the_ending_only_until_its_timeout(self):
        self.miss_the_end()
        self.begin_slow_search()
        self.wait(LIMITS.nodes_timeout_s)
        self.assertEqual(self.new_events(), [("closed", None)])

    def test_room_is_lost_if_its_node_never_answers(self):
        self.miss_the_end()
        self.home.links.silent = True
        self.wait(LIMITS.lost_s + 2 + LIMITS.nodes_timeout_s)
        self.assertEqual(self.new_events(), [("lost", None)])

    def test_room_that_is_heard_during_the_search_keeps_its_member(self):
        self.gate.links.silent = True
        self.begin_slow_search()
        self.gate.links.silent = False
        self.wait(LIMITS.nodes_timeout_s)
        self.assertEqual(self.new_events(), [])

    def test_session_that_migrates_during_the_search_is_left_to_its_new_node(self):
        self.miss_the_end()
        self.begin_slow_search()
        self.gateway.export_session(self.session)
        self.wait(LIMITS.nodes_timeout_s)
        self.assertEqual(self.new_events(), [])

    def test_lost_room_does_not_get_the_ending_of_an_earlier_one_with_its_name(self):
        self.ann.ask("close")
        self.wait(0.5)
        self.bob.join("game.a")
        self.new_events()
        self.home.rooms.host.runners.pop(("default", "game.a")).stop()
        self.wait(LIMITS.lost_s + 2)
        self.assertEqual(self.new_events(), [("lost", None)])

    def test_keys_of_rooms_that_never_send_are_bounded(self):
        for number in range(LIMITS.rooms_per_session_max + 5):
            self.gateway.remember_key(self.session, Seat(**{**self.bob.seat, "room": f"game.{number}"}))
        keys = self.gateway._seat_keys[self.session.weak_key]
        self.assertEqual(len(keys), LIMITS.rooms_per_session_max + 1)
        self.assertIn("game.a", keys)
