"""Tests for which seat a join gets: the user's own, or one beside players of the same rank."""

import attrs

from relay import errors
from relay.config.auth import Permit
from relay.core.rooms.room_types import RoomType
from relay.rooms import matchmaking
from relay.test.support.fixtures.rooms import Game, RoomCase
from relay.wire import kinds


@matchmaking(rejoin_by_user=True)
class Personal(Game):
    pass


class ReturningUserTests(RoomCase):
    count = 3

    def setUp(self):
        self.start(Personal, permit=Permit(call=("game.*",), bind=("cyd",)))

    def session_of(self, player):
        return self.nodes[-1].core.hub.sessions[player.welcome.session]

    def guest(self, name):
        player = self.player(name)
        session = self.session_of(player)
        session.identity = attrs.evolve(session.identity, source="anonymous:local:clients")
        return player

    def join_and_vanish(self, player, **options):
        player.join(**options)
        player.client.send(kinds.GOODBYE, seq=0)
        self.wait(0.1)
        return player.seat

    def regains(self, player, seat, **options):
        player.join(**options)
        return player.seat["member"] == seat["member"]

    def test_user_regains_a_private_seat_after_a_migration(self):
        seat = self.join_and_vanish(self.player("ann"), join=False, private=True)
        self.migrate_room()
        self.assertTrue(self.regains(self.player("ann", node=1), seat))
        self.assertEqual(Game.heard, ["away ann", "back ann"])

    def test_seat_can_be_regained_twice(self):
        seat = self.join_and_vanish(self.player("ann"))
        self.join_and_vanish(self.player("ann"))
        self.assertTrue(self.regains(self.player("ann"), seat, room=seat["room"], create=False))

    def test_old_key_stops_working(self):
        seat = self.join_and_vanish(self.player("ann"))
        self.player("ann").join()
        self.assertRaises(errors.Gone, self.player("ann").join, seat["room"], key=seat["key"])

    def test_class_must_opt_in(self):
        self.start(Game)
        seat = self.join_and_vanish(self.player("ann"))
        self.assertFalse(self.regains(self.player("ann"), seat))

    def test_connected_player_keeps_the_seat(self):
        ann = self.player("ann")
        ann.join()
        self.assertFalse(self.regains(self.player("ann"), ann.seat))

    def test_another_user_does_not_get_it(self):
        seat = self.join_and_vanish(self.player("ann"))
        self.assertFalse(self.regains(self.player("bob"), seat))

    def test_guest_with_the_users_name_does_not_get_it(self):
        seat = self.join_and_vanish(self.player("ann"))
        self.assertFalse(self.regains(self.guest("ann"), seat))

    def test_user_does_not_get_the_seat_of_such_a_guest(self):
        seat = self.join_and_vanish(self.guest("ann"))
        self.assertFalse(self.regains(self.player("ann"), seat))

    def test_guest_whom_a_handler_has_bound_gets_it(self):
        self.start(Personal, permit=Permit(call=("game.*",)))
        seat = self.join_and_vanish(self.player("ann"))
        guest = self.guest("")
        self.nodes[-1].core.node.bind(self.session_of(guest), "ann")
        self.assertTrue(self.regains(guest, seat))

    def test_guest_that_has_bound_itself_does_not_get_it(self):
        seat = self.join_and_vanish(self.player("cyd"))
        guest = self.guest("")
        guest.answer(guest.client.send(kinds.BIND, "", {"user": "cyd"}))
        self.assertFalse(self.regains(guest, seat))

    def test_guest_that_has_bound_itself_below_its_own_name_does_not_get_it(self):
        self.start(Personal, permit=Permit(call=("game.*",), bind=("{user}.*",)))
        seat = self.join_and_vanish(self.player("red.ann"))
        guest = self.guest("red")
        guest.answer(guest.client.send(kinds.BIND, "", {"user": "red.ann"}))
        self.assertFalse(self.regains(guest, seat))

    def test_other_kinds_of_join_leave_it_alone(self):
        seat = self.join_and_vanish(self.player("ann"))
        for options in ({"join": False}, {"spectator": True}, {"room": "game.other"}):
            self.assertFalse(self.regains(self.player("ann"), seat, **options))

    def test_one_of_two_simultaneous_sessions_gets_it(self):
        seat = self.join_and_vanish(self.player("ann"))
        players = [self.player("ann"), self.player("ann")]
        joins = {each: each.client.send(kinds.PULL, "$room.join", {"room": "game.*"}) for each in players}
        members = [player.answer(seq)["member"] for player, seq in joins.items()]
        self.assertEqual(members.count(seat["member"]), 1)


class OvertakenRejoinTests(RoomCase):
    """Clients repeat a join with a key after a temporary error, and take any other conflict for success."""

    count = 3

    def lose_session(self, room_class):
        """Let Ann lose her session, and return her seat."""
        self.start(room_class)
        ann = self.player("ann")
        ann.join("game.a")
        ann.client.send(kinds.GOODBYE, seq=0)
        self.wait(0.1)
        return ann.seat

    def get_conflict(self, player, seat):
        return self.assertRaises(errors.Conflict, player.join, "game.a", key=seat["key"])

    def test_seat_can_be_reclaimed_once_the_other_is_free(self):
        seat = self.lose_session(Game)
        ann = self.player("ann", node=1)
        ann.join("game.a")
        self.assertTrue(self.get_conflict(ann, seat).temporary)

        ann.call("leave", room="game.a", member=ann.seat["member"])
        ann.join("game.a", key=seat["key"])
        self.assertEqual(ann.seat["member"], seat["member"])

    def test_repeated_rejoin_is_final(self):
        seat = self.lose_session(Game)
        ann = self.player("ann", node=1)
        ann.join("game.a", key=seat["key"])
        self.assertFalse(self.get_conflict(ann, seat).temporary)

    def test_seat_that_its_user_has_regained_is_final(self):
        seat = self.lose_session(Personal)
        ann = self.player("ann", node=1)
        ann.join("game.a")
        self.assertFalse(self.get_conflict(ann, seat).temporary)

    def test_spectator_of_a_personal_room_has_not_regained_the_seat(self):
        seat = self.lose_session(Personal)
        ann = self.player("ann", node=1)
        ann.join("game.a", spectator=True)
        self.assertTrue(self.get_conflict(ann, seat).temporary)

    def test_second_join_without_a_key_is_final(self):
        self.start(Game)
        ann = self.player("ann")
        ann.join("game.a")
        error = self.assertRaises(errors.Conflict, ann.join, "game.a")
        self.assertFalse(error.temporary)


class Ranked(Game):
    def admit(self, member):
        if self.properties.setdefault("rank", member.info) != member.info:
            raise errors.Full("this room is for another rank")


class SlowlyRanked(Ranked):
    async def admit(self, member):
        super().admit(member)


class RankTests(RoomCase):
    def finds_the_fifth_room(self, base, **settings):
        self.start(matchmaking(**settings)(type("Ladder", (base,), {})))
        rooms = [self.player(f"user{rank}").join(info=rank) for rank in range(5)]
        return self.player("ann").join(info=4) == rooms[4]

    def test_enough_tries_find_the_equal_player(self):
        for base in (Ranked, SlowlyRanked):
            self.assertTrue(self.finds_the_fifth_room(base, tries=5))

    def test_tries_are_limited(self):
        for base in (Ranked, SlowlyRanked):
            self.assertFalse(self.finds_the_fifth_room(base, tries=4))

    def test_invalid_settings_are_refused(self):
        for name, value in (("tries", 0), ("tries", 101), ("tries", 2.5), ("rejoin_by_user", "no")):
            room_class = matchmaking(**{name: value})(type("Ladder", (Game,), {}))
            error = self.assertRaises(errors.ConfigError, RoomType, room_class)
            self.assertIn(f"{name} of @matchmaking", str(error))


class OwnAttributeTests(RoomCase):
    def test_games_own_attribute_does_not_affect_joins(self):
        self.start(type("Older", (Game,), {"rejoin_by_user": True}))
        ann = self.player("ann")
        room = ann.join()
        ann.client.send(kinds.GOODBYE, seq=0)
        self.wait(0.1)
        returned = self.player("ann")
        self.assertEqual(returned.join(), room)
        self.assertNotEqual(returned.seat["member"], ann.seat["member"])
