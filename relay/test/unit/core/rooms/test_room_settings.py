"""Tests for the settings that a room assigns to itself."""

from relay import errors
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

    def test_higher_rate_applies_before_the_next_step(self):
        self.ann.join(properties={"rate": 0.1})
        self.ann.ask("rate", 10)
        self.assertEqual(self.count_steps(duration_s=1), 10)

    def test_lower_rate_does_not_stall_the_room(self):
        self.ann.join()
        self.wait(2)
        self.ann.ask("rate", 1)
        self.assertEqual(self.count_steps(duration_s=2), 2)

    def announced_rates(self, player):
        """Wait for a second, confirm the player's new updates, and return their rates."""
        player.updates.clear()
        self.wait(1)
        player.read()
        return [update.rate for update in player.updates]

    def test_unchanged_rate_is_not_announced(self):
        self.ann.join()
        self.assertEqual(set(self.announced_rates(self.ann)), {0})

    def test_new_rate_is_repeated_until_it_is_confirmed(self):
        self.ann.join()
        self.ann.ask("rate", 5)
        self.assertEqual(self.announced_rates(self.ann)[-3:], [5, 5, 5])
        self.assertEqual(self.announced_rates(self.ann)[-3:], [0, 0, 0])

    def test_spectator_is_told_its_own_rate(self):
        cat = self.player("cat")
        cat.join(self.ann.join(), spectator=True)
        self.ann.ask("spectator_rate", 5)
        self.assertEqual(self.announced_rates(cat)[-1], 5)

    def test_unconfirmed_rate_is_announced_after_a_migration(self):
        self.ann.join()
        self.ann.ask("rate", 5)
        self.migrate_room()
        self.assertEqual(self.announced_rates(self.ann)[-1], 5)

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
