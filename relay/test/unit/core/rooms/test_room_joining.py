"""Tests for the steps of a join: an asynchronous ``admit``, a failing ``joined``, and the first state."""

from twisted.internet.defer import CancelledError, Deferred, fail

from relay import errors
from relay.test.support.fixtures.rooms import Game, RoomCase
from relay.wire import kinds, rooms


class Colourful(Game):
    def joined(self, player):
        super().joined(player)
        if player.info["colour"] == "black":
            raise errors.Denied("black is taken")


class TurnBased(Game):
    rate = 0.2


class JoinedTests(RoomCase):
    count = 3

    def setUp(self):
        self.start(Colourful)

    def test_exception_fails_the_join_and_frees_the_seat(self):
        ann = self.player("ann")
        ann.join("game.a", info={"colour": "red"})
        self.assertRaises(errors.InternalError, self.player("bob").join, "game.a", info={})
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

        self.player("cat").join("game.a", info={"colour": "blue"})
        self.assertEqual(ann.read()["points"], {"ann": 0, "cat": 0})

    def test_rejected_creator_leaves_nothing_behind(self):
        self.assertRaises(errors.Denied, self.player("ann").join, info={"colour": "black"})
        self.assertEqual(self.homes(), [])
        self.assertEqual(self.nodes[-1].rooms.gateway.locations, {})


class FirstStateTests(RoomCase):
    count = 3

    def test_creator_gets_the_state_before_the_first_step(self):
        self.start(TurnBased)
        ann = self.player("ann")
        ann.join()
        self.assertEqual(ann.read(), {"points": {"ann": 0}, "steps": 0})

    def test_first_state_is_the_members_view(self):
        class Hidden(TurnBased):
            def view(self, member):
                return {"own": member.user}

        self.start(Hidden)
        self.player("ann").join()
        bob = self.player("bob")
        bob.join()
        self.assertEqual(bob.read(), {"own": "bob"})

    def test_returning_client_with_an_older_state_of_the_same_tick_catches_up(self):
        self.start(TurnBased)
        ann = self.player("ann")
        ann.join("game.a")
        self.wait(5)
        ann.read()
        self.player("bob").join("game.a")

        returned = self.player("ann")
        returned.pictures = ann.pictures
        returned.join("game.a", key=ann.seat["key"])
        returned.read()
        self.wait(5)
        self.assertEqual(returned.read()["points"], {"ann": 0, "bob": 0})

    def test_real_time_room_steps_before_the_first_state(self):
        ann = self.player("ann")
        ann.join()
        ann.read()
        self.assertEqual(ann.updates[0].state["steps"], 1)


class AdmissionTests(RoomCase):
    """Each user's ``admit`` waits for ``self.lookups[user]``, unless the user is "ann"."""

    def setUp(self):
        lookups = self.lookups = {}

        class Guarded(Game):
            async def admit(self, member):
                if member.user != "ann":
                    lookups[member.user] = Deferred()
                    await lookups[member.user]

        self.room_class = Guarded
        self.start(Guarded, nodes_timeout_s=1)

    def tearDown(self):
        """Let the unfinished joins time out."""
        self.clock.pump([1] * 16)

    def begin_join(self, user, room="game.*", **options):
        """Start a join, and return a function that waits for its result."""
        player = self.player(user)
        seq = player.client.send(kinds.PULL, rooms.JOIN, {"room": room, "create": True, **options})
        self.wait(0.2)
        return lambda: player.answer(seq)

    def test_new_private_room_waits_for_its_creator(self):
        finish_join = self.begin_join("bob", join=False, private=True)
        self.lookups["bob"].callback(None)
        self.assertNotEqual(finish_join()["code"], "")

    def test_wrong_code_is_rejected_before_admit(self):
        name = self.player("ann").join("game.a", join=False, private=True)
        self.assertRaises(errors.Denied, self.player("bob").join, name, code="guessed")
        self.assertEqual(self.lookups, {})

    def test_waiting_join_does_not_delay_others(self):
        finish_join = self.begin_join("bob")
        ann = self.player("ann")
        name = ann.join()
        self.assertEqual(ann.read()["points"], {"ann": 0})

        self.lookups["bob"].callback(None)
        self.assertEqual(finish_join()["room"], name)

    def test_waiting_joins_hold_their_seats(self):
        self.begin_join("bob", "game.a")
        self.begin_join("cat", "game.a")
        self.assertRaises(errors.Full, self.player("ann").join, "game.a")

    def test_waiting_joins_are_limited(self):
        self.start(self.room_class, joins_waiting_max=1)
        self.begin_join("bob")
        self.assertRaises(errors.LimitExceeded, self.player("ann").join)

    def test_rejection_frees_the_seat(self):
        name = self.player("ann").join()
        finish_join = self.begin_join("bob")
        self.lookups["bob"].errback(errors.Denied("banned"))
        self.assertRaises(errors.Denied, finish_join)
        self.assertEqual(self.player("ann").join(), name)

    def test_rejected_creator_does_not_close_the_room_of_a_waiting_player(self):
        self.begin_join("bob", "game.a")
        finish_join = self.begin_join("cat", "game.a")
        self.lookups["bob"].errback(errors.Denied("banned"))
        self.lookups["cat"].callback(None)
        self.assertEqual(finish_join()["room"], "game.a")

    def test_exception_is_logged_and_leaves_no_room(self):
        self.room_class.empty_s = 60
        finish_join = self.begin_join("bob")
        self.lookups["bob"].errback(ConnectionError())
        self.assertRaises(errors.InternalError, finish_join)
        self.assertEqual(len(self.flushLoggedErrors(ConnectionError)), 1)
        self.assertEqual(self.homes(), [])

    def test_timeout_rejects_even_if_admit_ignores_the_cancellation(self):
        class Stubborn(Game):
            async def admit(self, member):
                try:
                    await Deferred()
                except CancelledError:
                    self.heard.append("cancelled")

        self.start(Stubborn, nodes_timeout_s=1)
        error = self.assertRaises(errors.DeadlineExceeded, self.player("bob").join)
        self.assertIn("admit", str(error))
        self.assertEqual(Game.heard, ["closed", "cancelled"])

    def test_plain_method_may_return_a_deferred(self):
        class Deferring(Game):
            def admit(self, member):
                return fail(errors.Denied("banned"))

        self.start(Deferring)
        self.assertRaises(errors.Denied, self.player("bob").join)

    def test_room_that_is_locked_meanwhile_is_replaced_by_another(self):
        ann = self.player("ann")
        locked_room = ann.join()
        finish_join = self.begin_join("bob")
        ann.ask("lock")
        self.lookups["bob"].callback(None)
        self.wait(0.2)

        self.lookups["bob"].callback(None)
        self.assertNotEqual(finish_join()["room"], locked_room)

    def test_named_room_that_closes_meanwhile_fails_the_join(self):
        ann = self.player("ann")
        ann.join("game.a")
        finish_join = self.begin_join("bob", "game.a")
        ann.ask("close")
        self.lookups["bob"].callback(None)
        self.assertRaises(errors.NotFound, finish_join)


class RemoteAdmissionTests(AdmissionTests):
    """Repeats the tests with the room on another node than the matchmaker."""

    count = 3

    def start(self, *classes, **options):
        super().start(*classes, **options)
        self.matchmaker().draining = True

    def test_room_that_migrates_meanwhile_admits_again(self):
        finish_join = self.begin_join("bob", "game.a")
        self.migrate_room()
        self.lookups["bob"].callback(None)
        self.wait(0.1)

        self.lookups["bob"].callback(None)
        self.assertEqual(finish_join()["room"], "game.a")
        self.assertEqual(Game.heard, [])

    def test_reservation_of_a_lost_matchmaker_expires(self):
        # The player is on the lost node, because any other node would retry the join.
        bob = self.player("bob", self.matchmaker().links.node_id)
        bob.client.send(kinds.PULL, rooms.JOIN, {"room": "game.*", "create": True})
        while not self.homes():
            self.wait(0.01)
        self.matchmaker().links.lost = True
        self.wait(2.2)
        self.assertEqual(self.lookups, {})
        self.assertEqual(self.homes(), [])


class InterruptedJoinTests(RoomCase):
    """A node other than the player's leaves while ``admit`` waits for the last of ``self.lookups``."""

    count = 3

    def setUp(self):
        lookups = self.lookups = []

        class Guarded(Game):
            seats = 1

            async def admit(self, member):
                lookups.append(Deferred())
                await lookups[-1]

        self.start(Guarded)
        self.first_matchmaker = self.matchmaker()
        self.home, self.survivor = (node for node in self.nodes if node is not self.first_matchmaker)
        self.bob = self.player("bob", self.survivor.links.node_id)

    def begin_join(self, room, **options):
        """Start a join that creates its room on ``self.home``, and return the request's sequence number."""
        self.first_matchmaker.draining = True
        self.survivor.draining = True
        seq = self.bob.client.send(kinds.PULL, rooms.JOIN, {"room": room, "create": True, **options})
        self.wait(0.2)
        self.survivor.draining = False
        return seq

    def assert_has_only_seat(self, seq):
        seat = self.bob.answer(seq)
        (runner,) = (runner for node in self.nodes for runner in node.rooms.host.runners.values())
        self.assertEqual(list(runner.room.players), [seat["member"]])

    def test_retry_waits_for_the_running_admit(self):
        seq = self.begin_join("game.a")
        self.first_matchmaker.links.disconnect()
        self.wait(1)
        (lookup,) = self.lookups
        lookup.callback(None)
        self.assert_has_only_seat(seq)

    def test_retry_finds_the_seat_whose_response_was_lost(self):
        seq = self.begin_join("game.*")
        self.first_matchmaker.links.disconnect()
        self.lookups[0].callback(None)
        self.assert_has_only_seat(seq)

    def test_retry_does_not_bypass_a_rejection(self):
        seq = self.begin_join("game.a")
        self.first_matchmaker.links.disconnect()
        self.wait(1)
        self.lookups[0].errback(errors.Denied("banned"))
        self.lookups[1].errback(errors.Denied("banned"))
        self.assertRaises(errors.Denied, self.bob.answer, seq)

    def test_creator_follows_a_private_room_whose_node_stops(self):
        seq = self.begin_join("game.a", join=False, private=True)
        self.migrate_room()
        self.home.links.disconnect()
        self.wait(1)
        self.lookups[1].callback(None)
        self.assert_has_only_seat(seq)

    def test_no_receiver_from_admit_is_not_retried(self):
        seq = self.begin_join("game.a")
        self.lookups[0].errback(errors.NoReceiver("the referee is offline"))
        self.assertRaises(errors.NoReceiver, self.bob.answer, seq)
        self.assertEqual(len(self.lookups), 1)
