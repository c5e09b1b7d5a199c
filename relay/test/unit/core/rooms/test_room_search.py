"""Tests for joins while another node is frozen, but still linked."""

from twisted.internet.defer import Deferred

from relay import errors
from relay.config.rooms import Rooms
from relay.core.rooms.messages import CloseRequest
from relay.test.support.fixtures.rooms import RoomCase
from relay.wire import kinds
from relay.wire.events import Event

ROOM = "game.a"
TIMEOUT_S = Rooms().nodes_timeout_s


class FrozenNodeTests(RoomCase):
    count = 3

    def setUp(self):
        super().setUp()
        self.frozen = self.choose_frozen_node()
        self.home, self.gate = (node for node in self.nodes if node is not self.frozen)
        self.frozen.draining = self.gate.draining = True
        self.guest("ann").join(ROOM)
        self.frozen.links.silent = True
        self.frozen_at = self.clock.seconds()

    def choose_frozen_node(self):
        return next(node for node in self.nodes if node is not self.matchmaker())

    def guest(self, user):
        return self.player(user, self.gate.links.node_id)

    def test_join_by_name_does_not_wait_for_the_timeout(self):
        self.assertEqual(self.guest("bob").join(ROOM), ROOM)
        self.assertLess(self.clock.seconds() - self.frozen_at, TIMEOUT_S / 2)

    def test_waits_of_joins_by_pattern_do_not_add_up(self):
        guests = [self.guest(f"guest{number}") for number in range(6)]
        joins = {
            guest: guest.client.send(kinds.PULL, "$room.join", {"room": "game.*", "create": True}) for guest in guests
        }
        for guest, seq in joins.items():
            guest.answer(seq)
        self.assertLess(self.clock.seconds() - self.frozen_at, 2 * TIMEOUT_S + 1)

    def list_rooms(self):
        client = self.guest("bob").client
        seq = client.send(kinds.PULL, "$room.list", {"room": "game.*"})
        self.wait(TIMEOUT_S + 1)
        reply = Event(client.reply_to(seq))
        return [listing["room"] for listing in reply.value], reply.metadata

    def test_list_is_marked_as_incomplete(self):
        self.assertEqual(self.list_rooms(), ([ROOM], {"incomplete": "true"}))

    def test_list_is_complete_although_a_node_hosts_no_rooms(self):
        self.frozen.links.silent = False
        self.patch(self.frozen.core.hub, "rooms", None)
        self.assertEqual(self.list_rooms(), ([ROOM], {}))

    def test_back_end_reaches_the_room(self):
        closing = Deferred.fromCoroutine(self.gate.rooms.send_backend_request("default", CloseRequest(ROOM)))
        self.wait(1)
        self.successResultOf(closing)

    def test_no_name_is_given_away_until_the_node_answers_again(self):
        for _ in range(2):
            self.assertRaises(errors.DeadlineExceeded, self.guest("bob").join, "game.b")
        self.frozen.links.silent = False
        self.wait(TIMEOUT_S + 1)  # These links lose the pending probe.
        self.assertEqual(self.guest("bob").join("game.b"), "game.b")


class FrozenMatchmakerTests(FrozenNodeTests):
    def choose_frozen_node(self):
        return self.matchmaker()
