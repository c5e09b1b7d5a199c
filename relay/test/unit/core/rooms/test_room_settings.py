"""Tests for the settings that a room assigns to itself."""

from relay import errors
from relay.rooms import Room
from relay.test.support.fixtures.rooms import Game, RoomCase


class Configurable(Game):
    """Takes its settings from its properties, and from requests."""

    def created(self):
        super().created()
        vars(self).update(self.properties)

    def asked(self, member, name, value):
        setattr(self, name, value)


class SettingsTests(RoomCase):
    count = 2

    def setUp(self):
        self.start(Configurable)
        self.ann = self.player("ann")

    def count_steps(self, duration_s):
        before = self.ann.read()["steps"]
        self.wait(duration_s)
        return self.ann.read()["steps"] - before

    def test_fewer_seats_than_the_class(self):
        self.ann.join("game.a", properties={"seats": 1})
        self.assertRaises(errors.Full, self.player("bob").join, "game.a")

    def test_more_seats_than_the_class(self):
        name = self.ann.join(properties={"seats": 3})
        self.assertEqual([self.player(user).join() for user in ("bob", "cat")], [name, name])

    def test_spectators(self):
        self.ann.join("game.a", properties={"spectators": 0})
        self.assertRaises(errors.Full, self.player("bob").join, "game.a", spectator=True)

    def test_hold_time(self):
        self.ann.join(properties={"hold_s": 0.5, "empty_s": 60})
        self.ann.client.disconnect()
        self.wait(1)
        self.assertEqual(Game.heard, ["away ann", "expired ann"])

    def test_rate(self):
        self.ann.join(properties={"rate": 2})
        self.assertEqual(self.ann.seat["rate"], 2)
        self.assertEqual(self.count_steps(duration_s=2), 4)

    def test_declared_rate_can_be_lowered_below_one(self):
        self.ann.join(properties={"rate": 0.5})
        self.assertEqual(self.ann.seat["rate"], 0.5)

    def test_higher_rate_applies_before_the_next_step(self):
        self.ann.join(properties={"rate": 0.1})
        self.ann.ask("rate", 10)
        self.assertEqual(self.count_steps(duration_s=1), 10)

    def test_lower_rate_does_not_stall_the_room(self):
        self.ann.join()
        self.wait(2)
        self.ann.ask("rate", 1)
        self.assertEqual(self.count_steps(duration_s=2), 2)

    def test_settings_migrate(self):
        self.ann.join("game.a", properties={"seats": 1})
        self.migrate_room()
        self.assertRaises(errors.Full, self.player("bob").join, "game.a")

    def test_game_may_use_the_names_for_its_own_data(self):
        self.ann.join("game.a")
        for name, value in {"seats": {"north": "ann"}, "rate": 0, "changes": []}.items():
            self.ann.ask(name, value)

        self.player("bob").join("game.a")
        self.assertAlmostEqual(self.count_steps(duration_s=1), 10, delta=1)
        self.assertNotEqual(self.ann.updates[-1].base, 0)


class OwnDataTests(RoomCase):
    """Games that were written when only the class had settings."""

    def rate_after_assigning(self, rate):
        class Bank(Room):
            pattern = "game.*"

            def created(self):
                self.rate = rate

        self.start(Bank)
        ann = self.player("ann")
        ann.join()
        return ann.seat["rate"]

    def assert_seats(self, room_class, count):
        self.start(room_class)
        for number in range(count):
            self.player(f"u{number}").join("game.a")
        self.assertRaises(errors.Full, self.player("late").join, "game.a")

    def test_count_of_free_seats_is_not_a_setting(self):
        class Table(Game):
            seats = 4

            def joined(self, player):
                self.seats -= 1

        self.assert_seats(Table, 4)

    def test_seats_assigned_in_joined_are_a_setting(self):
        class Duel(Game):
            seats = 3

            def joined(self, player):
                self.seats = 2

        self.assert_seats(Duel, 2)

    def test_undeclared_rate_below_one_is_not_a_setting(self):
        self.assertEqual(self.rate_after_assigning(0.1), Room.rate)

    def test_undeclared_rate_of_one_is_a_setting(self):
        self.assertEqual(self.rate_after_assigning(1), 1)
