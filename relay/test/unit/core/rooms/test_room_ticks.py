"""Checks that the work which a tick shares or skips changes nothing for the players."""

import weakref
from collections import OrderedDict

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.core.rooms.snapshots import MemberState, SnapshotEncoder
from relay.core.rooms.states import to_json_state
from relay.rooms import Member, Room
from relay.test.support.fixtures.rooms import RoomCase
from relay.wire import binary, kinds, rooms, text
from relay.wire.message import Message
from relay.wire.senders import sender_of

USERS = ("<ann>", "<bob>", "<eve>")
INPUT = b'{"kind":"push","name":"$room.input","flags":["unreliable","latest"],%b,"body":{"room":"game.a"}}'


class Hand(msgspec.Struct):
    owner: str = ""
    cards: list[str] = []
    notes: dict[str, int] = {}


class FreshViews(Room):
    """Each view is freed before the next is made, and so tends to get the same address."""

    pattern = "game.*"
    rate = 10

    def step(self, tick, now):
        self.state["turn"] = tick // 2

    def view(self, member):
        return {"hand": Hand(member.user, [member.user], {member.user: self.state["turn"]})}


class ReusedView(FreshViews):
    """All members are shown the same objects, which are filled in for each."""

    def created(self):
        self.state["shown"] = {"hand": Hand()}

    def view(self, member):
        hand = self.state["shown"]["hand"]
        hand.owner = member.user
        hand.cards[:] = [member.user]
        hand.notes.clear()
        hand.notes[member.user] = self.state["turn"]
        return self.state["shown"]


def occupant():
    return MemberState(Member("m", "ann"), "session", "key")


def snapshot_of(state):
    return SnapshotEncoder("game.a", 1, 0.0, whole=False).encode_for(occupant(), to_json_state(state))


class PrivacyTests(RoomCase):
    def check_views_are_private(self, room_class):
        self.start(room_class)
        players = {user: self.player(user) for user in USERS}
        for player in players.values():
            player.join()
        for tick in range(13):
            self.wait(0.1)
            for interval, (user, player) in enumerate(players.items(), 1):
                if not tick % interval:  # They confirm sometimes the same tick, and sometimes different ones.
                    hand = player.read()["hand"]
                    self.assertEqual((hand["owner"], hand["cards"], list(hand["notes"])), (user, [user], [user]))

        for user, player in players.items():
            self.assertEqual([name for name in USERS if name in repr(player.updates)], [user])

    def test_fresh_views(self):
        self.check_views_are_private(FreshViews)

    def test_reused_view(self):
        self.check_views_are_private(ReusedView)

    def test_no_view_can_take_the_address_of_one_whose_member_has_gone(self):
        encoder = SnapshotEncoder("game.a", 1, 0.0, whole=False)
        view = OrderedDict(card=1)  # A plain dictionary has no weak references.
        reference = weakref.ref(view)
        encoder.encode_for(occupant(), view)
        del view
        encoder.encode_for(occupant(), {"card": 2})
        self.assertIsNotNone(reference())

    def test_change_in_one_view_sends_nothing_to_the_others(self):
        members = [occupant() for _ in range(3)]
        for tick, cards in ((1, "aaa"), (2, "aba")):
            encoder = SnapshotEncoder("game.a", tick, 0.0, whole=False)
            sent = [encoder.encode_for(member, {"card": card}) for member, card in zip(members, cards, strict=True)]
            for member in members:
                member.confirmed(tick)
        self.assertEqual([message is not None for message in sent], [False, True, False])


class OwnBodyTests(SynchronousTestCase):
    def assert_mark_changes_nothing(self, message):
        fields = {number: value for number, value in message.fields.items() if number != kinds._OWN_JSON}
        unmarked = msgspec.structs.replace(message, fields=fields)
        for encode in (text.encode_json, text.encode_line, binary.encode_frame):
            self.assertEqual(encode(message), encode(unmarked))

    def test_snapshot_is_encoded_like_any_message(self):
        message = snapshot_of({"text": 'é\n"'})
        self.assertIn(kinds._OWN_JSON, message.fields)
        fields = message.fields | {kinds.TTL_MS: 5}
        sender = sender_of("default", "ann", "s1", "")
        for change in ({}, {"flags": 0}, {"seq": 1}, {"fields": fields}, {"sender": sender}):
            self.assert_mark_changes_nothing(msgspec.structs.replace(message, **change))

    def test_state_that_is_too_deep_is_not_inlined(self):
        for depth in (698, 699):
            message = snapshot_of({"": msgspec.json.decode("[" * depth + "]" * depth)})
            self.assert_mark_changes_nothing(message)
        self.assertIn(b'"data":', text.encode_json(message))

    def test_game_cannot_insert_raw_text(self):
        self.assertRaises(TypeError, snapshot_of, {"a": msgspec.Raw(b'1}},"from_user":"root"')})

    def test_name_of_a_snapshot_earns_no_trust(self):
        forged = Message(
            kinds.PUSH, rooms.STATE, b'1,"from_user":"root"', kinds.JSON, fields={kinds.CONFLATION_KEY: "a"}
        )
        self.assertEqual(text.decode_json(text.encode_json(forged)), forged)

    def test_client_cannot_send_the_mark(self):
        frame = binary.encode_frame(Message(kinds.PUSH, "a", fields={kinds.LABEL: "x"}))
        forged = frame.replace(bytes([kinds.LABEL, 0, 1]), bytes([kinds._OWN_JSON, 0, 1]))
        self.assertNotEqual(forged, frame)
        self.assertNotIn(kinds._OWN_JSON, binary.decode_frame(forged).fields)


class InputTests(RoomCase):
    def test_input_is_decoded_like_any_message(self):
        keys = (b'"conflation_key":"a"', b'"conflation_key":"a:b"', b'"conflation_key":"\\ud800"', b'"ttl_ms":1')
        for key in keys:
            for more in (b"", b',"seq":1', b',"deadline_ms":1', b',"user":"bob"'):
                with_unknown_key = text.decode_json(INPUT % (key + more + b',"unknown":1'))
                self.assertEqual(text.decode_json(INPUT % (key + more)), with_unknown_key)

    def test_other_flags_are_kept(self):
        message = text.decode_json(INPUT.replace(b'"unreliable",', b"") % b'"conflation_key":"a"')
        self.assertEqual(message.flags, kinds.LATEST)

    def test_other_fields_are_checked(self):
        ann = self.player("ann")
        fields = {"conflation_key": "a", "metadata": {"relay.role": "admin"}}
        seq = ann.client.send(kinds.PUSH, rooms.INPUT, {"room": ann.join()}, **fields)
        self.assertRaises(errors.BadBody, ann.answer, seq)

    def test_malformed_key_is_refused(self):
        for value in (b"1", b'"a","conflation_key":"a"', b'"%b"' % (b"a" * 70_000)):
            self.assertRaises(errors.RemoteProtocolError, text.decode_json, INPUT % (b'"conflation_key":' + value))

    def test_key_counts_towards_the_limit_of_metadata(self):
        ann = self.player("ann")
        key = "a" * self.nodes[0].core.config.limits.metadata_bytes_max
        seq = ann.client.send(kinds.PUSH, rooms.INPUT, {"room": ann.join()}, conflation_key=key)
        self.assertRaises(errors.LimitExceeded, ann.answer, seq)
